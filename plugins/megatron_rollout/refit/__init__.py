"""Weight updates (refits) from trainer cells to rollout cells: transports, ordering and LoRA."""
