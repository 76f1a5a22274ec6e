"""Continue a slime or Miles run from the framework's last checkpoint, in the same event log."""

from __future__ import annotations

import contextlib
import logging
import os
import uuid
from argparse import Namespace
from collections.abc import Collection, Mapping
from pathlib import Path

from megatron_rollout.config import ConfigError
from megatron_rollout.directories import set_aside, write_atomically
from trainer_hooks.frameworks.checkpoints.directories import (
    finish_times,
    holds_checkpoints,
    is_same_directory,
    position_file,
    track,
    tracked,
)
from trainer_hooks.frameworks.checkpoints.history import History
from trainer_hooks.frameworks.checkpoints.identity import SHARED_DIRECTORY, identity_of, loaded_rollout
from trainer_hooks.frameworks.checkpoints.load_options import NAMES, Unfitting, choices, left_out, wanted_rollout
from trainer_hooks.frameworks.checkpoints.roles import SHARED_SAVE, options_by_role, overwrite_each_other
from trainer_hooks.frameworks.settings import Settings, option
from trainer_hooks.log import EventLog, LogCorrupt, LogInUse

logger = logging.getLogger(__name__)

#: The options of each role of the run that this process resumes, by output directory and role.
_resumed: dict[tuple[Path, str], Namespace] = {}


def prepare_resume(args: Namespace) -> bool:
    """If `args.output_dir` holds an earlier run, make the framework load that run's last checkpoint.

    It also draws the identity that this driver's checkpoints carry. No checkpoint changes, and no tracker file unless it is
    damaged, so a launch that is interrupted before its state has loaded leaves the run as it was.

    Returns:
        Whether the run resumes from a checkpoint.

    Raises:
        ConfigError: That run is still active, its log is damaged, or --save has only checkpoints that it cannot use. Or
            a load option is new, and does not fit that run.
    """
    path = Path(args.output_dir) / "events.jsonl"
    Settings(args).checkpoint_identity = uuid.uuid4().hex[:12]
    roles = options_by_role(args)
    for warning in {_weakness(own) for own in roles.values() if option(own, "save")} - {""}:
        logger.warning(warning)
    _warn_if_unprotected(args)
    if not path.exists():
        if overwrite_each_other(roles):
            logger.warning("This run will not be able to resume. %s", SHARED_SAVE)
        _warn_about_other_runs(roles, History(()))
        return False
    prefix = f"--output-dir {args.output_dir} cannot be resumed"
    try:
        with EventLog(path) as log:
            history = History(log.recovered)
    except (LogInUse, LogCorrupt) as error:
        raise ConfigError([f"{prefix}: {error}. {choices(option(args, 'save'))}"]) from None
    remedy = choices(history.directory_to_continue(args))
    if history.first is not None and history.first.get("generates", True):
        raise ConfigError([f"{prefix}: it belongs to the built-in trainer. {remedy}"])
    if not (points := history.resume_points(args)):
        directories = [option(own, "save") for own in roles.values()]
        if history.trained or any(map(history.has_saved_to, directories)):
            if history.expects_checkpoint(args) or any(map(holds_checkpoints, directories)):
                raise ConfigError([f"{prefix}. {history.explain_loss(args)} {remedy}"])
            # A job that is requeued before its first checkpoint starts over, as it would without cells.
            set_aside(path)
            logger.warning("%s, so the run starts over in a new event log. %s", prefix, history.explain_loss(args))
        _warn_about_other_runs(roles, history)
        return False
    try:
        rollout = wanted_rollout(args, roles, history, points)
    except Unfitting as error:
        raise ConfigError([f"{prefix} with {error}. {remedy}"]) from None
    _warn_about_other_runs(roles, history)
    places = {role: history.checkpoints(role, roles).get(rollout) for role in roles}
    position = _position_directory(args, roles, places, history, rollout)
    for role, own in roles.items():
        _select_checkpoint(own, history, places[role], rollout, left_out(args, role, history, rollout))
        _resumed[path.parent.resolve(), role] = own
    if "critic" in roles and hasattr(args, "critic_load"):
        args.critic_load = roles["critic"].load  # Miles' ranks read this instead of the role's --load.
    load_own_checkpoint(args, "actor")
    save = option(roles["actor"], "save")
    has_moved = save and places["actor"] and not is_same_directory(places["actor"], save)
    moved = f" Its next checkpoints go to the new --save {save}." if has_moved else ""
    logger.warning("Resuming the run in %s after rollout %d, from %s.%s", args.output_dir, rollout, args.load, moved)
    interval = option(args, "ref_update_interval")
    if interval and rollout + 1 >= interval and not option(args, "lora_rank"):  # An adapter's checkpoint has it.
        logger.warning(
            "The reference model is that of --ref-load again until after rollout %d, because checkpoints do not hold the "
            "one that --ref-update-interval has moved.",
            ((rollout + 1) // interval + 1) * interval - 1,
        )
    args.load = position
    return True


def _position_directory(
    args: Namespace, roles: Mapping[str, Namespace], places: Mapping[str, str | None], history: History, rollout: int
) -> str | None:
    """Return the --load of the rollout manager, which keeps the dataset position by the command line's options.

    `places` has the directory of each role's checkpoint of `rollout`, unless the run has only begun with that.
    """
    if not any(places.values()):
        return option(args, "load") or None
    candidates = [history.position_directory(rollout)]
    for name in ("load", "save"):  # The position may have been moved together with the checkpoints.
        if any(is_same_directory(places[role], option(own, name)) for role, own in roles.items()):
            candidates.insert(0, option(args, name))
    known = [one for one in (*candidates, option(args, "load")) if one]
    with_file = (one for one in candidates if one and position_file(one, rollout).exists())
    return next(with_file, known[0] if known else None)


def _warn_about_other_runs(roles: dict[str, Namespace], history: History) -> None:
    """Warn if a role is about to save in a directory that has only the checkpoints of other runs."""
    for own in roles.values():
        directory = option(own, "save")
        if not holds_checkpoints(directory) or history.saved(directory):
            continue
        rolled_back = history.drivers - {""}  # A rollback may have made all of this run's checkpoints there void.
        if rolled_back and all(identity_of(directory, one) in rolled_back for one in finish_times(directory)):
            continue
        warning = f"--save {directory} has the checkpoints of another run. {SHARED_DIRECTORY}"
        if is_same_directory(option(own, "load"), directory) and loaded_rollout(own) is not None:
            warning += " This run also continues from them, because --load names that directory too."
        logger.warning(warning)


def _warn_if_unprotected(args: Namespace) -> None:
    saves = option(args, "save") and (
        option(args, "save_interval") or option(args, "recovery_save_interval") or option(args, "save_trigger_sentinel")
    )
    if option(args, "num_trainer_cells") == 1 and not saves:
        logger.warning(
            "This run has one trainer cell and saves no checkpoints, so the failure of any trainer GPU loses all its "
            "training. Add --save DIRECTORY and --save-interval N, or use two cells."
        )


def _weakness(args: Namespace) -> str:
    """Say how a role's saves would fail, or what a restart from them would lose, or return ""."""
    if option(args, "lora_rank"):  # Cells save its whole state themselves.
        return ""
    if option(args, "async_save") and option(args, "custom_megatron_post_save_hook_path"):
        return (
            "--async-save: with --custom-megatron-post-save-hook-path, Miles finalizes a save on one rank alone, so a "
            "cell of several ranks hangs. Leave one of them out."
        )
    if option(args, "no_save_optim"):
        return "--no-save-optim: a restart from a checkpoint resets the optimizer's moments and master weights."
    on_gpu = option(args, "use_precision_aware_optimizer") and not args.optimizer_cpu_offload
    if on_gpu and args.dist_ckpt_optim_fully_reshardable:
        return "--dist-ckpt-optim-fully-reshardable: Megatron cannot restart the precision-aware optimizer from it."
    return ""


def keep_wandb_run(args: Namespace, resumes: bool) -> None:
    """Make the framework's `wandb.init` continue the W&B run of the earlier drivers. A user's own run ID stays."""
    if not option(args, "use_wandb") or option(args, "wandb_run_id") or "WANDB_RUN_ID" in os.environ:
        return
    path = Path(args.output_dir, "wandb_run_id")
    with contextlib.suppress(OSError):  # The framework then opens a new W&B run.
        if not (resumes and path.exists()):
            path.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(path, uuid.uuid4().hex[:12])
        os.environ["WANDB_RUN_ID"] = path.read_text().strip()
        os.environ.setdefault("WANDB_RESUME", "allow")


def load_own_checkpoint(args: Namespace, role: str) -> None:
    """Point a role's options at the checkpoint that `prepare_resume` has chosen for it, if any."""
    if own := _resumed.get((Path(args.output_dir).resolve(), role)):
        vars(args).update({name: value for name, value in vars(own).items() if name in NAMES})
        Settings(args).resumes_run = Settings(own).resumes_run
        Settings(args).resumes_from = Settings(own).resumes_from


def _select_checkpoint(
    args: Namespace, history: History, directory: str | None, rollout: int, skipped: Collection[str]
) -> None:
    """Make one role load its state after `rollout`.

    Args:
        directory: Where the role has saved that state, if it has.
        skipped: The --no-load-* options that apply.
    """
    in_place = history.saves_in_place(args)
    if directory is None and in_place and rollout in history.started_from(args):
        directory = args.load
    if directory is not None:
        if tracked(directory) is None:  # The frameworks recognize a checkpoint directory by this file.
            track(directory, max(history.saved(directory)))
        Settings(args).resumes_from = os.path.abspath(directory), rollout
        args.load = directory
        args.ckpt_step = None
        args.start_rollout_id = None
        args.finetune = False
        Settings(args).resumes_run = True
        args.no_load_optim = args.no_save_optim or "no_load_optim" in skipped
        args.no_load_rng = args.no_save_rng or "no_load_rng" in skipped
        return
    if in_place:  # This is what slime does when --load has no checkpoint.
        args.load = args.ref_load
        args.ckpt_step = args.ref_ckpt_step
        args.finetune = True
        args.no_load_optim = True
        args.no_load_rng = True
    if rollout not in history.started_from(args):  # Only the critic has trained so far.
        args.start_rollout_id = rollout + 1
        if option(args, "finetune"):  # A --ckpt-step has selected the critic's checkpoint.
            args.ckpt_step = option(args, "ref_ckpt_step")
