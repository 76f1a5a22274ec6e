"""Which errors may end a run in `world`, whose operator then repairs what is broken and runs the command again."""

import math
import re

from megatron_rollout.config.flags import ConfigError
from simulation.storage import InjectedError
from trainer_hooks.cells.train_group import StepFailed


def may_end_with(world, error):
    """Return whether the error may end the run.

    Training ends only for bad samples, with its restarts used up, or while its storage hides what it has achieved. A
    failed write ends the run as it would without cells.
    """
    storage = world.storage
    if isinstance(error, SystemExit) and "--max-run-restarts" in str(error):
        world.counts["runs that used up their restarts"] += 1
        return world.recovery.run_restarts >= world.plan.args(storage).max_run_restarts and world._repair()
    if isinstance(error, SystemExit) and "has never trained" in str(error):
        world.counts["runs that failed twice before their first step"] += 1
        return world.recovery.has_failed_twice_untrained() and world._repair()
    if isinstance(error, SystemExit) and "the same exception" in str(error):
        world.counts["runs that repeated an exception"] += 1
        return world.recovery.has_repeated_an_exception() and world._repair()
    if isinstance(error, ConfigError) and "has excluded GPU" in str(error):
        return _replace_excluded_gpus(world)
    if isinstance(error, ConfigError | SystemExit):
        world.counts["runs that the launcher has ended"] += isinstance(error, SystemExit)
        has_no_log = storage.newest is None and (storage.has("log_full") or storage.has("log_unsynced"))
        return storage.has("absent") or world._log_was_behind or has_no_log
    if isinstance(error, OSError) and world.phase == "launch":  # The log cannot be opened.
        return storage.has("log_unsynced")
    if isinstance(error, StepFailed):
        named = re.findall(r"\d+\.(\d+)", str(error).partition("follows the samples")[2])
        return not {world.bad_row, world.bad_input}.isdisjoint(map(int, named)) and world._repair()
    if "did not accept" in str(error):
        return world.rules.explains_rejection() and world._repair()
    return isinstance(error, InjectedError)


def _replace_excluded_gpus(world):
    """Return whether the other nodes could not carry one cell and one server, and add the nodes that the run lacks."""
    plan, nodes = world.full_plan, len(world.rules.nodes_without_exclusions())
    world.counts["runs that ended for excluded GPUs"] += 1
    full = math.ceil(plan.gpus / plan.gpus_per_node)
    for _ in range(full - nodes):
        world.cluster.add_node()
    least = plan.nodes_per_cell + (plan.servers > 0 and not plan.options["colocate"])
    return nodes < (full if plan.options["on_cell_failure"] == "wait" else least)
