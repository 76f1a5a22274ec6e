"""The KV cache: its memory, its blocks and their owners, and the prefix cache."""
