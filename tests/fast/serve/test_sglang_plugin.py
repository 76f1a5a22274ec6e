"""The SGLang plugin, called as SGLang calls it. `tests/clients/test_sglang.py` uses the real launcher."""

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from megatron_rollout.serve.args import make_spec, parse
from megatron_rollout.serve.sglang_plugin import FLAGS_VARIABLE, VARIABLE
from megatron_rollout.serve.speculation_flags import BY_DEFAULT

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

    def launch(command, python, flags=""):
        environment = {**os.environ, VARIABLE: python and str(tmp_path / python), FLAGS_VARIABLE: flags}
        words = [sys.executable, *command.split()]
        return subprocess.run(words, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60)

    return launch


@pytest.mark.parametrize("command", ["-m sglang.launch_server --model-path m --tp 2", "sglang/sglang serve m --tp 2"])
def test_the_launcher_becomes_our_server(launch, command):
    before, after, *words = launch(command, "python").stdout.split()
    assert before == after
    assert words == ["-m", "megatron_rollout.serve", "--model-path", "m", "--tp", "2", BY_DEFAULT]


@pytest.mark.parametrize(
    ("sglang_flags", "our_flags", "expected"),
    [
        ("", "", ("ngram", "gumbel", 7)),
        ("--speculative-algorithm NGRAM", "", ("ngram", "gumbel", 7)),
        ("--enable-deterministic-inference", "", (None, "uniform", 7)),
        ("", "--no-rollout-drafts --max-running-requests '9'", (None, "uniform", 9)),
    ],
)
def test_the_server_drafts_by_default_and_takes_further_flags(launch, checkpoints, sglang_flags, our_flags, expected):
    command = f"-m sglang.launch_server --model-path {checkpoints['qwen3']} --max-running-requests 7 {sglang_flags}"
    engine = make_spec(parse(launch(command, "python", our_flags).stdout.split()[4:])).engine
    assert (engine.speculative_algorithm, engine.sampling_noise, engine.max_requests) == expected


def test_further_flags_with_an_open_quote_stop_the_start(launch):
    done = launch("-m sglang.launch_server", "python", "--served-model-name 'a")
    assert done.returncode == 1 and "SGLang" not in done.stdout
    assert done.stderr.startswith(f"error: {FLAGS_VARIABLE}=") and done.stderr.count("\n") == 1


def test_the_recipe_for_external_servers_drafts(checkpoints):
    page = (Path(__file__).parents[3] / "docs/reference/frameworks.md").read_text()
    flags = re.search(r"`megatron-rollout-server (.*?)`", page)[1].replace("DIR", str(checkpoints["qwen3"]))
    engine = make_spec(parse(flags.split())).engine
    assert (engine.speculative_algorithm, engine.sampling_noise) == ("ngram", "gumbel")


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
