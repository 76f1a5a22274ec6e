"""Adapters that run Megatron rollouts and trainer cells inside the RL frameworks slime and Miles."""
