"""The training step of the built-in trainer: micro-batches, logprobs, advantages, losses and the optimizer."""
