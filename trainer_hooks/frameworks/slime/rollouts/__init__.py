"""Code around slime's rollout function and data source, in the rollout manager's process."""
