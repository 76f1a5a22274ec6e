"""Miles v0.1.0 and the package miles-rl, in which a `RolloutManager` actor owns the rollout servers."""
