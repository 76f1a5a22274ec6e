"""Attention DP: groups of ranks with their own requests and KV cache, which share the MoE experts."""
