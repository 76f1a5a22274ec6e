"""--dry-run with a Python launch script: let the script compose its job without any effect, and print that job's plan.

Skipping only the script's commands would do harm of its own: Miles marks a conversion as done once its command has returned.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import runpy
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from typing import Any, NoReturn

from megatron_rollout.config.flags import ConfigError, raise_if
from megatron_rollout.patches import Original, patched, wrapper_of
from trainer_hooks.frameworks.launcher.command_line import split_at_script
from trainer_hooks.frameworks.launcher.usage import SUBMIT
from trainer_hooks.frameworks.options.path_options import READ, listed_name
from trainer_hooks.frameworks.rollouts.run_settings import by_name
from trainer_hooks.runs.live_runs import describe, live_runs

#: A script that has skipped this many commands and pauses waits for something that a preview never does.
_MOST_SKIPS = 1000


class _ScriptEnded(BaseException):
    """Ends the script, past its handlers for errors. Its argument says why, unless the script has submitted its job."""


class _Sandbox:
    """Keeps the job that a script submits, and the scratch files that it has written in place of the real ones."""

    def __init__(self, scratch: str) -> None:
        self.job = ""
        self.files: dict[str, str] = {}
        self._scratch = scratch
        self._skips = itertools.count(1)

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Within the block, skip commands, signals and changes to files, and end the script at any connection."""
        with contextlib.ExitStack() as stack:
            reason = "A preview of a launch script has no effect."
            for name in ("kill", "killpg", "system", "chmod", "link", "symlink", "truncate", "utime"):
                stack.enter_context(patched(os, name, _skip, reason=reason))
            for name in ("mkdir", "remove", "rename", "replace", "rmdir", "unlink"):
                stack.enter_context(patched(os, name, _skip, reason=reason))
            stack.enter_context(patched("time", "sleep", lambda _: self._count_skip(), reason=reason))
            for name in ("connect", "connect_ex"):
                stack.enter_context(patched("socket.socket", name, _end_at_connection, reason=reason))
            stack.enter_context(patched("ray", "init", _end_at_connection, reason=reason))
            for module in ("builtins", "io"):
                wrapper_of(module, "open", until=stack)(self._open)
            wrapper_of("os", "open", until=stack)(self._open_descriptor)
            wrapper_of("subprocess.Popen", "__init__", until=stack)(self._start_process)
            yield

    def _start_process(self, original: Original, process: object, args: Any, *given: object, **named: object) -> None:
        """Keep the command that submits the job, and replace any other with one that succeeds."""
        command = str(args if isinstance(args, str | os.PathLike) else args[-1])
        if SUBMIT in command and "-m trainer_hooks." in command:
            self.job = command
            raise _ScriptEnded
        self._count_skip()
        # The frameworks read counts and statuses from their commands' output.
        stand_in = ["/bin/echo", "0"] if named.get("stdout") == subprocess.PIPE else ["/bin/true"]
        original(process, stand_in, *given, **named | {"shell": False, "executable": None, "cwd": None})

    def _open(self, original: Original, file: Any, mode: str = "r", *given: object, **named: object) -> object:
        """Write to a scratch file."""
        if not (isinstance(file, int) or named.get("opener")):  # An opener calls `os.open`.
            file = self._placed(file, writes=bool(set(mode) & set("wax+")))
        return original(file, mode, *given, **named)

    def _open_descriptor(self, original: Original, path: Any, flags: int, *given: object, **named: object) -> object:
        """Write to a scratch file."""
        writes = bool(flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT))
        return original(self._placed(path, writes=writes), flags, *given, **named)

    def _placed(self, path: Any, *, writes: bool) -> Any:
        name = os.path.abspath(os.fsdecode(path))
        if writes and not name.startswith("/dev/"):
            self.files.setdefault(name, f"{self._scratch}/{len(self.files)}-{os.path.basename(name)}")
        return self.files.get(name, path)

    def _count_skip(self) -> None:
        if next(self._skips) > _MOST_SKIPS:
            raise _ScriptEnded("it keeps waiting for the effect of a command")


def _skip(*_: object, **__: object) -> int:
    return 0


def _end_at_connection(*_: object, **__: object) -> NoReturn:
    raise _ScriptEnded("it connects to a server or to Ray")


def asks_for_preview(words: Sequence[str]) -> bool:
    """Return whether a command has --dry-run or --help, also within a value such as that of Miles' --extra-args."""
    return not {"--dry-run", "--help"}.isdisjoint(re.split(r"[\s=]", " ".join(words)))


def refuse_beside_live_runs() -> None:
    """Raise ConfigError if this node has a process of a live run. A launch script may run there only as a preview."""
    raise_if(
        f"a launch script may kill Ray and the servers, and {describe(*run)}. Or use another node, or add --dry-run"
        for run in live_runs().items()
    )


def preview(script: str) -> int:
    """Run a launch script in the sandbox, and its job on this node. Return the exit status, or raise ConfigError."""
    with tempfile.TemporaryDirectory() as scratch:
        sandbox, reason = _Sandbox(scratch), "it has ended"
        try:
            with sandbox.entered():
                runpy.run_path(script, run_name="__main__")
        except SystemExit as end:
            if end.code or "--help" in sys.argv:  # The script has answered its own options.
                raise
        except _ScriptEnded as end:
            reason = str(end)
        except Exception as error:
            reason = f"it has raised {type(error).__name__}: {error}".rstrip(".")
        if not sandbox.job:
            problem = f"{script} has submitted no job, because {reason}. A dry run executes none of its commands"
            raise ConfigError([f"{problem}, so any download or conversion that the script reads must already exist"])
        command, variables = _read_job(sandbox.job)
        return _run_job([sandbox.files.get(os.path.abspath(word), word) for word in command], variables)


def _read_job(submission: str) -> tuple[list[str], dict[str, str]]:
    """Return the job's command and variables. The shell expands its words, and may source the model's options for that."""
    before, _, arguments = submission.partition(SUBMIT)
    sources = " ".join(re.findall(r"\bsource \S+ &&", before))
    restricted = f"{sources} PATH=/dev/null && set -r && printf '%s\\0' {arguments}"  # No program or redirection works.
    words = subprocess.run(["bash", "-c", restricted], stdout=subprocess.PIPE, text=True).stdout.split("\0")[:-1]
    command = words[words.index("--") + 1 :] if "--" in words else []
    if "--dry-run" not in command:
        raise ConfigError(
            ["a dry run cannot read the job's command; remove its pipes, redirections and further commands"]
        )
    (runtime,) = by_name(words[: words.index("--")]).get("--runtime-env-json", ["{}"])
    return [sys.executable, *command[1:]], json.loads(runtime).get("env_vars", {})


def _run_job(command: list[str], variables: dict[str, str]) -> int:
    typed, scripts = split_at_script(command[3:])
    missing = [
        f"{flag} {value}"
        for flag, values in by_name([*scripts, *typed]).items()
        if listed_name(flag[2:].replace("-", "_")) in READ - {"load", "critic_load"}  # A run may start without these.
        for value in values
        if value.startswith(("/", "./")) and not os.path.exists(value.partition("@[")[0])
    ]
    print(f"The dry run has executed none of the commands of {sys.argv[0]}.")
    if missing:
        print("These inputs are missing, unless those commands create them:", *missing, sep="\n  ")
    sys.stdout.flush()
    if any(option.startswith("--hf-checkpoint ") for option in missing):
        raise ConfigError(["the plan needs the model in --hf-checkpoint; download it, and repeat this command"])
    paths = os.pathsep.join(filter(None, (variables.get("PYTHONPATH"), os.environ.get("PYTHONPATH"))))
    return subprocess.call(command, env=os.environ | variables | {"PYTHONPATH": paths, "HF_HUB_OFFLINE": "1"})
