"""The launcher's steps around the training script. `compare_recovery.py` also runs them on releases that lack some."""

from trainer_hooks.frameworks.checkpoints import resume
from trainer_hooks.frameworks.driver import run

try:
    from trainer_hooks.frameworks.checkpoints import start_over
    from trainer_hooks.frameworks.launcher import failed_nodes
except ImportError:  # Releases up to 0.4.0 neither start over nor avoid nodes.
    start_over = failed_nodes = None


def forget_process():
    """Drop the state that the launcher keeps in its modules, as a new process does."""
    run.run_of.cache_clear()
    run.Run.current = None
    resume._resumed.clear()
    if start_over:
        start_over._initial_weights.clear()


def reserve_gpus(args, gpus, create):
    """Return the framework's placement group, which `create` requests."""
    return failed_nodes.place_beside(failed_nodes.suspects_of(args), gpus, create) if failed_nodes else create()


def note_failed_start(args, error):
    return failed_nodes.note_failed_start(args, error) if failed_nodes else error
