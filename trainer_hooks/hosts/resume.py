"""Continue a slime or Miles run from the framework's last checkpoint, in the same event log."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from megatron_rollout.config import ConfigError
from trainer_hooks.cells.quorum import Position
from trainer_hooks.log import Event, EventLog, LogCorrupt, LogInUse

logger = logging.getLogger(__name__)

#: Megatron writes this file after a checkpoint is complete. The frameworks store the rollout ID in it.
_TRACKER = "latest_checkpointed_iteration.txt"


class History:
    """What the earlier drivers of a run achieved, according to its event log.

    Attributes:
        first: The run's first event, or None for a new run.
        steps: The last committed step index, by role and rollout. Steps that were rolled back are left out.
        accepted: The rollouts whose samples were accepted for training.
        version: The highest weight version that was sent to an engine.
    """

    def __init__(self, events: Iterable[Event]) -> None:
        self.first: Event | None = None
        self.steps: dict[str, dict[int, int]] = defaultdict(dict)
        self.accepted: set[int] = set()
        self.version = 0
        for event in events:
            self.first = self.first or event
            self.version = max(self.version, event.get("version", 0))
            if event.kind == "accepted":
                self.accepted.add(event["rollout_id"])
            elif event.kind == "committed":
                self.steps[event["role"]][event["rollout_id"]] = event["step_index"]
            elif event.kind == "restored":
                self.accepted -= set(event["lost_rollouts"])
                for role, steps in self.steps.items():
                    self.steps[role] = {rollout: step for rollout, step in steps.items() if rollout in self.accepted}

    @property
    def trained(self) -> set[int]:
        """The rollouts with at least one committed step."""
        return {rollout for steps in self.steps.values() for rollout in steps}

    def last_step(self, role: str, before_rollout: int) -> Position | None:
        """Return the role's last committed step before a rollout, if any."""
        return max((step for step in self.steps[role].items() if step[0] < before_rollout), default=None)

    def saved(self, directory: str | None) -> int | None:
        """Return the rollout of the latest checkpoint in `directory`, unless another run wrote it."""
        rollout = _latest(directory)
        if self.first is None or rollout not in self.trained:
            return None
        return rollout if Path(str(directory), _TRACKER).stat().st_mtime >= self.first.time else None

    def resume_point(self, args: Any) -> int | None:
        """Return the rollout of the checkpoint to resume from: the run's own, or else the one that it started from."""
        if (saved := self.saved(getattr(args, "save", None))) is not None:
            return saved
        loaded = None if getattr(args, "finetune", False) else _latest(getattr(args, "load", None))
        return loaded if loaded is not None and (not self.accepted or {loaded, loaded + 1} & self.accepted) else None

    def explain_loss(self, args: Any) -> str:
        """Say what is lost without a checkpoint, and which options prevent that."""
        trained = self.trained
        lost = f"the training of rollouts {min(trained)} to {max(trained)} is lost" if trained else "no step was taken"
        if getattr(args, "save", None) and getattr(args, "save_interval", None):
            remedy = f"Lower --save-interval (now {args.save_interval}) to save earlier"
            return f"--save {args.save} has no checkpoint of this run yet, and {lost}. {remedy}."
        return (
            f"There is no checkpoint, and {lost}. Set --save DIRECTORY and --save-interval N to resume automatically."
        )


def prepare_resume(args: Any) -> None:
    """If `args.output_dir` holds an earlier run, make the framework load that run's last checkpoint.

    Raises:
        ConfigError: That run is still active, its log is damaged, or it has trained but has no checkpoint.
    """
    path = Path(args.output_dir) / "events.jsonl"
    if not path.exists():
        return
    prefix, remedy = f"--output-dir {args.output_dir} cannot be resumed", "To start over, name a new directory."
    try:
        with EventLog(path) as log:
            history = History(log.recovered)
    except (LogInUse, LogCorrupt) as error:
        raise ConfigError([f"{prefix}: {error}. {remedy}"]) from None
    if history.first is not None and history.first.get("generates", True):
        raise ConfigError([f"{prefix}: it belongs to the built-in trainer. {remedy}"])
    if (rollout := history.resume_point(args)) is not None:
        load_own_checkpoint(args, history)
        logger.warning("Resuming the run in %s after rollout %d, from %s.", args.output_dir, rollout, args.load)
    elif history.trained:
        raise ConfigError([f"{prefix}. {history.explain_loss(args)} {remedy}"])


def load_own_checkpoint(args: Any, history: History) -> None:
    """If the run has saved a checkpoint, load it in full instead of what the run was initialized from."""
    if history.saved(getattr(args, "save", None)) is None:
        return
    args.load, args.ckpt_step, args.start_rollout_id, args.finetune = args.save, None, None, False
    args.no_load_optim, args.no_load_rng = args.no_save_optim, args.no_save_rng


def _latest(directory: str | None) -> int | None:
    try:
        return int(Path(directory, _TRACKER).read_text()) if directory else None
    except (OSError, ValueError):  # A converted checkpoint says "release".
        return None
