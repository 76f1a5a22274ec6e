"""Code around the rollout function, in the rollout manager's process: running ahead, and checking and storing samples."""
