"""The rules for generated samples that the built-in trainer, slime and Miles share."""
