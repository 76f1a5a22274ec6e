"""The adapter for Miles v0.1.0. Start with `adapter.py` and `targets.py`. What v0.2.1 has too comes from `miles_0_2`."""

MARKER = "ray/rollout/server_group.py"
