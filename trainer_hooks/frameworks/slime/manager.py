"""slime's rollout manager for trainer cells: it stores samples unsplit, and its servers are supervised."""

from __future__ import annotations

from argparse import Namespace

from slime.ray import rollout
from slime.utils.misc import Box

from megatron_rollout.patches import require
from trainer_hooks.frameworks.options.args import wants_megatron
from trainer_hooks.frameworks.servers.manager import BlockingManager, with_mixin
from trainer_hooks.frameworks.slime.batches import Splitter
from trainer_hooks.frameworks.slime.request_migration import RequestMigration
from trainer_hooks.frameworks.slime.watching import with_watch
from trainer_hooks.frameworks.trainer_protocols import Batch

#: slime's own class. The launcher later replaces it in its module with a subclass that does not split.
_UPSTREAM = next(base for base in rollout.RolloutManager.__ray_actor_class__.__mro__[::-1] if hasattr(base, "generate"))


def splitter() -> Splitter:
    """Return slime's own split of a batch."""
    return Splitter(rollout, _UPSTREAM._split_train_data_by_dp)


def replaces_engines(args: Namespace) -> bool:
    """Return whether dead engines are restarted in a run with trainer cells."""
    return not args.rollout_external


def keep_batches_whole(manager: type) -> type:
    """Derive the rollout manager class for trainer cells. The driver splits batches, since it knows the live cells."""
    require(rollout, "build_dp_schedule", reason="Each cell builds its micro-batches with slime's schedule.")
    for name in ("generate", "eval", "offload", "onload", "onload_weights", "onload_kv", "_get_rollout_data"):
        require(manager, name, reason="The rollout manager carries on without dead servers.")
    require(rollout.ServerGroup, "start_engines", params=("port_cursors",), reason="Servers restart on spare GPUs.")
    return with_mixin(_CellManager, with_watch(manager))


class _CellManager(BlockingManager):
    def __init__(self, args: Namespace, *more: object, **named: object) -> None:
        migration = RequestMigration(args)
        migrates = wants_megatron(args) and replaces_engines(args)
        if migrates:
            migration.install()
        super().__init__(args, *more, **named)
        if migrates:
            migration.keep_saving(self._service.stopped)
            self._service.on_leave = migration.rescue
            self._service.on_join = migration.rebalance

    def _split_train_data_by_dp(self, data: Batch) -> list[Box]:
        return splitter().unsplit(self.args, data)
