"""Entry point of `megatron-rollout-server`."""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Sequence

from megatron_rollout.config import ConfigError
from megatron_rollout.serve.args import parse
from megatron_rollout.serve.supervisor import WATCH_S, CellEnded, run_cell


def _end_with(parent: int) -> None:
    """Watched, not left to the kernel's death signal: that one comes when the thread ends that started this process."""
    while os.getppid() == parent != 1:  # 1 from the beginning: it died while this process loaded its modules
        time.sleep(WATCH_S)
    os._exit(0)  # the ranks end with this process, also while they start


def main(argv: Sequence[str] | None = None) -> int:
    """Ends with 0 at SIGINT or SIGTERM, returns 1 with one line on stderr if the cell did not start or has ended."""
    parent = os.getppid()
    logging.basicConfig(level="WARNING", format="%(levelname)s %(message)s")
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: sys.exit(0))
    try:
        args = parse(sys.argv[1:] if argv is None else argv)
        if args.end_with_parent:
            threading.Thread(target=_end_with, args=(parent,), name="parent", daemon=True).start()
        run_cell(args)
    except (CellEnded, ConfigError, ValueError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
    return 1
