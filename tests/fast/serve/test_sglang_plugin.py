"""The SGLang plugin, called as SGLang calls it. `tests/clients/test_sglang.py` uses the real launcher."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from megatron_rollout.serve.sglang_plugin import VARIABLE

PROJECT = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
(ENTRY,) = PROJECT["entry-points"]["sglang.srt.plugins"].values()
LAUNCHER = f"""
import importlib.metadata, os, sys
print(os.getpid(), end=" ", flush=True)
try:
    importlib.metadata.EntryPoint("ours", {ENTRY!r}, "sglang.srt.plugins").load()()
except Exception:
    pass
print("SGLang", "torch" in sys.modules)
"""


@pytest.fixture
def launch(tmp_path):
    (tmp_path / "sglang").mkdir()
    for name in ("launch_server.py", "sglang", "train.py"):
        (tmp_path / "sglang" / name).write_text(LAUNCHER)
    (tmp_path / "sglang/__init__.py").touch()
    (tmp_path / "python").write_text('#!/bin/sh\necho $$ "$@" $PYTHONPATH\n')
    (tmp_path / "python").chmod(0o755)
    (tmp_path / "damaged").write_bytes(b"\0")
    (tmp_path / "damaged").chmod(0o755)

    def launch(command, python):
        environment = {**os.environ, VARIABLE: python and str(tmp_path / python)}
        words = [sys.executable, *command.split()]
        return subprocess.run(words, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60)

    return launch


@pytest.mark.parametrize("command", ["-m sglang.launch_server --model-path m --tp 2", "sglang/sglang serve m --tp 2"])
def test_the_launcher_becomes_our_server(launch, command):
    before, after, *words = launch(command, "python").stdout.split()
    assert before == after
    assert words == ["-m", "megatron_rollout.serve", "--model-path", "m", "--tp", "2"]


def test_without_the_variable_nothing_happens(launch):
    assert launch("-m sglang.launch_server", "").stdout.split()[1:] == ["SGLang", "False"]


@pytest.mark.parametrize(
    ("command", "python", "message"),
    [
        ("-m sglang.launch_server", "missing", "not an executable file"),
        ("-m sglang.launch_server", "sglang", "not an executable file"),
        ("-m sglang.launch_server", "damaged", "Exec format error"),
        ("sglang/train.py", "python", "starts SGLang from Python"),
    ],
)
def test_a_failure_never_falls_back_to_sglang(launch, command, python, message):
    done = launch(command, python)
    assert done.returncode == 1 and "SGLang" not in done.stdout
    assert message in done.stderr and done.stderr.count("\n") == 1
