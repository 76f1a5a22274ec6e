"""Make a rollout server hang, stop or compute NaN, by signals to its ranks.

`site/sitecustomize.py` installs the handlers, so that directory must be on the server's PYTHONPATH. Every process of a
trial imports this module, which must therefore stay light.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys
import threading
from collections.abc import Callable
from typing import Any

#: The faults. In "rank-hangs", only the last rank hangs, and it keeps the GIL.
SIGNALS = {fault: signal.SIGRTMIN + 1 + i for i, fault in enumerate(("hangs", "rank-hangs", "nan", "stopped"))}


def inflict(server: Any, fault: str) -> None:
    """Inject `fault` into a server, given the `psutil.Process` of its ranks' parent.

    "stopped" takes effect at once, and the other faults in the engine's next step.
    """
    ranks = sorted(server.children(), key=lambda rank: (rank.create_time(), rank.pid))
    for rank in ranks[-1:] if fault == "rank-hangs" else ranks:
        rank.send_signal(SIGNALS[fault])
    if fault == "stopped":
        server.suspend()


def obey_signals() -> None:
    """Install the signal handlers through which `inflict` injects faults into this process."""
    signal.signal(SIGNALS["hangs"], lambda *_: _before_steps(lambda engine: threading.Event().wait()))
    signal.signal(SIGNALS["rank-hangs"], lambda *_: _before_steps(_keep_the_gil))
    signal.signal(SIGNALS["nan"], lambda *_: _before_steps(_spoil_a_weight))
    signal.signal(SIGNALS["stopped"], lambda *_: os.kill(os.getpid(), signal.SIGSTOP))


def _before_steps(fault: Callable[[Any], object]) -> None:
    engine_class = sys.modules["megatron_rollout.engine.engine"].Engine
    step = engine_class.step

    def broken_step(engine: object) -> object:
        fault(engine)
        return step(engine)

    engine_class.step = broken_step


def _keep_the_gil(_: object) -> None:
    while True:
        ctypes.PyDLL(None).sleep(900)


def _spoil_a_weight(engine: Any) -> None:
    engine.model.decoder.final_layernorm.weight.data[0] = float("nan")
