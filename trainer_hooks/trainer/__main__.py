"""The entry point of the built-in trainer, `python -m trainer_hooks.trainer`.

It exits with 0 when the run finishes, 1 when it fails, 2 for invalid options or inputs, and 130 when stopped.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import suppress

from megatron_rollout import __version__
from megatron_rollout.runtime.driver_exit import exit_now
from trainer_hooks.failures import reject
from trainer_hooks.stop import STOPPED
from trainer_hooks.stop.deadline import deadline
from trainer_hooks.stop.listener import listener
from trainer_hooks.trainer.waiting import waiting_for

os.environ.setdefault("RAY_ENABLE_AUTO_CONNECT", "0")  # Otherwise a late cell restart starts a second Ray node.


def main(argv: Sequence[str] | None = None, *, keeps_ray: bool = False) -> int:
    """Run the trainer and return its exit status. With `keeps_ray`, the caller must end the connection to Ray."""
    if list(sys.argv[1:] if argv is None else argv) == ["--version"]:
        print(f"megatron-rollout {__version__}")
        return 0
    with listener.handling_signals():
        try:
            return _run(argv, keeps_ray)
        except KeyboardInterrupt:
            with suppress(OSError):  # Ctrl-C also ends the reader of a pipe.
                print("interrupted; everything was ended", file=sys.stderr)
            return STOPPED


def _run(argv: Sequence[str] | None, keeps_ray: bool) -> int:
    with waiting_for(lambda: "this process to import its libraries and to read the model, prompts and reward"):
        from trainer_hooks.trainer.options import parse_args
        from trainer_hooks.trainer.setup import prepare

        try:
            job = prepare(parse_args(argv))
        except (OSError, ValueError) as error:
            return reject(error)
        from trainer_hooks.trainer.loop import run
    deadline.set(job.args.stop_by)
    with listener.accepting_requests(job.args.output_dir):
        return run(job, keeps_ray)


if __name__ == "__main__":
    exit_now(main(keeps_ray=True))  # Everything else is closed, and leftover threads must not delay the exit.
