"""Saving a framework's run, and resuming or restarting it from a checkpoint."""
