"""`megatron-rollout doctor`: check an installation before spending GPU time on it."""
