"""Decide what a launch of slime or Miles loads, and continue a run from its last checkpoint in the same event log."""

from __future__ import annotations

import contextlib
import logging
import os
import uuid
from argparse import Namespace
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.runtime.directories import set_aside, write_atomically
from trainer_hooks.events.log import EventLog, LogCorrupt, LogInUse, iter_events
from trainer_hooks.frameworks.checkpoints import directories, load_options
from trainer_hooks.frameworks.checkpoints.damage import damage_of_checkpoint, damage_of_position
from trainer_hooks.frameworks.checkpoints.destinations import check_destinations
from trainer_hooks.frameworks.checkpoints.directories import holds_checkpoints, is_same_directory, saved_position
from trainer_hooks.frameworks.checkpoints.history import History
from trainer_hooks.frameworks.checkpoints.identity import loaded_rollout, saved_options
from trainer_hooks.frameworks.checkpoints.initial_weights import initial_load
from trainer_hooks.frameworks.checkpoints.open_samples import has_stock_data_source
from trainer_hooks.frameworks.checkpoints.refusals import (
    choices,
    explain_damage,
    explain_loss,
    explain_missing,
    explain_rollback,
    explain_undone_rollback,
    remedy_for,
)
from trainer_hooks.frameworks.checkpoints.restart_checks import note_initial_weights, note_missing_log, note_resume
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState, options_digest
from trainer_hooks.frameworks.checkpoints.roles import options_by_role
from trainer_hooks.frameworks.checkpoints.same_model import check_model, describe_model
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings, output_option, saving_roles

logger = logging.getLogger(__name__)

#: The options of each role of the run that this process resumes, by output directory and role.
_resumed: dict[tuple[Path, str], Namespace] = {}


@dataclass(frozen=True)
class Start:
    """What a launch loads.

    Attributes:
        roles: The options with which each role loads.
        rollout: The rollout after which the run in --output-dir resumes, or None if the launch begins a run.
        sources: In a resume, the directory of each role's checkpoint, or None if the run has only begun with it.
        positions: In a resume, the directory of the dataset position.
        starts_over: Whether the launch discards training for which the run has no checkpoint.
        keeps_log: Whether a start-over stays in the present event log, because one role has saved. Only that log says
            that the run may overwrite this checkpoint.
    """

    roles: Mapping[str, Namespace]
    rollout: int | None = None
    sources: Mapping[str, str | None] | None = None
    positions: str | None = None
    starts_over: bool = False
    keeps_log: bool = False

    @property
    def resumes(self) -> bool:
        return self.rollout is not None

    @property
    def first_rollout(self) -> int:
        """The rollout with which the launch begins."""
        if (first := view(self.roles["actor"]).start_rollout_id) is not None:
            return int(first)
        last = self.rollout if self.resumes else loaded_rollout(self.roles["actor"])
        return 0 if last is None else last + 1

    @property
    def is_finished(self) -> bool:
        """Whether the loaded checkpoint leaves none of the run's rollouts to train."""
        return 0 < (view(self.roles["actor"]).num_rollout or 0) <= self.first_rollout


def choose_start(args: Namespace, history: History) -> Start:
    """Decide what a launch loads, and check that it may write where its options say. This changes no file.

    Args:
        history: The event log in --output-dir, which is empty for a new run and without cells.

    Raises:
        ConfigError: The run cannot use the checkpoints in --save, a new load option conflicts with it, or its dataset
            position is lost. Or the launch would load a damaged file, train another model, or overwrite another run's
            files.
    """
    roles = options_by_role(args)
    start = Start(roles) if history.first is None else _continue_log(args, history)
    may_be_finished = start.is_finished or (start.first_rollout > 0 and view(args).num_rollout is None)
    exports_at_once = may_be_finished and view(args).num_trainer_cells is not None
    check_destinations(roles, history, start.first_rollout, exports_at_once=exports_at_once)
    _check_files(args, history, start, start.first_rollout - 1)
    check_model(start.roles, resumes=start.resumes)
    return start


def _check_files(args: Namespace, history: History, start: Start, last: int) -> None:
    """Raise ConfigError if a checkpoint that `start` selects, or the dataset position after rollout `last`, is damaged.

    The launch does not fall back to an earlier checkpoint by itself, because a copy may still be arriving.
    """
    damaged: list[str] = []
    for role in () if view(args).debug_rollout_only else start.roles.values():
        if (rollout := loaded_rollout(role)) is not None:
            damaged += damage_of_checkpoint(role.load, rollout, with_optimizer=not view(role).no_load_optim)
    if reads_stock_position(args) and (directory := start.positions or view(args).load):
        damaged += damage_of_position(directory, last)
    if damaged:
        raise ConfigError([explain_damage(history, args, last, damaged)])


def reads_stock_position(args: Namespace) -> bool:
    """Return whether the run draws its prompts from one of the framework's own data sources."""
    reads_prompts = view(args).rollout_global_dataset and not view(args).load_debug_rollout_data
    return bool(reads_prompts) and has_stock_data_source(args)


def has_lost_position(args: Namespace, positions: str | None, checkpoints: Iterable[str | None], rollout: int) -> bool:
    """Return whether the launch needs a dataset position that is missing. A run that had no dataset has saved none.

    Args:
        positions: The directory of the dataset position.
        checkpoints: The directories of the roles' checkpoints of `rollout`. None stands for a role without one.
    """
    if not reads_stock_position(args) or saved_position(positions or "", rollout).exists():
        return False
    saved = (saved_options(directory, rollout) for directory in filter(None, checkpoints))
    return any(getattr(options, "rollout_global_dataset", True) for options in saved)


def prepare_without_cells(args: Namespace) -> Start:
    """Check a launch that has no event log, and make its checkpoints record its model. Raises ConfigError."""
    start = choose_start(args, History(()))
    Settings(args).model = describe_model(start.roles["actor"])
    return start


def preview_start(args: Namespace) -> Start:
    """Return what a launch with cells would load, also while its run is active. This changes no file."""
    return choose_start(args, _read_history(args, locks=False))


def prepare_resume(args: Namespace, announce: Callable[[Start], object] = lambda start: None) -> bool:
    """If `args.output_dir` holds an earlier run, make the framework load that run's last checkpoint.

    It also draws the identity that this driver's checkpoints carry. No checkpoint changes, and no tracker file unless it is
    damaged, so a launch that is interrupted before its state has loaded leaves the run as it was.

    Args:
        announce: Called with what the launch loads.

    Returns:
        Whether the run resumes from a checkpoint.

    Raises:
        ConfigError: The earlier run is still active, its log is damaged, or `choose_start` refuses the launch. Or the
            launcher has restarted the run, and its log, its latest checkpoint or its initial weights are not as before.
    """
    settings = Settings(args)
    settings.checkpoint_identity = driver = uuid.uuid4().hex[:12]
    settings.options_digest = options_digest()
    replace(RestartState.current(), driver=driver).make_current()
    roles = options_by_role(args)
    saving_roles = [role_args for role_args in roles.values() if view(role_args).save]
    settings.save_directories = tuple(os.path.abspath(view(role_args).save) for role_args in saving_roles)
    settings.model = describe_model(roles["actor"])
    if any(view(role).no_save_optim and not view(role).lora_rank for role in saving_roles):
        logger.warning(
            "--no-save-optim: a restart from a checkpoint resets the optimizer's moments and master weights."
        )
    _warn_if_unprotected(args)
    history = _read_history(args)
    settings.earlier_drivers = tuple(sorted(history.drivers))
    announce(start := choose_start(args, history))
    if start.rollout is None or start.sources is None:
        note_initial_weights(args, start.roles)
        if start.starts_over:
            _start_over(args, start, history)
        return False
    note_resume(args)
    for directory in filter(None, start.sources.values()):
        if directories.tracked(directory) is None:  # The frameworks recognize a checkpoint directory by this file.
            directories.track(directory, max(history.saved(directory)))
    _use_selection(args, start.roles)
    _announce(args, start.rollout, start.sources["actor"], view(start.roles["actor"]).save)
    args.load = start.positions
    return True


def _read_history(args: Namespace, *, locks: bool = True) -> History:
    """Read the event log in --output-dir. Raise ConfigError if it is in use or damaged, or if a restart misses it."""
    path = Path(args.output_dir) / "events.jsonl"
    if not path.exists():
        note_missing_log(args, path)
        return History(())
    try:
        if not locks:
            return History(iter_events(path))
        with EventLog(path) as log:
            return History(log.recovered)
    except (LogInUse, LogCorrupt) as error:
        problem = f"{output_option(args)} cannot be resumed: {error}"
        raise ConfigError([f"{problem}. {choices(args, view(args).save)}"]) from None


def _continue_log(args: Namespace, history: History) -> Start:
    """Return the checkpoint from which the run in `history` goes on, or how it starts over. Raises ConfigError."""
    roles = options_by_role(args)
    prefix = f"{output_option(args)} cannot be resumed"
    remedy = remedy_for(history, args)
    if history.first is not None and history.first.get("generates", True):
        raise ConfigError([f"{prefix}: it belongs to the built-in trainer. {remedy}"])
    points = history.resume_points(args)
    if undone := history.undone_rollback(args):
        raise ConfigError([f"{prefix}. {explain_undone_rollback(args, *undone)}"])
    if not points:
        saves = [view(role_args).save for role_args in roles.values()]
        has_trained = history.trained or any(map(history.has_saved_to, saves))
        if has_trained and not history.is_unsaved(args):
            raise ConfigError([f"{prefix}. {explain_loss(history, args)} {remedy}"])
        origin, _ = history.origins.get("actor", (None, None))
        if origin is not None and loaded_rollout(roles["actor"]) is None:
            problem = f"it began with the checkpoint of rollout {origin}, has none of its own, and would now begin with"
            advice = "To go on, repeat its --from or --load"
            raise ConfigError([f"{prefix}: {problem} {view(roles['actor']).load}. {advice}. {remedy}"])
        return _choose_start_over(args, roles, history) if has_trained else Start(roles)
    try:
        rollout = _choose_rollout(args, roles, history, points)
    except load_options.ConflictingOption as error:
        raise ConfigError([f"{prefix} with {error}. {remedy}"]) from None
    sources = {role: history.checkpoints(role, roles).get(rollout) for role in roles}
    position_dir = _position_directory(args, roles, sources, history, rollout)
    if view(args).save and has_lost_position(args, position_dir, sources.values(), rollout):
        file = saved_position(position_dir or "", rollout)
        problem = f"the dataset position {file} is missing, so the run would repeat its prompts from the first"
        advice = "Restore that file; the folder rollout/ must move with the checkpoints"
        raise ConfigError([f"{prefix}: {problem}. {advice}. {remedy}"])
    for role, role_args in roles.items():
        skipped = load_options.left_out(args, role, history, rollout)
        _select_checkpoint(role_args, history, sources[role], rollout, skipped)
    return Start(roles, rollout, sources, position_dir)


def _choose_rollout(args: Namespace, roles: Mapping[str, Namespace], history: History, points: Collection[int]) -> int:
    """Return the run's last checkpoint among `points`, or the one that --ckpt-step names if no later one is sound."""
    step = load_options.named_step(args, history)
    rollout = max(points) if step is None else step
    if rollout not in points:
        listed = ", ".join(["..."] * (len(points) > 10) + [str(point) for point in sorted(points)[-10:]])
        problem = f"--ckpt-step {rollout}: the run's complete checkpoints are those of the rollouts {listed}"
        raise load_options.ConflictingOption(problem)
    if step is None and history.missing_after(rollout, roles):
        raise ConfigError([f"{output_option(args)} cannot be resumed. {explain_missing(history, args, rollout)}"])
    places = {role: dict(history.completed[role]) | history.checkpoints(role, roles) for role in roles}
    for later in sorted(set().union(*places.values()), reverse=True):
        sources = {role: places[role].get(later) for role in roles}
        if later > rollout and _is_sound(args, roles, history, sources, later):
            raise ConfigError([explain_rollback(args, rollout, later)])
    load_options.check_options(args, roles, history, rollout)
    return rollout


def _is_sound(
    args: Namespace, roles: Mapping[str, Namespace], history: History, sources: Mapping[str, str | None], rollout: int
) -> bool:
    """Return whether the run's checkpoints in `sources` and their dataset position are all there, and undamaged."""
    for directory in (sources[role] or "" for role in saving_roles(args, rollout)):
        finished = directories.finish_times(directory).get(rollout)
        is_there = finished is not None and history.wrote(directory, rollout, finished)
        if not is_there or damage_of_checkpoint(directory, rollout, with_optimizer=True):
            return False
    positions = str(_position_directory(args, roles, sources, history, rollout))
    is_damaged = reads_stock_position(args) and damage_of_position(positions, rollout)
    return not (is_damaged or has_lost_position(args, positions, sources.values(), rollout))


def _choose_start_over(args: Namespace, roles: Mapping[str, Namespace], history: History) -> Start:
    """Let a run without a checkpoint begin anew, as a requeued job does without cells."""
    saves = [view(role_args).save for role_args in roles.values()]
    has_unpaired_checkpoint = any(map(holds_checkpoints, saves))
    for role_args in roles.values() if has_unpaired_checkpoint else ():
        is_in_place = history.saves_in_place(role_args) or any(
            is_same_directory(view(role_args).load, path) for path in saves
        )
        if is_in_place or history.saves_in_place(args):  # A role inherits how to load from the command line.
            _select_initial_weights(role_args, None if is_in_place else view(role_args).load)
            role_args.start_rollout_id = 0
    return Start(roles, starts_over=True, keeps_log=has_unpaired_checkpoint)


def _start_over(args: Namespace, start: Start, history: History) -> None:
    message = "%s cannot be resumed, so the run starts over%s. %s"
    logger.warning(
        message, output_option(args), "" if start.keeps_log else " in a new event log", explain_loss(history, args)
    )
    if start.keeps_log:
        _use_selection(args, start.roles)
    else:
        set_aside(Path(args.output_dir, "events.jsonl"))


def _use_selection(args: Namespace, roles: Mapping[str, Namespace]) -> None:
    """Make the framework load what the options in `roles` select."""
    _resumed.update({(Path(args.output_dir).resolve(), role): role_args for role, role_args in roles.items()})
    if "critic" in roles:
        adapter().set_critic_directories(args, roles["critic"].load, roles["critic"].save)
    load_own_checkpoint(args, "actor")


def _announce(args: Namespace, rollout: int, source: str | None, save: str | None) -> None:
    """Log where the run resumes. The actor's checkpoint is in `source`, and its next ones go to `save`."""
    has_moved = save and source and not is_same_directory(source, save)
    moved = f" Its next checkpoints go to the new --save {save}." if has_moved else ""
    logger.warning(
        "Resuming the run in %s after rollout %d, from %s.%s", args.output_dir, rollout, view(args).load, moved
    )


def _position_directory(
    args: Namespace, roles: Mapping[str, Namespace], sources: Mapping[str, str | None], history: History, rollout: int
) -> str | None:
    """Return the --load of the rollout manager, from which it reads the dataset position.

    The manager follows the command line's --load and --save, even if the roles have their own.

    Args:
        sources: The directory of each role's checkpoint of `rollout`, or None if the run has only begun with it.
    """
    options = view(args)
    if not any(sources.values()):
        return options.load or None
    candidates = [history.position_directory(rollout), sources["actor"]]
    for name in ("load", "save"):  # The position may have been moved together with the checkpoints.
        if any(is_same_directory(sources[role], view(role_args)[name]) for role, role_args in roles.items()):
            candidates.insert(0, options[name])
    with_file = (path for path in candidates if path and saved_position(path, rollout).exists())
    return next(with_file, None) or next(filter(None, (*candidates, options.load)), None)


def _warn_if_unprotected(args: Namespace) -> None:
    """Warn if the failure of one GPU would lose all training."""
    options = view(args)
    saves = options.save and (options.save_interval or options.recovery_save_interval or options.save_trigger_sentinel)
    if options.num_trainer_cells == 1 and not saves:
        logger.warning(
            "This run has one trainer cell and saves no checkpoints, so the failure of any trainer GPU loses all its "
            "training. Add --save DIRECTORY and --save-interval N, or use two cells."
        )


def keep_wandb_run(args: Namespace, resumes: bool) -> None:
    """Make the framework's `wandb.init` continue the W&B run of the earlier drivers. A user's own run ID stays."""
    if not view(args).use_wandb or view(args).wandb_run_id or "WANDB_RUN_ID" in os.environ:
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
    if chosen := _resumed.get((Path(args.output_dir).resolve(), role)):
        vars(args).update({name: value for name, value in vars(chosen).items() if name in load_options.NAMES})
        Settings(args).resumes_run = Settings(chosen).resumes_run
        Settings(args).resumes_from = Settings(chosen).resumes_from


def _select_checkpoint(
    args: Namespace, history: History, directory: str | None, rollout: int, skipped: Collection[str]
) -> None:
    """Make one role load its state after `rollout`.

    Args:
        directory: Where the role has saved that state, if it has.
        skipped: The --no-load-* options that apply.
    """
    in_place = history.saves_in_place(args)
    options = view(args)
    if directory is None and in_place and rollout in history.started_from(args):
        directory = options.load
    if directory is not None:
        Settings(args).resumes_from = os.path.abspath(directory), rollout
        args.load = directory
        args.ckpt_step = None
        args.start_rollout_id = None
        args.finetune = False
        Settings(args).resumes_run = True
        args.no_load_optim = options.no_save_optim or "no_load_optim" in skipped
        args.no_load_rng = options.no_save_rng or "no_load_rng" in skipped
        return
    if in_place:
        _select_initial_weights(args)
    if rollout not in history.started_from(args):  # Only the critic has trained so far.
        args.start_rollout_id = rollout + 1
        if options.finetune:  # A --ckpt-step has selected the critic's checkpoint.
            args.ckpt_step = options.ref_ckpt_step


def _select_initial_weights(args: Namespace, load: str | None = None) -> None:
    """Make one role load only weights, from `load` or else as a launch does whose last --load has no checkpoint."""
    initial = initial_load()
    options = view(args)
    args.load = load or initial or options.ref_load or options.hf_checkpoint
    if options.load != initial:  # Otherwise the script's --ckpt-step selects among the initial weights.
        args.ckpt_step = options.ref_ckpt_step
    args.finetune = True
    args.no_load_optim = True
    args.no_load_rng = True
