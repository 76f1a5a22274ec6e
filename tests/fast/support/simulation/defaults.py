"""The options of the README's command, and all that the simulation does differently from a run with them."""

import argparse
import functools

from trainer_hooks.frameworks.options.args import add_launcher_arguments

#: The options that may differ from the README's in a schedule with the default timeouts, each with its reason.
DIFFERENCES = {
    "heartbeat_interval": "Polling takes most of a schedule's time. A silent cell is found after the same 60 s.",
    "heartbeat_misses": "It shrinks as the interval grows.",
    "max_cell_restarts": "Schedules also draw 1 and 2, with which a few faults use up the budget.",
    "on_cell_failure": "One schedule in four tests `wait`.",
    "deterministic": "Three schedules in ten test it, because it fixes the shares.",
    "no_warm_spares": "A spare only shortens a start, whose duration is drawn.",
}
#: The launcher's options that say what runs, and not how it recovers.
_LAYOUT = "num_trainer_cells", "output_dir", "rollout_backend"


@functools.cache
def launcher_defaults():
    """Return the defaults of the launcher's options for cells, servers and their limits."""
    parser = add_launcher_arguments(argparse.ArgumentParser())
    defaults = {action.dest: action.default for action in parser._actions if action.dest not in ("help", *_LAYOUT)}
    return defaults | {"distributed_timeout_minutes": 10}  # That is the frameworks' own option.


def readme_options():
    return launcher_defaults() | {"no_warm_spares": True}
