"""Rollout servers inside any RL framework: how they are started, found and supervised."""
