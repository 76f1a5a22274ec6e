"""The driver, which runs the training script: it supervises the trainer cells, splits batches and updates weights."""
