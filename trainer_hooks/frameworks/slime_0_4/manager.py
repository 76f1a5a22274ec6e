"""slime's rollout manager for trainer cells, whose servers are supervised and whose requests survive them."""

from __future__ import annotations

from argparse import Namespace

from trainer_hooks.frameworks.options.args import wants_megatron
from trainer_hooks.frameworks.rollouts.known_experts import drop_known_experts
from trainer_hooks.frameworks.servers.manager import BlockingManager
from trainer_hooks.frameworks.slime_0_4.request_migration import RequestMigration


def replaces_engines(args: Namespace) -> bool:
    """Return whether dead engines are restarted in a run with trainer cells."""
    return not args.rollout_external


class CellManager(BlockingManager):
    """A mixin for slime's rollout manager. A subclass makes it store its batches unsplit."""

    def __init__(self, args: Namespace, *more: object, **named: object) -> None:
        migration = RequestMigration(args)
        migrates = wants_megatron(args) and replaces_engines(args)
        if migrates:
            drop_known_experts(args)
            migration.install()
        super().__init__(args, *more, **named)
        if migrates:
            migration.keep_saving(self._service.stopped)
            self._service.on_leave = migration.rescue
            self._service.on_join = migration.rebalance
