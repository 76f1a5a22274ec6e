"""How a run that has resumed on too few GPUs asks for more. `restart/resize.py` chooses its size."""

from megatron_rollout.runtime.ray_utils import ray


class PlannedRestart(RuntimeError):
    """The run has lost nothing, and should restart. That spends none of --max-run-restarts."""


class MoreGpus(PlannedRestart):
    """A run that has resumed on too few GPUs has just saved a checkpoint, and should restart on more GPUs."""


class GpuRequest:
    """A pending reservation of GPUs, which also makes an autoscaler add nodes."""

    def __init__(self, gpus: int) -> None:
        self.group = ray.util.placement_group([{"GPU": 1, "CPU": 1}] * gpus)

    def granted(self) -> bool:
        """Return whether Ray has reserved all the GPUs."""
        return bool(ray.util.placement_group_table(self.group)["state"] == "CREATED")
