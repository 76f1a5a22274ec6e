"""Start a run with trainer cells without slime's `ServingCluster`.

slime gives its servers and GPUs to that detached actor, which outlives the driver and replaces a dead server only at a
weight update. Its rollout manager can still start the servers itself, as it does for external engines. Cells take that
path, so that our supervisor replaces servers, and a stop frees all GPUs.
"""

from __future__ import annotations

from argparse import Namespace
from contextlib import ExitStack
from typing import Any

import ray
from slime.ray import actor_group

from megatron_rollout.patches import Original, patch
from trainer_hooks.frameworks.driver.actor_start import RayWithThreads
from trainer_hooks.frameworks.options.timeouts import extend_retries
from trainer_hooks.frameworks.slime.driver.cells import SlimeCells
from trainer_hooks.frameworks.slime.framework_classes import derive_actor, tie_to_driver
from trainer_hooks.frameworks.slime.rollouts.early_position import with_early_position
from trainer_hooks.frameworks.slime.rollouts.manager import CellManager
from trainer_hooks.frameworks.slime.servers.manager import with_mixin
from trainer_hooks.frameworks.slime.targets import SlimeTargets


def use_trainer_cells(args: Namespace) -> None:
    """Patch slime in the driver, so that its training scripts create trainer cells."""
    for target in (SlimeTargets.recovery_enabled, SlimeTargets.group_recovery_enabled):
        target.replace(lambda args: False, reason="The event log decides where a run with cells resumes.")
    extend_retries(args)
    derive_actor(SlimeTargets.manager, lambda base: with_mixin(CellManager, with_early_position(base)))
    patch(actor_group, "ray", RayWithThreads(), reason="Train actors need threads for heartbeats and votes.")
    SlimeTargets.train_group.replace(SlimeCells, reason="slime's scripts train in cells.")
    tie_to_driver(SlimeTargets.manager.get())

    @SlimeTargets.attach_manager.wrapper()
    def without_serving_cluster(original: Original, startup: Any) -> None:
        """Take slime's branch for external engines, which creates no `ServingCluster`."""
        is_external = startup.args.rollout_external

        def reserve(_: Original, args: Namespace) -> dict[str, Any]:
            """Restore the option, as this is the first call in that branch."""
            args.rollout_external = is_external
            return _one_placement_group(args)

        with ExitStack() as patches:
            SlimeTargets.create_placement_groups.wrapper(patches)(reserve)
            startup.args.rollout_external = True
            original(startup)

    @SlimeTargets.close_startup.wrapper()
    def leave_gpus_to_the_launcher(original: Original, startup: Any, *, failed: bool) -> None:
        """Keep the cells for their last save. The end of the driver frees all GPUs."""
        if not failed:
            ray.get(startup.manager.dispose.remote(), timeout=args.cell_start_timeout)


def _one_placement_group(args: Namespace) -> dict[str, Any]:
    """Reserve all GPUs in one group, so that a restart can choose its nodes, and cells can take any spare GPU."""
    count, offset = SlimeTargets.placement_layout.get()(args)
    actor = group, bundles, gpus = SlimeTargets.reserve_gpus.get()(count)
    rollout = group, bundles[offset:], gpus[offset:]
    return {"actor": actor, "critic": actor if args.use_critic else None, "rollout": rollout}
