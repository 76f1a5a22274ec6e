"""The rollout manager's process, around the rollout function: running ahead, and checking and storing its samples."""
