"""Speculative decoding that never changes the output: a draft token is accepted only if it was sampled anyway."""
