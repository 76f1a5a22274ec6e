"""The launcher's steps around the training script. `compare_recovery.py` also runs them on the last release."""

from argparse import Namespace

from trainer_hooks.frameworks.batches import loss_inputs
from trainer_hooks.frameworks.checkpoints import restart_state, resume
from trainer_hooks.frameworks.driver import cell_group, run
from trainer_hooks.frameworks.driver.growth import MoreGpus
from trainer_hooks.frameworks.restart import failed_nodes, relaunch, start_clock
from trainer_hooks.frameworks.restart.failed_start import note_failed_start
from trainer_hooks.frameworks.restart.last_save import save_live_state
from trainer_hooks.frameworks.restart.losses import fatal_loss
from trainer_hooks.frameworks.servers.losses import NoLiveEngines

ENVIRONMENT_READERS = (restart_state,)

__all__ = ["MoreGpus", "NoLiveEngines", "fatal_loss", "note_failed_start", "relaunch", "save_live_state"]


def forget_process():
    """Drop the state that the launcher keeps in its modules, as a new process does."""
    run.run_of.cache_clear()
    run.Run.current = None
    resume._resumed.clear()
    cell_group.live_groups.clear()
    start_clock.start_clock.reset()


def reserve_gpus(args, gpus, create, end_launch):
    """Return the framework's placement group, which `create` requests. `end_launch` gets the error of a hung start."""
    group = failed_nodes.place_beside(failed_nodes.suspects_of(args), gpus, create)
    start_clock.start_clock.watch(group, args.cell_start_timeout, end_launch)
    return group


def stored(batch):
    """Return a batch as the rollout manager hands it to the driver."""
    return batch | {loss_inputs.BAD_NUMBERS: loss_inputs.find_bad_numbers(Namespace(loss_type="policy_loss"), batch)}


def pause_before(command):
    """Return the seconds for which a restart with this command waits."""
    pauses = [command[at + 1] for at, word in enumerate(command) if word.endswith("restart/pause.py")]
    return sum(map(float, pauses))
