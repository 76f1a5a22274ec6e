"""Miles v0.1.0 and the package miles-rl, in which a `RolloutManager` actor owns the rollout servers.

That actor runs `manager.py` and `servers.py`. The driver runs the rest, which also defines the train actors.
"""
