"""The entry point in `sglang.srt.plugins`, which turns SGLang's launcher into our server.

SGLang calls it in each of its processes. It logs any `Exception` of a plugin and goes on, so this module needs only the
standard library, and fails with `SystemExit`.
"""

from __future__ import annotations

import os
import shutil
import sys

#: Names the Python interpreter of the servers' environment.
VARIABLE = "MEGATRON_ROLLOUT_PYTHON"


def replace_server() -> None:
    """If `VARIABLE` is set, replace this process with our server, or exit. Otherwise do nothing."""
    if not (python := os.environ.get(VARIABLE)):
        return
    try:
        _exec_server(python, _server_flags())
    except Exception as error:
        sys.exit(f"error: {VARIABLE}={python}: {error}")


def _server_flags() -> list[str]:
    main = getattr(sys.modules["__main__"], "__spec__", None)
    if main is not None and main.name == "sglang.launch_server":
        return sys.argv[1:]
    if os.path.basename(sys.argv[0]) == "sglang" and sys.argv[1:2] == ["serve"]:
        flags = sys.argv[2:]
        return ["--model-path", *flags] if flags and not flags[0].startswith("-") else flags
    raise RuntimeError(
        "this program starts SGLang from Python, and only `python -m sglang.launch_server` and `sglang serve` can be "
        "replaced; unset the variable, and see docs/install.md#without-a-launcher"
    )


def _exec_server(python: str, flags: list[str]) -> None:
    if (found := shutil.which(python)) is None:
        raise ValueError("not an executable file; give the servers' interpreter, such as /opt/rollout/bin/python")
    environment = dict(os.environ)
    if os.path.dirname(os.path.abspath(found)) != os.path.dirname(sys.executable):
        for name in ("PYTHONPATH", "PYTHONHOME"):  # They point to the framework's packages.
            environment.pop(name, None)
    sys.stdout.flush()
    sys.stderr.flush()
    os.execve(found, [found, "-m", "megatron_rollout.serve", *flags], environment)
