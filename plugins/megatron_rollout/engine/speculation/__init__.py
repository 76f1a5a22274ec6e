"""Speculative decoding that changes no sample: a draft is accepted only if it is the token that was sampled anyway."""
