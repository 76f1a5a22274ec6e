"""Start Miles' worker manager, and its workers without GPUs, on the driver's node if that has free CPUs.

Ray would choose any node, whose loss would then restart a run that its other cells could continue. Miles' own
--pin-rollout-manager-to-head leaves out the manager, and waits forever on a head node without CPUs.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

import ray
from miles.utils.workers import ray_worker_manager

from megatron_rollout.patches import Original, patched
from trainer_hooks.cells.supervision.hardware import near_driver
from trainer_hooks.frameworks.miles.targets import MilesTargets

_REASON = "Miles has no option for a preferred node."


class RayWorkerManager(ray_worker_manager.RayWorkerManager):
    """Keeps the workers without GPUs on its own node."""

    def __init__(self) -> None:
        super().__init__()

        @MilesTargets.create_worker.wrapper()
        def create_nearby(original: Original, runtime: object, launch: Any) -> object:
            """Prefer the manager's node for a worker that needs no GPU."""
            if launch.gpu_slots is not None or launch.num_gpus or launch.pin_to_head:
                return original(runtime, launch)
            nearby = {"scheduling_strategy": near_driver()}
            with patched(ray_worker_manager, "compute_ray_pin_head_options", nearby.copy, reason=_REASON):
                return original(runtime, replace(launch, pin_to_head=True))


def start_workers_near_driver() -> None:
    """Make the worker manager prefer this node. Call this in the driver, before the script starts its workers."""
    stock = ray.remote

    def remote(*given: Any, **options: Any) -> Any:
        if not given:
            return partial(remote, **options)
        if given == (ray_worker_manager.RayWorkerManager,):
            given, options = (RayWorkerManager,), {"scheduling_strategy": near_driver(), **options}
        return (stock(**options) if options else stock)(*given)

    @MilesTargets.start_workers.wrapper()
    def start_nearby(original: Original, *arguments: object, **options: object) -> object:
        """Prefer the driver's node for the worker manager."""
        with patched(ray, "remote", remote, reason=_REASON):
            return original(*arguments, **options)
