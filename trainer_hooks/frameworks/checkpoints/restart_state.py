"""What one launch of a run with trainer cells passes on to the launcher's restart of it. `restart/` makes the decisions."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shlex
import sys
from dataclasses import asdict, dataclass

_VARIABLE = "TRAINER_HOOKS_RESTART_STATE"
#: These options only say where a launch reports and when it ends, and a requeued job often changes them.
_REPORTING = re.compile(r"(output-dir|wandb-|stop-by)")


@dataclass(frozen=True)
class RestartState:
    """It lives in one environment variable, because a restart replaces the process. A user's launch has the defaults."""

    #: Whether the launcher itself has run this command again.
    is_restart: bool = False

    #: The time of --stop-by, whose duration counts from the user's launch.
    stop_by: float | None = None

    # `prepare_resume` sets the next fields when a launch begins.
    output_dir: str = ""
    #: A digest of the weights that the launch began with, or "" if it resumed from a checkpoint.
    initial_weights: str = ""

    # The policy sets the next fields after a failure.
    #: The restarts since the run last made progress.
    restarts: int = 0
    #: The rollout of the checkpoint from which the last of them resumed, or -1 for the initial weights.
    checkpoint: int = -1
    #: A further line for the run's last message, which names the failure that caused the first of them.
    reminder: str = ""
    was_failed_recovery: bool = False
    #: The signature of the last exception that has caused a restart, with its rollout.
    exception: str = ""
    #: Whether the loss of a node has caused one of the restarts.
    has_lost_node: bool = False

    #: Whether a launch has connected to W&B, so that the key and the project are known to be right.
    has_reached_wandb: bool = False

    @classmethod
    def current(cls) -> RestartState:
        """Return the state of this process's launch."""
        return cls(**json.loads(os.environ.get(_VARIABLE, "{}")))

    def make_current(self) -> None:
        os.environ.update(self.variables())

    def variables(self) -> dict[str, str]:
        """Return the environment that makes this the current state of another process."""
        return {_VARIABLE: json.dumps(asdict(self))}


def options_digest() -> str:
    """Return a digest of this process's command-line options, in any order. The event log has it for each launch."""
    options = f" {shlex.join(sys.argv[1:])}".split(" --")
    relevant = sorted(text for text in options if not _REPORTING.match(text))
    return hashlib.sha256(repr(relevant).encode()).hexdigest()[:12]
