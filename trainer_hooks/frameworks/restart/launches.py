"""What the launcher calls for a run with trainer cells: before its script starts, and after that script has ended."""

from __future__ import annotations

import copy
import itertools
import math
import os
import sys
from argparse import Namespace
from collections.abc import Mapping, Sequence
from typing import Any, NoReturn

from megatron_rollout.patches import Original
from megatron_rollout.runtime.ray_utils import ray
from trainer_hooks.events.ledger import Ledger
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState
from trainer_hooks.frameworks.restart.excluded_gpus import ExcludedGpus
from trainer_hooks.frameworks.restart.exit_path import end_launch
from trainer_hooks.frameworks.restart.failed_nodes import place_beside, suspects_of
from trainer_hooks.frameworks.restart.relaunch import leave
from trainer_hooks.frameworks.restart.resize import fit_to_cluster
from trainer_hooks.frameworks.restart.start_clock import start_clock
from trainer_hooks.frameworks.restart.wandb_outage import outlast_wandb_outages
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import view

#: The options of this process's run with trainer cells, once the script has parsed them.
_cell_runs: list[Namespace] = []


def runs_as_command() -> bool:
    """Return whether this process was started as `python -m trainer_hooks.<framework>`, so that it can be run again."""
    return ("-m", f"trainer_hooks.{adapter().package}") in itertools.pairwise(sys.orig_argv)


def watch_launch(args: Namespace) -> None:
    """Make `handle_failure` restart this run. Call this before a resume changes the load options in `args`."""
    _cell_runs.append(copy.copy(args))
    if view(args).use_wandb:
        outlast_wandb_outages(args)


def choose_gpus(args: Namespace, *, resumes: bool, is_command: bool) -> None:
    """Fit a resumed or restarted run to the free GPUs, keep it off the nodes on which it has failed, and time its start.

    Args:
        is_command: Whether the launcher can run this process again. Otherwise a run that shrinks could not grow back,
            and nothing may end a start that hangs.
    """
    suspects = suspects_of(args, ledger := Ledger())
    excluded = ExcludedGpus(args, ledger.excluded_gpus if is_command else ())
    if is_command and (resumes or excluded or RestartState.current().is_restart):
        fit_to_cluster(args, excluded)
    if not (is_command or suspects):
        return

    @adapter().targets.placement_group.wrapper()
    def placement_group(original: Original, bundles: Sequence[Mapping[str, float]], **options: object) -> Any:
        """Start on other GPUs than those that have failed, and time the start from the moment that it has them."""
        ray.get_runtime_context()  # This connects to Ray, as the original would.
        needed = math.ceil(sum(bundle.get("GPU", 0) for bundle in bundles))
        if excluded:
            excluded.reserve(needed, args.cell_start_timeout)
        group = place_beside(suspects, needed, lambda: original(bundles, **options))
        if is_command:
            start_clock.watch(group, args.cell_start_timeout, _end_hung_start)
        return group


def _end_hung_start(error: Exception) -> NoReturn:
    """Restart or end the run from the start clock's thread, which no exception could do."""
    try:
        handle_failure(error)
    except BaseException as end:
        print(end, file=sys.stderr)
    leave(lambda: os._exit(1))


def handle_failure(error: BaseException | None, *, is_command: bool = True) -> None:
    """Call `end_launch`, if this process has a run with trainer cells."""
    if _cell_runs:
        end_launch(_cell_runs[-1], error, is_command=is_command)


def end_before_teardown(error: BaseException | None) -> None:
    """Call `handle_failure` from a script that is about to end its trainer, which the last save needs. This is final."""
    try:
        handle_failure(error, is_command=runs_as_command())
    finally:
        _cell_runs.clear()
