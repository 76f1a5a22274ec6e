"""Count the files and lines of both packages, and the files that one step of the default job executes.

    python benchmarks/code_size.py

Run it in the root of a checkout of any commit, with that checkout's interpreter. `hosts/` is not counted. A file counts
as executed if any process calls one of its functions between the starts of the third and fourth rollouts.
"""

from __future__ import annotations

import ast
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

PACKAGES = ("plugins", "trainer_hooks")
# Every process of the job runs this at startup. The driver counts rollouts in one shared byte.
SITECUSTOMIZE = """
import mmap, sys

with open({folder!r} + "/rollouts", "r+b") as file:
    rollouts = mmap.mmap(file.fileno(), 1)

def called(code, offset):
    if not code.co_filename.startswith({roots!r}):
        return sys.monitoring.DISABLE
    if code.co_name == "one_rollout":
        rollouts[0] += 1
    if rollouts[0] == 3:
        with open({folder!r} + "/entered", "a") as file:
            file.write(code.co_filename + "\\n")

sys.monitoring.use_tool_id(sys.monitoring.COVERAGE_ID, "code_size")
sys.monitoring.register_callback(sys.monitoring.COVERAGE_ID, sys.monitoring.events.PY_START, called)
sys.monitoring.set_events(sys.monitoring.COVERAGE_ID, sys.monitoring.events.PY_START)
"""


def code_lines(source: str) -> int:
    """Count the lines that are not blank, comments or docstrings."""
    lines = {number for number, line in enumerate(source.splitlines(), 1) if line.strip()[:1] not in ("", "#")}
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str):
            lines -= set(range(node.lineno, (node.end_lineno or node.lineno) + 1))
    return len(lines)


def entered_files() -> list[str]:
    """Run the default job for four rollouts, and return the source files that one step executes."""
    roots = tuple(map(os.path.abspath, PACKAGES))
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "rollouts").write_bytes(b"\0")
        Path(folder, "sitecustomize.py").write_text(SITECUSTOMIZE.format(folder=folder, roots=roots))
        job = [sys.executable, "-m", "trainer_hooks.trainer", "--rollout-backend", "megatron", "--num-rollout", "4"]
        job += ["--output-dir", f"{folder}/run"]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join([folder, roots[0], os.getcwd()])}
        subprocess.run(job, env=environment, stdout=sys.stderr, check=True, timeout=900)
        return sorted(map(os.path.relpath, set(Path(folder, "entered").read_text().splitlines())))


def main() -> None:
    files = [file for package in PACKAGES for file in Path(package).rglob("*.py") if "hosts" not in file.parts]
    sources = [file.read_text() for file in files]
    lines = [len(source.splitlines()) for source in sources]
    entered = entered_files()
    print(*entered, sep="\n", file=sys.stderr)
    figures = {
        "files": len(files),
        "lines": sum(lines),
        "code_lines": sum(map(code_lines, sources)),
        "longest_file": max(lines),
        "files_of_a_step": len(entered),
    }
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
