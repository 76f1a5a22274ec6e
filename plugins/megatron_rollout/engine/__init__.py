"""The inference engine of one rank: scheduling, KV cache and sampling."""
