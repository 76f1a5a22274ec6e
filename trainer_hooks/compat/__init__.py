"""Backward compatibility with earlier releases. It is laid out like `megatron_rollout.compat`, and uses its decorators."""
