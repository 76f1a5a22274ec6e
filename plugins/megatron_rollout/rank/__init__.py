"""Code that runs in every rank of a rollout cell: the worker, its step loop and its commands."""
