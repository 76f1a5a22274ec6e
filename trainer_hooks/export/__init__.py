"""`megatron-rollout export`: write a checkpoint of a run as a Hugging Face model, without its launch script."""
