"""Start a run with trainer cells without slime's `ServingCluster`.

slime gives its servers and GPUs to that detached actor, which outlives the driver and replaces a dead server only at a
weight update. Its rollout manager can still start the servers itself, as it does for external engines. Cells take that
path, so that our supervisor replaces servers, and a stop frees all GPUs.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

import ray
from slime.utils.http_utils import get

from megatron_rollout.patches import Original, patch
from trainer_hooks.frameworks.slime_0_4.batches import unsplit
from trainer_hooks.frameworks.slime_0_4.cells import SlimeCells, install_cells
from trainer_hooks.frameworks.slime_0_4.manager import CellManager
from trainer_hooks.frameworks.slime_0_4.targets import ServingTargets


class _OwningManager(CellManager):
    #: slime's own monitors are in `ServingCluster`.
    _health_monitors = ()
    batch_builder: object
    data_source: Any

    def __init__(self, args: Namespace, *more: object, **named: object) -> None:
        super().__init__(args, *more, **named)
        reason = "The driver splits batches among the live cells."
        patch(self.batch_builder, "split_by_dp", lambda batch: unsplit(self.args, batch), reason=reason)
        ServingTargets.live_servers.replace(_listed_servers, reason="The supervisor alone edits the router's list.")
        ServingTargets.asks_for_versions.replace(lambda args: False, reason="A dead server would fail the rollout.")

    def _get_rollout_data(self, rollout_id: int) -> Sequence[Any]:
        if "fully_async" in self.args.rollout_function_path:  # slime's metrics of staleness need this.
            self.weight_version = self._service.version or None
        return super()._get_rollout_data(rollout_id)

    def save(self, rollout_id: int) -> None:
        """Do not wait for the running requests, as slime would. The position was saved when the rollout ended."""
        self.data_source.save(rollout_id)


async def _listed_servers(router_url: str, *, timeout: float) -> list[dict[str, Any]]:
    """Return the router's servers without slime's probe, which would wait ten minutes for an unreachable one."""
    workers: list[dict[str, Any]] = (await get(f"{router_url}/workers", timeout=timeout))["workers"]
    return workers


def use_trainer_cells(args: Namespace) -> None:
    """Patch slime in the driver, so that its training scripts create trainer cells."""
    for target in (ServingTargets.recovery_enabled, ServingTargets.group_recovery_enabled):
        target.replace(lambda args: False, reason="The event log decides where a run with cells resumes.")
    install_cells(args, SlimeCells, _OwningManager)

    @ServingTargets.attach_manager.wrapper()
    def without_serving_cluster(original: Original, startup: Any) -> None:
        """Take slime's branch for external engines, which creates no `ServingCluster`."""
        is_external = startup.args.rollout_external

        def reserve(_: Original, args: Namespace) -> dict[str, Any]:
            """Restore the option, as this is the first call in that branch."""
            args.rollout_external = is_external
            return _one_placement_group(args)

        with ExitStack() as patches:
            ServingTargets.create_placement_groups.wrapper(patches)(reserve)
            startup.args.rollout_external = True
            original(startup)

    @ServingTargets.close_startup.wrapper()
    def leave_gpus_to_the_launcher(original: Original, startup: Any, *, failed: bool) -> None:
        """Keep the cells for their last save. The end of the driver frees all GPUs."""
        if not failed:
            ray.get(startup.manager.dispose.remote(), timeout=args.cell_start_timeout)


def _one_placement_group(args: Namespace) -> dict[str, Any]:
    """Reserve all GPUs in one group, so that a restart can choose its nodes, and cells can take any spare GPU."""
    count, offset = ServingTargets.placement_layout.get()(args)
    actor = group, bundles, gpus = ServingTargets.reserve_gpus.get()(count)
    rollout = group, bundles[offset:], gpus[offset:]
    return {"actor": actor, "critic": actor if args.use_critic else None, "rollout": rollout}
