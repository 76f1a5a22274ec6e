"""The progress that a step loop reports to heartbeats and the watchdog. This module does not import torch."""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

#: Seconds between two iterations of an idle step loop. This must be well below the collective timeout.
HEARTBEAT_S = 20.0


class Activity(Enum):
    """What a rank's step loop is doing, as its progress reports say.

    A command, such as a weight update, may take as long as its caller allows.
    """

    IDLE = "waiting for work"
    STEP = "in a step"
    COMPILING = "compiling a kernel"
    COMMAND = "running a command"


class Progress(NamedTuple):
    """The iterations that a step loop has completed, and its activity in the current one."""

    turns: int
    activity: Activity
