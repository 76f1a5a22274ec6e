"""Entry point of `megatron-rollout-server`."""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Sequence

from megatron_rollout.serve.args import parse, parser
from megatron_rollout.serve.exits import FAILED, CellEnded
from megatron_rollout.serve.rank_process import RankProcess, kill_ranks
from megatron_rollout.serve.standby import inherited_ranks
from megatron_rollout.serve.supervisor import WATCH_S, run_cell


def _end_with(parent: int) -> None:
    """Exit when the parent process does. PR_SET_PDEATHSIG would fire too early, when the spawning thread ends."""
    while os.getppid() == parent != 1:  # A parent of 1 means that the real parent has already exited.
        time.sleep(WATCH_S)
    os._exit(0)  # The ranks exit with this process, even during startup.


def main(argv: Sequence[str] | None = None) -> int:
    """Serve until SIGINT or SIGTERM, then exit with 0. On failure, print the cause and return a status of `exits`."""
    parent = os.getppid()
    logging.basicConfig(level="WARNING", format="%(levelname)s %(message)s")
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: sys.exit(0))
    argv = sys.argv[1:] if argv is None else argv
    started: list[RankProcess] = []
    try:
        early_args, _ = parser().parse_known_args(argv)
        if early_args.end_with_parent:
            threading.Thread(target=_end_with, args=(parent,), name="parent", daemon=True).start()
        # Checking the model needs torch, which the first rank imports anyway. A gated server starts no rank early.
        if not (started := inherited_ranks()) and not early_args.gated_launch_port and "torch" not in sys.modules:
            started = [RankProcess.start(reads_stdin=early_args.faults_from_stdin)]
        run_cell(started[0].call(parse, argv) if started else parse(argv), started)
    except CellEnded as ending:
        print(f"{ending.stacks}error: {ending}", file=sys.stderr)
        return ending.status
    except (ValueError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return FAILED
    finally:
        kill_ranks(started)
    return 0
