"""Decide from where a resume takes the reference model that --ref-update-interval has updated.

The frameworks keep that model only in memory. `rank/moved_reference.py` saves and loads it in trainer cells.
"""

from __future__ import annotations

from argparse import Namespace

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.checkpoints.adapters import state_file
from trainer_hooks.frameworks.checkpoints.directories import path_of
from trainer_hooks.frameworks.checkpoints.identity import loaded_rollout, saved_options
from trainer_hooks.frameworks.checkpoints.resume import Start
from trainer_hooks.frameworks.options.args import RUN_DIR
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.runs.folders import is_same_directory

#: The values of `Settings.loaded_reference`: the checkpoint's own weights, its folder of this name, or that option.
ACTOR, FOLDER, REF_LOAD = "actor", "reference", "--ref-load"


def has_moved(args: Namespace, rollout: int) -> bool:
    """Return whether the reference model has been updated by the end of `rollout`."""
    return _has_updates(args) and bool(rollout + 1 >= view(args).ref_update_interval or Settings(args).loaded_reference)


def equals_actor(args: Namespace, rollout: int) -> bool:
    """Return whether the reference model is updated at the end of `rollout`."""
    return bool((rollout + 1) % view(args).ref_update_interval == 0)


def _has_updates(args: Namespace) -> bool:
    options = view(args)
    return bool(options.ref_update_interval and (options.use_kl_loss or options.kl_coef))


def choose_reference(args: Namespace, start: Start) -> None:
    """Make the launch restore the reference model of the checkpoint that it continues, or raise ConfigError."""
    actor = start.roles["actor"]
    options, rollout = view(actor), loaded_rollout(actor)
    trains = options.num_rollout != 0 and not start.is_finished
    if not (trains and _has_updates(actor)) or rollout is None or start.first_rollout == 0:
        return
    # The interval may have changed since. A checkpoint of Miles alone does not record it.
    saved = saved_options(options.load, rollout)
    earlier = Namespace(**vars(actor) | (vars(saved) if saved else {}))
    if not has_moved(earlier, rollout):
        return
    has_cells, checkpoint = args.num_trainer_cells is not None, path_of(options.load, rollout)
    if state_file(checkpoint, 0).exists():  # The former checkpoints of an adapter hold that model.
        return
    has_folder, is_named = (checkpoint / FOLDER).is_dir(), is_same_directory(options.ref_load, options.load)
    if equals_actor(earlier, rollout):
        source = ACTOR
    elif has_folder and has_cells:
        source = FOLDER
    elif is_named:
        source = REF_LOAD
    else:
        restores = f"Pass {RUN_DIR} NEW_DIR --from {options.load}, because only trainer cells restore it. Or take"
        raise ConfigError(
            [
                f"--ref-update-interval {earlier.ref_update_interval} has updated the reference model, and this launch "
                f"cannot load it from {checkpoint}. {restores if has_folder else 'Take'} the actor's weights for it "
                f"with --ref-load {options.load}."
            ]
        )
    if has_cells:
        Settings(args).loaded_reference = source
    elif not is_named:
        args.ref_load, args.ref_ckpt_step = options.load, rollout or None
