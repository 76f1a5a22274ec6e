"""The rules for resuming a run, and the records of its launches, which the built-in trainer, slime and Miles share."""
