"""Runs the unmodified trainers of slime and Miles on a tiny model without GPUs. Needs the framework's environment."""
