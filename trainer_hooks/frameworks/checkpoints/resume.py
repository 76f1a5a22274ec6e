"""Make a launch of slime or Miles load what `runs/directory.py` has chosen."""

from __future__ import annotations

import contextlib
import logging
import os
import uuid
from argparse import Namespace
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.runtime.directories import set_aside, write_atomically
from trainer_hooks.events.log import EventLog, LogCorrupt, LogInUse
from trainer_hooks.frameworks.checkpoints import load_options
from trainer_hooks.frameworks.checkpoints.damage import damage_of_checkpoint, damage_of_position
from trainer_hooks.frameworks.checkpoints.destinations import check_destinations
from trainer_hooks.frameworks.checkpoints.directories import path_of, saved_position, track
from trainer_hooks.frameworks.checkpoints.identity import identity_in, loaded_rollout, saved_options
from trainer_hooks.frameworks.checkpoints.load_options import NO_LOAD, is_converted
from trainer_hooks.frameworks.checkpoints.open_samples import has_stock_data_source
from trainer_hooks.frameworks.checkpoints.refusals import choices
from trainer_hooks.frameworks.checkpoints.restart_checks import note_start
from trainer_hooks.frameworks.checkpoints.restart_state import RestartState, options_digest
from trainer_hooks.frameworks.checkpoints.roles import options_by_role
from trainer_hooks.frameworks.checkpoints.same_model import check_model, describe_model
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings, output_option
from trainer_hooks.runs.directory import LOG, RunDirectory
from trainer_hooks.runs.folders import is_same_directory, numbered, tracked

logger = logging.getLogger(__name__)

#: The options of each role of the run that this process resumes, by output directory and role.
_resumed: dict[tuple[Path, str], Namespace] = {}


@dataclass(frozen=True)
class Start:
    """What a launch loads.

    Attributes:
        roles: The options with which each role loads.
        rollout: The rollout after which the run in --output-dir resumes, or None if the launch begins a run.
        sources: The directory of each role's checkpoint, if that is one of the run's own.
        positions: In a resume, the directory of the dataset position.
        starts_over: Whether the launch discards training for which the run has no checkpoint.
    """

    roles: Mapping[str, Namespace]
    rollout: int | None = None
    sources: Mapping[str, str] = field(default_factory=dict)
    positions: str | None = None
    starts_over: bool = False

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


def read_run(args: Namespace) -> RunDirectory:
    """Return the run in --output-dir."""
    return RunDirectory(args.output_dir, identity_in)


def find_start(args: Namespace, run: RunDirectory) -> Start:
    """Return the checkpoint from which `run` goes on, or how it begins. Raise ConfigError if it can do neither."""
    roles = options_by_role(args)
    if run.damage or run.is_built_in:
        raise _refusal(args, run.damage or "it belongs to the built-in trainer")
    places = {role: [*map(Path, filter(None, [view(own).save])), *run.places(role)] for role, own in roles.items()}
    for role, own in roles.items() if run.launch else ():  # An identity tells a copy in --load from another run's.
        places[role] += map(Path, filter(None, [view(own).load]))
    if "critic" in roles:  # It does not tell the roles apart.
        places["critic"] = [one for one in places["critic"] if one.resolve() not in map(Path.resolve, places["actor"])]
    if (last := run.last_checkpoint(places, needs_actor=adapter().saves_idle_actor)) is None:
        return _before_first_checkpoint(args, run, roles)
    sources = {role: str(folder.parent) for role, folder in last.folders.items()}
    skipped = set() if view(args).lora_rank else load_options.added_options(args, run, last.rollout).keys()
    for role, role_args in roles.items():
        if role in sources:
            _select(role_args, sources[role], last.rollout, skipped)
        elif role == "actor" and _return_to_origin(run, role, roles):  # Only the critic has trained so far.
            role_args.start_rollout_id = last.rollout + 1
        else:
            raise _refusal(args, f"its checkpoint of rollout {last.rollout} has no state of this command's {role}")
    # The rollout manager follows the command line's --save, even if the roles have their own.
    is_in_place = any(is_same_directory(source, view(roles[role]).save) for role, source in sources.items())
    writer = run.loaded.get((run.trained[last.rollout][0], "actor"))
    candidates = [view(args).save if is_in_place else None, *sources.values(), writer and writer.get("positions")]
    paths = [path for path in candidates if path]
    positions = next((path for path in paths if saved_position(path, last.rollout).exists()), paths[0])
    return Start(roles, last.rollout, sources, positions)


def _before_first_checkpoint(args: Namespace, run: RunDirectory, roles: Mapping[str, Namespace]) -> Start:
    """Return the checkpoint that the run began with, or let it start over, as a requeued job does without cells."""
    actor, (origin, _) = roles["actor"], run.origins.get("actor", (None, None))
    is_same = all([_return_to_origin(run, role, roles) for role in roles if role in run.origins])  # noqa: C419
    if origin is not None and is_same:
        positions = view(actor if Settings(actor).resumes_from else args).load
        return Start(roles, Start(roles).first_rollout - 1, positions=positions)
    is_lost = origin is not None and loaded_rollout(actor) is None
    if is_lost or (run.stepped is not None and not is_same and _has_folders(roles)):
        began = "other weights" if origin is None else f"the checkpoint of rollout {origin}"
        problem = f"it began with {began}, has no checkpoint of its own, and would now begin with {view(actor).load}"
        raise _refusal(args, f"{problem}. To go on, repeat its --from or --load")
    return Start(roles, starts_over=run.stepped is not None)


def _return_to_origin(run: RunDirectory, role: str, roles: Mapping[str, Namespace]) -> bool:
    """Keep a role from loading a checkpoint that only it has saved. Return whether it loads what it began with."""
    args, options = roles[role], view(roles[role])
    origin, _ = run.origins.get(role, (None, None))
    saves = [str(save) for owner in (role, *roles) for save in (view(roles[owner]).save, *run.places(owner)) if save]
    given, is_in_place = Settings(args).load_options or {}, any(is_same_directory(options.load, one) for one in saves)
    if save := next((one for one in saves if origin is not None and run.is_origin(role, path_of(one, origin))), None):
        _select(args, save, origin or 0, given.keys() if options.finetune else [n for n in NO_LOAD if options[n]])
        args.start_rollout_id = given.get("start_rollout_id")
    elif is_in_place and run.stepped is not None and not is_converted(options.load):
        _select_initial_weights(args)
    elif origin is None and view(roles["actor"]).finetune:  # A critic has inherited how the command line loads.
        vars(args).update({name: view(roles["actor"])[name] for name in ("finetune", "start_rollout_id", *NO_LOAD)})
    loaded = loaded_rollout(args)
    return origin is None if loaded is None else run.is_origin(role, path_of(options.load, loaded))


def _select(args: Namespace, directory: str, rollout: int, skipped: Collection[str]) -> None:
    """Make one role load its checkpoint of `rollout` in `directory`. `skipped` has the --no-load-* options that apply."""
    Settings(args).resumes_from = os.path.abspath(directory), rollout
    Settings(args).resumes_run = True
    vars(args).update(load=directory, ckpt_step=None, start_rollout_id=None, finetune=False)
    args.no_load_optim = view(args).no_save_optim or "no_load_optim" in skipped
    args.no_load_rng = view(args).no_save_rng or "no_load_rng" in skipped


def _select_initial_weights(args: Namespace) -> None:
    """Make one role load only weights, as a launch does whose last --load has no checkpoint."""
    initial, options = load_options.initial_load(), view(args)
    args.load = initial or options.ref_load or options.hf_checkpoint
    if initial is None:  # Otherwise the script's --ckpt-step selects among the initial weights.
        args.ckpt_step = options.ref_ckpt_step
    vars(args).update(finetune=True, no_load_optim=True, no_load_rng=True, start_rollout_id=0)


def _has_folders(roles: Mapping[str, Namespace]) -> bool:
    return any(numbered(view(args).save) for args in roles.values())


def _refusal(args: Namespace, problem: str) -> ConfigError:
    return ConfigError([f"{output_option(args)} cannot be resumed: {problem}. {choices(args, view(args).save)}"])


def choose_start(args: Namespace, run: RunDirectory) -> Start:
    """Decide what a launch loads, and check that it can load that and write where its options say. No file changes.

    The launch never falls back to an earlier checkpoint by itself, because a copy may still be arriving.
    """
    start = find_start(args, run)
    last, positions = start.first_rollout - 1, start.positions or view(args).load
    if start.sources:
        if option := load_options.conflict(args, run, last, str(positions)):
            branch = f"To begin another run from a checkpoint of this one, use --run-dir NEW_DIR --from {run.path}:N"
            problem = (
                f"{output_option(args)} goes on from its checkpoint of rollout {last}, but the command adds {option}"
            )
            raise ConfigError([f"{problem}. To resume the run, leave that out. {branch}."])
        if view(args).save and has_lost_position(args, positions, start.sources.values(), last):
            problem = (
                f"the dataset position {saved_position(positions, last)} is missing, so it would repeat its prompts"
            )
            raise _refusal(args, f"{problem}. Restore that file; the folder rollout/ must move with the checkpoints")
    may_be_finished = start.is_finished or (last >= 0 and view(args).num_rollout is None)
    exports_at_once = may_be_finished and view(args).num_trainer_cells is not None
    check_destinations(start.roles, run, last, resumes=bool(start.sources), exports_at_once=exports_at_once)
    damaged: list[str] = []
    for role in () if view(args).debug_rollout_only else start.roles.values():
        if (rollout := loaded_rollout(role)) is not None:
            damaged += damage_of_checkpoint(role.load, rollout, with_optimizer=not view(role).no_load_optim)
    if reads_stock_position(args) and positions:
        damaged += damage_of_position(positions, last)
    if damaged:
        more = f" ({len(damaged)} of its files are damaged or missing)" if len(damaged) > 1 else ""
        remedy = "Restore its files, or wait until their copy has finished, and run the same command"
        problem = f"The checkpoint of rollout {last} cannot be loaded: {damaged[0]}{more}"
        raise ConfigError([f"{problem}. {remedy}. {choices(args, view(start.roles['actor']).load)}"])
    check_model(start.roles, resumes=bool(start.sources))
    return start


def reads_stock_position(args: Namespace) -> bool:
    """Return whether the run draws its prompts from one of the framework's own data sources."""
    reads_prompts = view(args).rollout_global_dataset and not view(args).load_debug_rollout_data
    return bool(reads_prompts) and has_stock_data_source(args)


def has_lost_position(args: Namespace, positions: str | None, checkpoints: Collection[str], rollout: int) -> bool:
    """Return whether the launch needs a dataset position that is missing. A run that had no dataset has saved none.

    Args:
        positions: The directory of the dataset position.
        checkpoints: The directories of the roles' checkpoints of `rollout`.
    """
    if not reads_stock_position(args) or saved_position(positions or "", rollout).exists():
        return False
    saved = (saved_options(directory, rollout) for directory in checkpoints)
    return any(getattr(options, "rollout_global_dataset", True) for options in saved)


def prepare_without_cells(args: Namespace) -> Start:
    """Check a launch that has no event log, and make its checkpoints record its model. Raises ConfigError."""
    start = choose_start(args, RunDirectory(None))
    Settings(args).model = describe_model(start.roles["actor"])
    return start


def prepare_resume(args: Namespace, announce: Callable[[Start], object] = lambda start: None) -> bool:
    """Make the framework load the last checkpoint of the run in --output-dir, and return whether there is one.

    It also draws the identity that this driver's checkpoints carry. No checkpoint changes, and no tracker file unless it is
    damaged, so a launch that is interrupted before its state has loaded leaves the run as it was.

    Args:
        announce: Called with what the launch loads.

    Raises:
        ConfigError: The run is still active, or `choose_start` or `note_start` refuses the launch.
    """
    settings, log = Settings(args), Path(args.output_dir, LOG)
    settings.checkpoint_identity = uuid.uuid4().hex[:12]
    settings.options_digest = options_digest()
    roles = options_by_role(args)
    saving_roles = [role_args for role_args in roles.values() if view(role_args).save]
    settings.save_directories = tuple(os.path.abspath(view(role_args).save) for role_args in saving_roles)
    settings.model = describe_model(roles["actor"])
    if any(view(role).no_save_optim and not view(role).lora_rank for role in saving_roles):
        logger.warning(
            "--no-save-optim: a restart from a checkpoint resets the optimizer's moments and master weights."
        )
    _warn_if_unprotected(args)
    if RestartState.current().is_restart and not log.exists():  # A new run would overwrite the checkpoints later.
        problem = f"The run in {output_option(args)} does not restart, because its event log {log} is gone"
        raise ConfigError([f"{problem}. Check that storage, and then run the same command."])
    try:
        with EventLog(log) if log.exists() else contextlib.nullcontext():
            run = read_run(args)
    except (LogInUse, LogCorrupt) as error:
        raise _refusal(args, str(error)) from None
    settings.earlier_drivers = tuple(sorted({launch for launch, _ in run.loaded}))
    announce(start := choose_start(args, run))
    note_start(args, None if start.resumes else start.roles)
    if start.starts_over:
        logger.warning(
            "%s cannot be resumed, so the run starts over. %s", output_option(args), describe_loss(args, run)
        )
        if not _has_folders(roles):  # Only this log says that the run may overwrite them.
            set_aside(log)
    if not (start.resumes or start.starts_over):
        return False
    for role_args in start.roles.values():  # The frameworks recognize a checkpoint directory by its tracker file.
        if (chosen := Settings(role_args).resumes_from) and tracked(chosen[0]) is None:
            track(*chosen)
    _resumed.update({(Path(args.output_dir).resolve(), role): own for role, own in start.roles.items()})
    if "critic" in roles:
        adapter().set_critic_directories(args, start.roles["critic"].load, start.roles["critic"].save)
    load_own_checkpoint(args, "actor")
    if start.rollout is not None:
        logger.warning("Resuming the run in %s after rollout %d, from %s.", args.output_dir, start.rollout, args.load)
        if start.sources:
            load_options.warn_of_effects(args, start.rollout)
        args.load = start.positions
    return start.resumes


def describe_loss(args: Namespace, run: RunDirectory) -> str:
    """Return that a run has no checkpoint yet, and which options prevent that."""
    has_steps = run.trained and run.stepped is not None
    lost = f"the training of rollouts {min(run.trained)} to {run.stepped} is lost" if has_steps else "no step was taken"
    if view(args).save and view(args).save_interval:
        return f"It has no checkpoint yet, and {lost}. Set --recovery-save-interval N to save earlier."
    return f"There is no checkpoint, and {lost}. Set --save DIRECTORY and --save-interval N to resume automatically."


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
