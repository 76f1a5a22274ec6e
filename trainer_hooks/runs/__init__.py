"""The rules for resuming a run that the built-in trainer, slime and Miles share."""
