"""The adapter for Miles v0.2.1. Start with `adapter.py`."""
