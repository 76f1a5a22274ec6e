"""A rollout's samples on their way from the framework's rollout process to the ranks of the trainer cells."""
