"""The errors with which a run loses all of its rollout servers. The launcher restarts the run after them."""


class NoLiveEngines(RuntimeError):
    """No rollout engine is left to generate."""


class WeightsNotFinite(NoLiveEngines):
    """Every server computes NaN or infinity with the trainer's weights, so those must not be saved."""


class UpdateKeepsFailing(NoLiveEngines):
    """The servers are alive, but no trainer cell can update any of them."""
