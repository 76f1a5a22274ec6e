"""The recipes for Slurm and Kubernetes, with the real `status` and `stop`.

The stand-ins for Slurm's commands accept only the calls that were tried under Slurm 22.05, and answer as it did.
"""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from megatron_rollout.runtime.threads import wait_until
from trainer_hooks.stop.ending import last_turn

ROOT = Path(__file__).parents[3]
LAUNCH = [sys.executable, str(ROOT / "tests/fast/support/scheduled_launch.py")]
pytestmark = pytest.mark.e2e
END = 1_900_000_000
COMMANDS = {
    "squeue": f"""case "$SLURM_TIME_FORMAT $*" in
        "%s --noheader --jobs $JOB --Format EndTime") printf '%-20s\\n' "${{END-{END}}}" ;;
        "%s --noheader --jobs $JOB --Format PreemptTime") printf '%-20s\\n' "$(cat preempted 2>/dev/null || echo N/A)" ;;
        *) echo "slurm_load_jobs error: Invalid job id specified" >&2; exit 1 ;;
    esac""",
    # A preemption ends the step, but sends the batch script no signal.
    "srun": """[ "$*" = "--overlap --nodes 1 --ntasks 1 sleep infinity" ] || exit 1
        until [ -e run/waits ]; do sleep 0.05; done; rm run/waits; date +%s >preempted; exit 143""",
    # Slurm does not requeue a preempted job that ends within its grace time.
    "scontrol": """[ "$*" = "requeue $JOB" ] && [ ! "$NO_REQUEUE" ] && touch requeued""",
    "megatron-rollout": f'exec {sys.executable} -m trainer_hooks "$@"',
    "python3": f'exec {sys.executable} "$@"',
}


@pytest.fixture
def environment(tmp_path):
    (tmp_path / "bin").mkdir()
    for name, text in COMMANDS.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    paths = {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}", "PYTHONPATH": f"{ROOT}:{ROOT}/plugins"}
    return {name: value for name, value in os.environ.items() if not name.startswith("SLURM")} | paths


@pytest.fixture
def sbatch(tmp_path, environment):
    """Return a function that runs a job until it is not requeued, and returns its status and the number of its starts."""

    def sbatch(endings, job_id="7", **variables):
        command = ["bash", ROOT / "docs/recipes/slurm.sh", "run", *LAUNCH, *endings.split()]
        variables = environment | {"SLURM_JOB_ID": job_id, "JOB": job_id} | variables
        for starts in range(1, 6):
            with subprocess.Popen(command, cwd=tmp_path, env=variables, start_new_session=True) as job:
                try:
                    job.wait(120)
                finally:
                    with contextlib.suppress(ProcessLookupError):
                        os.killpg(job.pid, signal.SIGKILL)  # Slurm ends a job's steps with its script.
            (tmp_path / "preempted").unlink(missing_ok=True)
            if not (tmp_path / "requeued").exists():
                return job.returncode, starts
            (tmp_path / "requeued").unlink()
        raise AssertionError("the job requeues itself forever")

    return sbatch


@pytest.mark.parametrize(
    ("endings", "status"),
    [
        ("deadline wait finish", 0),
        ("stall start-over finish", 0),
        ("stop", 75),
        ("crash", 1),
        ("kill", 1),
        ("refuse", 1),
        ("deadline refuse", 1),
        ("stall stall", 1),
    ],
)
def test_a_job_is_requeued_only_after_a_deadline_or_a_preemption_and_succeeds_only_if_finished(
    sbatch, tmp_path, endings, status
):
    assert sbatch(endings) == (status, len(endings.split()))
    assert set((tmp_path / "run/deadlines").read_text().split()) == {f"@{END - 60}"}


def test_a_refused_launch_of_a_finished_run_fails(sbatch):
    assert sbatch("finish refuse") == (0, 1)
    assert sbatch("finish refuse", "8") == (1, 1)


def test_a_task_of_an_array_requeues_only_itself(sbatch):
    assert sbatch("deadline finish", JOB="7_2", SLURM_ARRAY_JOB_ID="7", SLURM_ARRAY_TASK_ID="2") == (0, 2)


def test_a_job_fails_without_a_time_limit_or_the_right_to_requeue(sbatch, tmp_path):
    assert sbatch("deadline", END="NONE") == (1, 1) and not (tmp_path / "run").exists()
    assert sbatch("deadline", NO_REQUEUE="1") == (1, 1)


def test_only_the_head_pod_stops_the_run_and_a_worker_outlasts_that_stop(tmp_path, environment):
    recipe = yaml.safe_load((ROOT / "docs/recipes/kubernetes.yaml").read_text())
    run = tmp_path / "run"
    (tmp_path / "bin/sleep").write_text(f"#!/bin/sh\necho >>{tmp_path}/pauses; exec /bin/sleep 0.05\n")
    (tmp_path / "bin/sleep").chmod(0o755)

    def evict(group):
        (container,) = group["template"]["spec"]["containers"]
        command = container["lifecycle"]["preStop"]["exec"]["command"]
        return start([run if word == "DIR" else word for word in command], environment)

    def start(command, variables):
        process = stack.enter_context(subprocess.Popen(command, env=variables))
        stack.callback(process.kill)
        return process

    with contextlib.ExitStack() as stack:
        driver = start([*LAUNCH, "wait"], environment | {"RUN_DIR": run, "STOP_BY": ""})
        assert wait_until((run / "waits").exists, 60, 0.05)
        assert evict(recipe["workerGroupSpecs"][0]).wait(60) == 0
        assert driver.poll() is None and not list(run.glob("stop*"))

        driver.send_signal(signal.SIGSTOP)
        head = evict(recipe["headGroupSpec"])
        assert wait_until(lambda: any(run.glob("stop*")), 60, 0.05)
        worker = evict(recipe["workerGroupSpecs"][0])
        assert wait_until(lambda: len((tmp_path / "pauses").read_text()) > 4, 60, 0.05) and worker.poll() is None
        driver.send_signal(signal.SIGCONT)
        assert worker.wait(60) == 0 and last_turn(run)["cause"] == "megatron-rollout stop" and head.wait(60) == 0
