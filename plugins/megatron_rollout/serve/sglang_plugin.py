"""The entry point in `sglang.srt.plugins`, which turns SGLang's launcher into our server.

SGLang calls it in each of its processes. It logs any `Exception` of a plugin and goes on, so this module needs only the
standard library, and fails with `SystemExit`.
"""

from __future__ import annotations

import os
import shlex
import shutil
import sys

#: Names the Python interpreter of the servers' environment.
VARIABLE = "MEGATRON_ROLLOUT_PYTHON"
#: Holds further flags for the server, since a framework passes only those that SGLang knows.
FLAGS_VARIABLE = "MEGATRON_ROLLOUT_FLAGS"
#: This is `speculation_flags.BY_DEFAULT`, whose module needs more than the standard library.
_SPECULATIVE_BY_DEFAULT = "--speculative-by-default"


def replace_server() -> None:
    """If `VARIABLE` is set, replace this process with our server, or exit. Otherwise do nothing."""
    if not (python := os.environ.get(VARIABLE)):
        return
    try:
        _exec_server(python, [*_sglang_flags(), _SPECULATIVE_BY_DEFAULT, *_further_flags()])
    except Exception as error:
        sys.exit(f"error: {VARIABLE}={python}: {error}")


def _sglang_flags() -> list[str]:
    main = getattr(sys.modules["__main__"], "__spec__", None)
    if main is not None and main.name == "sglang.launch_server":
        return sys.argv[1:]
    if os.path.basename(sys.argv[0]) == "sglang" and sys.argv[1:2] == ["serve"]:
        flags = sys.argv[2:]
        return ["--model-path", *flags] if flags and not flags[0].startswith("-") else flags
    raise RuntimeError(
        "this program starts SGLang from Python, and only `python -m sglang.launch_server` and `sglang serve` can be "
        "replaced; unset the variable, and see docs/reference/installation.md#the-sglang-plugin"
    )


def _further_flags() -> list[str]:
    """Return the extra server flags in MEGATRON_ROLLOUT_FLAGS. They come last, so they override the framework's."""
    text = os.environ.get(FLAGS_VARIABLE, "")
    try:
        return shlex.split(text)
    except ValueError as error:
        sys.exit(f"error: {FLAGS_VARIABLE}={text!r} cannot be split into words ({error}); quote it as for a shell")


def _exec_server(python: str, flags: list[str]) -> None:
    if (executable := shutil.which(python)) is None:
        raise ValueError("not an executable file; give the servers' interpreter, such as /opt/rollout/bin/python")
    environment = dict(os.environ)
    if os.path.dirname(os.path.abspath(executable)) != os.path.dirname(sys.executable):
        for name in ("PYTHONPATH", "PYTHONHOME"):  # They point to the framework's packages.
            environment.pop(name, None)
    sys.stdout.flush()
    sys.stderr.flush()
    os.execve(executable, [executable, "-m", "megatron_rollout.serve", *flags], environment)
