"""The adapter for slime v0.3.1. It holds what differs from `slime_0_4`, and imports the rest from there."""

MARKER = "rollout/data_source.py"
