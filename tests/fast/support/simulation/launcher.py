"""The launcher's steps around the training script."""

from argparse import Namespace
from dataclasses import replace

from trainer_hooks.events.ledger import Ledger
from trainer_hooks.frameworks.batches import loss_inputs
from trainer_hooks.frameworks.checkpoints import restart_state, resume
from trainer_hooks.frameworks.driver import cell_group, run
from trainer_hooks.frameworks.driver.growth import MoreGpus
from trainer_hooks.frameworks.restart import failed_nodes, relaunch, resize, start_clock
from trainer_hooks.frameworks.restart.excluded_gpus import ExcludedGpus
from trainer_hooks.frameworks.restart.failed_start import note_failed_start
from trainer_hooks.frameworks.restart.last_save import save_live_state
from trainer_hooks.frameworks.restart.losses import fatal_loss
from trainer_hooks.frameworks.seam.settings import Settings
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


def reserve_gpus(args, plan, create, end_launch):
    """Return the plan of this launch and the framework's placement group, which `create` requests for a number of GPUs.

    The launch is smaller than `plan` if GPUs are excluded. `end_launch` gets the error of a hung start.
    """
    suspects = failed_nodes.suspects_of(args, ledger := Ledger())
    if excluded := ExcludedGpus(args, ledger.excluded_gpus):
        plan = _fitted(args, plan, excluded)
        excluded.reserve(plan.gpus, args.cell_start_timeout)
    group = failed_nodes.place_beside(suspects, plan.gpus, lambda: create(plan.gpus))
    start_clock.start_clock.watch(group, args.cell_start_timeout, end_launch)
    return plan, group


def _fitted(args, plan, excluded):
    layout = dict(rollout_num_gpus=plan.servers, num_gpus_per_node=plan.gpus_per_node, world_size=plan.gpus)
    fitted = Namespace(**vars(args) | layout | dict(debug_train_only=not plan.servers, restart_gpu_wait=120))
    resize.fit_to_cluster(fitted, excluded)
    for name in ("num_trainer_cells", "actor_num_nodes", "actor_num_gpus_per_node", "data_parallel_size"):
        setattr(args, name, getattr(fitted, name))
    Settings(args).gpus_to_grow = Settings(fitted).gpus_to_grow
    cells, servers = fitted.num_trainer_cells, fitted.rollout_num_gpus
    if (cells, servers) == (plan.cells, plan.servers):
        return plan
    servers = min(servers, cells) if plan.options["colocate"] else servers
    return replace(plan, cells=cells, servers=servers, step_s=plan.step_s * plan.cells / cells)


def stored(batch):
    """Return a batch as the rollout manager hands it to the driver."""
    return batch | {loss_inputs.BAD_NUMBERS: loss_inputs.find_bad_numbers(Namespace(loss_type="policy_loss"), batch)}


def pause_before(command):
    """Return the seconds for which a restart with this command waits."""
    pauses = [command[at + 1] for at, word in enumerate(command) if word.endswith("restart/pause.py")]
    return sum(map(float, pauses))
