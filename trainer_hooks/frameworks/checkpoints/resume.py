"""Continue a slime or Miles run from the framework's last checkpoint, in the same event log."""

from __future__ import annotations

import contextlib
import copy
import functools
import itertools
import logging
import os
import uuid
from argparse import Namespace
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any

from megatron_rollout.config import ConfigError
from megatron_rollout.directories import set_aside, write_atomically
from trainer_hooks.cells.quorum import Position
from trainer_hooks.frameworks.checkpoints.directories import (
    finish_times,
    is_complete,
    is_same_directory,
    is_torn,
    track,
    tracked,
    tracker_of,
)
from trainer_hooks.frameworks.checkpoints.identity import SHARED_DIRECTORY, identity_of, loaded_rollout
from trainer_hooks.frameworks.checkpoints.load_options import NAMES, Unfitting, choices, left_out, wanted_rollout
from trainer_hooks.frameworks.checkpoints.pruning import is_retained
from trainer_hooks.frameworks.settings import Settings, option
from trainer_hooks.frameworks.settings import roles as role_names
from trainer_hooks.ledger import Ledger
from trainer_hooks.log import Event, EventLog, LogCorrupt, LogInUse, iter_events

logger = logging.getLogger(__name__)

_SHARED_SAVE = (
    "The critic overwrites the actor's checkpoints, because both save to the same directory. Give the critic its own "
    "`save` in --megatron-config-path, or --critic-save in Miles."
)
#: The options of each role of the run that this process resumes, by output directory and role.
_resumed: dict[tuple[Path, str], Namespace] = {}


class History:
    """What the earlier drivers of a run achieved, according to its event log.

    Attributes:
        first: The run's first event, or None for a new run.
        steps: The last committed step index, by role and rollout. Steps that were rolled back are left out.
        accepted: The rollouts whose samples were accepted for training.
        version: The highest weight version that was sent to an engine.
        has_checkpoint: Whether a checkpoint was ever complete.
        drivers: The identity of each driver. Up to 24cfd57, it is "".
        temporary: The rollouts whose checkpoints --save-retain-interval does not keep.
        ledger: What has happened on each place.
        excluded_gpus: The GPUs that the run must not use, as (Ray's node ID, GPU index).
    """

    def __init__(
        self, events: Iterable[Event], excluded_gpus: Iterable[tuple[str, int]] = (), ledger: Ledger | None = None
    ) -> None:
        self.first: Event | None = None
        self.steps: dict[str, dict[int, int]] = defaultdict(dict)
        self.accepted: set[int] = set()
        self.version = 0
        self.has_checkpoint = False
        self.ledger = ledger or Ledger()
        self.excluded_gpus = self.ledger.proved
        self.excluded_gpus.update(excluded_gpus)
        self._uncommitted: Counter[int] = Counter()  # Samples of the last rollout, once for each role.
        self.drivers: set[str] = set()
        self.temporary: set[int] = set()
        #: The identity of the driver that has trained each rollout.
        self._trained_by: dict[int, str] = {}
        #: The load options that were given, by driver and role. Releases up to 373a6b7 have not logged them.
        self._load_options: dict[tuple[str, str], Mapping[str, Any] | None] = {}
        retains: dict[str, list[int] | None] = {}
        #: The rollout and the identity of the checkpoint that each role began with.
        self._origins: dict[str, tuple[int | None, str | None]] = {}
        self._identity_of = functools.cache(identity_of)
        driver = ""
        for event in events:
            self.ledger.see(event)
            self.first = self.first or event
            self.version = max(self.version, event.get("version", 0))
            if event.kind == "run_started":
                driver = ""
            elif event.kind == "loaded":
                driver = event["saves_as"]
                self.drivers.add(driver)
                self._load_options[driver, event["role"]] = event.get("load_options")
                retains[event["role"]] = event.get("retains")
                if not self.accepted:
                    self._origins[event["role"]] = event["rollout_id"], event["identity"]
            elif event.kind == "accepted":
                self.accepted.add(event["rollout_id"])
                self.drivers.add(driver)
                self._trained_by[event["rollout_id"]] = driver
                self.temporary.discard(event["rollout_id"])
                if retains and all(rule and not is_retained(event["rollout_id"], *rule) for rule in retains.values()):
                    self.temporary.add(event["rollout_id"])
                self._uncommitted = Counter({event["rollout_id"]: len(event["samples"]) * len(event["roles"])})
            elif event.kind == "committed":
                self.steps[event["role"]][event["rollout_id"]] = event["step_index"]
                self._uncommitted[event["rollout_id"]] -= len(event["samples"]) + len(event.get("skipped", ()))
            elif event.kind == "checkpoint":
                self.has_checkpoint = True
                for step in filter(None, event["steps"].values()):  # A role may train fewer samples than were accepted.
                    del self._uncommitted[step[0]]
            elif event.kind == "restored":
                self.accepted -= set(event["lost_rollouts"])
                for role, steps in self.steps.items():
                    self.steps[role] = {rollout: step for rollout, step in steps.items() if rollout in self.accepted}

    @property
    def trained(self) -> set[int]:
        """The rollouts with at least one committed step."""
        return {rollout for steps in self.steps.values() for rollout in steps}

    @property
    def _covered(self) -> set[int]:
        """The rollouts whose steps are all in the log. On a full disk, it may have ended before a checkpoint."""
        return {rollout for rollout in self.trained if self._uncommitted[rollout] <= 0}

    def last_step(self, role: str, before_rollout: int) -> Position | None:
        """Return the role's last committed step before a rollout, if any."""
        return max((step for step in self.steps[role].items() if step[0] < before_rollout), default=None)

    def saved(self, directory: str | None) -> set[int]:
        """Return the rollouts of the complete checkpoints that this run has written to `directory`."""
        if self.first is None or directory is None:
            return set()
        times = finish_times(directory)
        latest = tracked(directory)
        if latest is None:  # A save may have stopped while it rewrote the tracker.
            rollouts = {rollout for rollout in times if is_complete(directory, rollout)}
        else:
            times[latest] = tracker_of(directory).stat().st_mtime
            rollouts = {rollout for rollout in times if rollout <= latest}
        own = {rollout for rollout in rollouts & self._covered if self._wrote(directory, rollout, times[rollout])}
        if latest is not None and latest not in own:  # Whoever has saved since may have changed the dataset positions.
            return set()
        return {rollout for rollout in own if not is_torn(directory, rollout)}

    def _wrote(self, directory: str, rollout: int, finished: float) -> bool:
        """Return whether a checkpoint comes from the driver that has trained its rollout. `finished` is its file time."""
        identity = self._identity_of(directory, rollout)
        if identity is not None and identity != self._trained_by.get(rollout, ""):
            return False
        if identity:
            return True
        return self.first is not None and finished >= self.first.time  # Without an identity, only the time can tell.

    def started_from(self, args: Namespace) -> set[int]:
        """Return the rollouts of the training checkpoints in --load that this run continues."""
        loaded = loaded_rollout(args)
        if loaded is None:
            return set()
        if not self.accepted:
            return {loaded}
        origin = min(self.accepted) - 1
        # A run that saves in place has since moved the tracker.
        in_place = is_same_directory(args.load, option(args, "save")) and self.saved(args.load)
        is_there = origin in (finish_times(args.load) if in_place else [loaded])
        return {origin} if is_there and self._began_with(args.load, origin) else set()

    def _began_with(self, directory: str, rollout: int) -> bool:
        """Return whether a role began with this checkpoint, as far as the log and the checkpoint can tell."""
        identity = self._identity_of(directory, rollout)
        if identity is None or not self._origins:
            return True
        return any(origin in ((rollout, identity), (rollout, None)) for origin in self._origins.values())

    def _foreign_latest(self, directory: str | None) -> int | None:
        """Return the rollout of the latest checkpoint in `directory`, if its identity shows that another run wrote it."""
        latest = tracked(directory)
        if directory is None or latest is None or self._identity_of(directory, latest) in (None, *self.drivers):
            return None
        return latest

    def resume_point(self, args: Namespace) -> int | None:
        """Return the latest rollout after which every role can be restored, or None if there is none."""
        return max(self.resume_points(args), default=None)

    def resume_points(self, args: Namespace) -> set[int]:
        """Return the rollouts after which every role can be restored.

        The roles save one after the other, so a failure can leave one of them ahead. An actor needs no checkpoint while
        only the critic trains.
        """
        roles = _roles(args)
        saved = {role: self.saved(option(own, "save")) for role, own in roles.items()}
        if _overwrite_each_other(roles) and saved["actor"]:
            return set()
        found = {role: saved[role] | self.started_from(own) for role, own in roles.items()}
        loaded = loaded_rollout(roles["actor"])
        has_initial_actor = loaded is None or saved["actor"] or self._began_with(roles["actor"].load, loaded)
        if "critic" in found and has_initial_actor:
            found["actor"] |= {rollout for rollout in found["critic"] if rollout < args.num_critic_only_steps}
        return set.intersection(*found.values())

    def load_options_behind(self, role: str, rollout: int) -> Mapping[str, Any] | None:
        """Return the load options of the launch that has trained a rollout, or else the run's first. None is unknown."""
        trained = rollout if rollout in self.accepted else min(self.accepted, default=None)
        return None if trained is None else self._load_options.get((self._trained_by[trained], role))

    def _has_saved_to(self, directory: str | None) -> bool:
        """Return whether a checkpoint was finished there since the run began, even if the log lacks its steps."""
        if self.first is None or directory is None:
            return False
        return any(time >= self.first.time for time in finish_times(directory).values())

    def _expects_checkpoint(self, args: Namespace) -> bool:
        """Return whether a checkpoint was complete, or one was due and the directory that the run created is gone."""
        directory = option(args, "save")
        interval = option(args, "save_interval")
        if self.has_checkpoint or not (directory and interval):
            return self.has_checkpoint
        return any((rollout + 1) % interval == 0 for rollout in self.trained) and not Path(directory).is_dir()

    def explain_loss(self, args: Namespace) -> str:
        """Say what is lost without a checkpoint, and which options prevent that."""
        trained = self.trained
        lost = f"the training of rollouts {min(trained)} to {max(trained)} is lost" if trained else "no step was taken"
        roles = _roles(args)
        if _overwrite_each_other(roles):
            return f"There is no usable checkpoint, and {lost}. {_SHARED_SAVE}"
        for own in roles.values():
            if (foreign := self._foreign_latest(option(own, "save"))) is not None:
                return self._explain_foreign(own.save, foreign)
        if "critic" in roles and any(self.saved(own.save) for own in roles.values()):
            directories = " and ".join(str(own.save) for own in roles.values())
            return f"The actor and the critic have no checkpoint of the same rollout in {directories}, and {lost}."
        if self._expects_checkpoint(args) and all(tracked(option(own, "save")) is None for own in roles.values()):
            return f"The run should have a checkpoint, but --save {args.save} shows none. Check that storage and try again."
        latest = tracked(option(args, "save"))
        if latest is not None and latest > max(self._covered, default=-1) and self._has_saved_to(args.save):
            return (
                f"--save {args.save} has no checkpoint of this run that its event log covers, because the log ends "
                f"before rollout {latest}."
            )
        if option(args, "save") and option(args, "save_interval"):
            remedy = f"Lower --save-interval (now {args.save_interval}) to save earlier"
            return f"--save {args.save} has no checkpoint of this run yet, and {lost}. {remedy}."
        return (
            f"There is no checkpoint, and {lost}. Set --save DIRECTORY and --save-interval N to resume automatically."
        )

    def _explain_foreign(self, directory: str, latest: int) -> str:
        """Say that another run has saved the `latest` checkpoint in `directory`, and what is left of this run."""
        times = finish_times(directory)
        complete = (rollout for rollout in times.keys() & self._covered if is_complete(directory, rollout))
        left = [rollout for rollout in complete if self._wrote(directory, rollout, times[rollout])]
        own = f"This run's last one there is of rollout {max(left)}" if left else "None of this run's is left there"
        return (
            f"The latest checkpoint in --save {directory}, of rollout {latest}, belongs to another run, with cells or "
            f"without. {own}."
        )


def ledger_of_earlier_logs(path: Path) -> Ledger:
    """Return the ledger that a run had when it last started over and set its event log aside."""
    ledger = Ledger()
    for number in itertools.count(1):
        earlier = path.with_name(f"{path.name}.{number}")
        if not earlier.exists():
            break
        with contextlib.suppress(OSError, ValueError):  # A damaged log of the past must not stop this run.
            for event in iter_events(earlier):
                ledger.see(event)
    return ledger


def prepare_resume(args: Namespace) -> bool:
    """If `args.output_dir` holds an earlier run, make the framework load that run's last checkpoint.

    It also draws the identity that this driver's checkpoints carry.

    Returns:
        Whether the run resumes from a checkpoint.

    Raises:
        ConfigError: That run is still active, its log is damaged, or --save has only checkpoints that it cannot use. Or
            a load option is new, and does not fit that run.
    """
    path = Path(args.output_dir) / "events.jsonl"
    Settings(args).checkpoint_identity = uuid.uuid4().hex[:12]
    roles = _roles(args)
    for warning in {_weakness(own) for own in roles.values() if option(own, "save")} - {""}:
        logger.warning(warning)
    _warn_if_unprotected(args)
    if not path.exists():
        if _overwrite_each_other(roles):
            logger.warning("This run will not be able to resume. %s", _SHARED_SAVE)
        _warn_about_other_runs(roles, History(()))
        return False
    prefix = f"--output-dir {args.output_dir} cannot be resumed"
    remedy = choices(option(args, "save"))
    try:
        with EventLog(path) as log:
            history = History(log.recovered)
    except (LogInUse, LogCorrupt) as error:
        raise ConfigError([f"{prefix}: {error}. {remedy}"]) from None
    if history.first is not None and history.first.get("generates", True):
        raise ConfigError([f"{prefix}: it belongs to the built-in trainer. {remedy}"])
    if not (points := history.resume_points(args)):
        directories = [option(own, "save") for own in roles.values()]
        if history.trained or any(map(history._has_saved_to, directories)):
            if history._expects_checkpoint(args) or any(map(_holds_checkpoints, directories)):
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
    for role, own in roles.items():
        _select_checkpoint(own, history, rollout, left_out(args, role, history, rollout))
        _resumed[path.parent.resolve(), role] = own
    if "critic" in roles and hasattr(args, "critic_load"):
        args.critic_load = roles["critic"].load  # Miles' ranks read this instead of the role's --load.
    # The rollout manager saves and loads the dataset position by the command line's options, not by a role's.
    is_own = any(rollout in history.saved(own.save) for own in roles.values())
    position = args.save if is_own and args.save else args.load
    load_own_checkpoint(args, "actor")
    logger.warning("Resuming the run in %s after rollout %d, from %s.", args.output_dir, rollout, args.load)
    interval = option(args, "ref_update_interval")
    if interval and rollout + 1 >= interval and not option(args, "lora_rank"):  # An adapter's checkpoint has it.
        logger.warning(
            "The reference model is that of --ref-load again until after rollout %d, because checkpoints do not hold the "
            "one that --ref-update-interval has moved.",
            ((rollout + 1) // interval + 1) * interval - 1,
        )
    args.load = position
    return True


def _warn_about_other_runs(roles: dict[str, Namespace], history: History) -> None:
    """Warn if a role is about to save in a directory that has only the checkpoints of other runs."""
    for own in roles.values():
        directory = option(own, "save")
        if not _holds_checkpoints(directory) or history.saved(directory):
            continue
        warning = f"--save {directory} has the checkpoints of another run. {SHARED_DIRECTORY}"
        if is_same_directory(option(own, "load"), directory) and loaded_rollout(own) is not None:
            warning += " This run also continues from them, because --load names that directory too."
        logger.warning(warning)


def _warn_if_unprotected(args: Namespace) -> None:
    saves = option(args, "save") and (option(args, "save_interval") or option(args, "save_trigger_sentinel"))
    if option(args, "num_trainer_cells") == 1 and not saves:
        logger.warning(
            "This run has one trainer cell and saves no checkpoints, so the failure of any trainer GPU loses all its "
            "training. Add --save DIRECTORY and --save-interval N, or use two cells."
        )


def _weakness(args: Namespace) -> str:
    """Say what a restart from a role's checkpoints would lose, or return ""."""
    if option(args, "lora_rank"):  # Cells save its whole state themselves.
        return ""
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


def _select_checkpoint(args: Namespace, history: History, rollout: int, skipped: Collection[str]) -> None:
    """Make one role load its state after `rollout`. `skipped` has the --no-load-* options that apply.

    If the role has saved since, its tracker file is moved back. --ckpt-step would also apply to the reference model, and
    would leave the tracker on a checkpoint that the resumed run overwrites.
    """
    saved = history.saved(option(args, "save"))
    in_place = bool(saved) and is_same_directory(args.load, args.save)
    if rollout in saved or (in_place and rollout in history.started_from(args)):
        track(args.save, rollout)
        args.load = args.save
        args.ckpt_step = None
        args.start_rollout_id = None
        args.finetune = False
        Settings(args).resumes_run = True
        args.no_load_optim = args.no_save_optim or "no_load_optim" in skipped
        args.no_load_rng = args.no_save_rng or "no_load_rng" in skipped
        return
    if saved:
        set_aside(tracker_of(args.save))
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


def miles_critic_options(args: Namespace) -> Namespace:
    """Return a copy of Miles' options in which --load and --save are the critic's."""
    return Namespace(**vars(args) | {"load": args.critic_load, "save": args.critic_save})


def _roles(args: Namespace) -> dict[str, Namespace]:
    """Return a copy of the options for each role. A role can have its own --load and --save."""
    names = role_names(args)
    if "critic" in names and hasattr(args, "critic_save"):
        return {"actor": copy.copy(args), "critic": miles_critic_options(args)}
    if not option(args, "megatron_config_path"):
        return {role: copy.copy(args) for role in names}
    from slime.utils.arguments import parse_megatron_role_args

    return {role: parse_megatron_role_args(args, args.megatron_config_path, role=role) for role in names}


def _holds_checkpoints(directory: str | None) -> bool:
    return directory is not None and (tracked(directory) is not None or bool(finish_times(directory)))


def _overwrite_each_other(roles: dict[str, Namespace]) -> bool:
    return "critic" in roles and is_same_directory(roles["actor"].save, roles["critic"].save)
