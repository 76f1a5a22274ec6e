"""Code that runs in the driver process: handles to rollout cells, and request routing."""
