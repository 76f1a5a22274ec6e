"""Processes that look like those of a run, for tests that must not notice the runs of other tests on this node."""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

from trainer_hooks.runs import live_runs

ROOT = Path(__file__).parents[3]


def see_only_runs_in(directory, monkeypatch):
    runs_of = live_runs._runs_of
    monkeypatch.setattr(
        live_runs, "_runs_of", lambda pid: (run for run in runs_of(pid) if Path(run[0]).is_relative_to(directory))
    )


@contextlib.contextmanager
def sleeper(run, code="", *, is_driver=False, variables=()):
    """Yield a process that waits after `code`. Without any, it has only the standard library, like `install.py`."""
    mark = f"mark_driver({str(run)!r})" if is_driver else ""
    program = f"""import sys; sys.path[:0] = {[str(ROOT), str(ROOT / "plugins")]}
from trainer_hooks.runs.live_runs import mark_driver
{mark}
{code}
print(flush=True); sys.stdin.read()"""
    command = [sys.executable, "-c" if code else "-Sc", program]
    with subprocess.Popen(
        command, env=os.environ | dict(variables), stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout.readline() == b"\n"
        yield process
