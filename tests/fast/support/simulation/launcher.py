"""The launcher's steps around the training script. `compare_recovery.py` also runs them on the last release."""

from trainer_hooks.frameworks.checkpoints import resume
from trainer_hooks.frameworks.driver import run

try:
    from trainer_hooks.frameworks.checkpoints import initial_weights
    from trainer_hooks.frameworks.driver.growth import MoreGpus
    from trainer_hooks.frameworks.restart import failed_nodes, last_save, losses, relaunch, start_over
    from trainer_hooks.frameworks.server_losses import NoLiveEngines
except ImportError:  # These are the paths of 0.5.0.
    from trainer_hooks.frameworks.checkpoints import restart as relaunch
    from trainer_hooks.frameworks.checkpoints import start_over
    from trainer_hooks.frameworks.checkpoints.resize import MoreGpus
    from trainer_hooks.frameworks.checkpoints.restart import NoLiveEngines
    from trainer_hooks.frameworks.driver import last_save
    from trainer_hooks.frameworks.launcher import failed_nodes

    losses, initial_weights = relaunch, start_over

__all__ = ["MoreGpus", "NoLiveEngines", "failed_nodes", "last_save", "losses", "relaunch"]

#: The modules that read what one launch passes on to the next.
ENVIRONMENT_READERS = relaunch, start_over, initial_weights


def forget_process():
    """Drop the state that the launcher keeps in its modules, as a new process does."""
    run.run_of.cache_clear()
    run.Run.current = None
    resume._resumed.clear()
    initial_weights._initial_weights.clear()


def reserve_gpus(args, gpus, create):
    """Return the framework's placement group, which `create` requests."""
    return failed_nodes.place_beside(failed_nodes.suspects_of(args), gpus, create)
