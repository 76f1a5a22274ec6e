"""The part of `tests/gpu` that CI runs on the simulated GPU fails with each planted fault."""

import re
import subprocess
import sys

import on_simulated_gpu
import pytest
from ci_faults import CI_FAULTS, with_fault

ROOT = on_simulated_gpu.DIRECTORY.parents[1]


def test_ci_runs_each_of_these_tests():
    entries = (on_simulated_gpu.DIRECTORY / "ci.txt").read_text().split()
    assert [one.test for one in CI_FAULTS.values() if not f"tests/gpu/{one.test}".startswith(tuple(entries))] == []


@pytest.mark.slow
@pytest.mark.parametrize("name", CI_FAULTS)
def test_the_fault_fails_its_test(name, tmp_path):
    fault = CI_FAULTS[name]
    command = [sys.executable, "-m", "pytest", "-qx", "--tb=short", "-p", "no:cacheprovider", f"tests/gpu/{fault.test}"]
    done = subprocess.run(command, cwd=ROOT, env=with_fault(fault.change, tmp_path), capture_output=True, text=True)
    errors = [line for line in done.stdout.splitlines() if line.startswith(("E ", "FAILED"))]
    print(*errors[-4:], sep="\n")
    assert done.returncode == pytest.ExitCode.TESTS_FAILED, done.stdout[-2000:]
    assert re.search(fault.symptom, "\n".join(errors))
