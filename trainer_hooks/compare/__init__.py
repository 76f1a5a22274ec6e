"""`megatron-rollout compare`: replay recorded rollouts against SGLang and this engine, and say which is faster."""
