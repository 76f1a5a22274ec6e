"""Each benchmark of `tests/release/run_gpu.py` runs on the simulated GPU, so that its faults show without a real one."""

import json
import os
import re
import shlex
import subprocess
import sys

import on_simulated_gpu
import pytest

from benchmarks import ROOT

sys.path.insert(0, str(ROOT / "tests/release"))

import run_gpu  # noqa: E402

#: CI runs this step, which has speculative decoding, recurrent layers and the start check.
IN_CI = "drafts-qwen3.5-4b"


def script_of(step):
    """Return the benchmark that a step runs in the plugin's environment, or None."""
    found = re.match(r"-m (benchmarks\.\S+)|(tests/release/\S+)", step.command)
    return found and (found[1] or found[2])


def without_sglang(command):
    """SGLang needs CUDA libraries, so only our side of a comparison runs."""
    return re.sub(r' --sglang "[^"]*"', "", command)


def rehearsals():
    for step in run_gpu.STEPS:
        if script_of(step) and step.quick:
            yield pytest.param(
                step.quick, id=step.name, marks=pytest.mark.e2e if step.name == IN_CI else pytest.mark.slow
            )


def test_each_benchmark_has_a_quick_form():
    rehearsed = [step for step in run_gpu.STEPS if step.quick]
    assert set(map(script_of, run_gpu.STEPS)) <= {None, *map(script_of, rehearsed)}
    assert IN_CI in [step.name for step in rehearsed]


@pytest.mark.timeout(660)
@pytest.mark.parametrize("command", rehearsals())
def test_the_quick_form_ends_with_its_result(command, tmp_path):
    words = shlex.split(without_sglang(command).replace("{out}", str(tmp_path)))
    environment = os.environ | on_simulated_gpu.environment() | {"SIMULATED_CUDA_REPORT": str(tmp_path)}
    environment["PYTHONPATH"] += f"{os.pathsep}{ROOT}"
    output = subprocess.check_output([sys.executable, *words], cwd=ROOT, env=environment, text=True, timeout=600)
    print(output)
    assert json.loads(output.splitlines()[-1])
    assert on_simulated_gpu.touched_gpus(tmp_path)
