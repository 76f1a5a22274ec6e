"""The functions with which earlier releases split and stored slime's batches. Runs now use a `Splitter`."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence

from slime.ray import rollout
from slime.utils.misc import Box

from trainer_hooks.frameworks.slime.manager import splitter
from trainer_hooks.frameworks.trainer_protocols import Batch

#: The module in which slime's split looks up its micro-batch schedule.
splitting = rollout


def split(args: Namespace, config: dict[str, int], batch: Batch) -> Sequence[Box]:
    """See `Splitter.split`."""
    return splitter().split(args, config, batch)


def store(args: Namespace, batch: Batch) -> Batch:
    """See `Splitter.store`."""
    return splitter().store(args, batch)
