"""Code around the rollout function, in its process: timing, checking and storing samples."""
