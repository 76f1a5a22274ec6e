"""A run with --tune-memory restarts with faster flags, drops them for good, and trains the framework's own weights."""

import pytest
import torch
from experiment import COLOCATED, SYNTHETIC, weights
from framework_runs import LIMIT_S, PYTHON, job_processes, with_word
from moe_job import make_moe_job

from trainer_hooks.audit import audit
from trainer_hooks.frameworks.options.trainer_memory import KEEP_ACTIVATIONS, STAY_ON_GPU

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * LIMIT_S)]
SCRIPT = f"""{SYNTHETIC} --num-rollout 7 --rollout-max-response-len 40 --use-routing-replay
    --recompute-granularity full --recompute-method uniform --recompute-num-layers 1"""
TUNED = "--tune-memory --max-run-restarts 0 --custom-megatron-init-path given_memory.install"


@pytest.fixture(scope="module")
def experts(tmp_path_factory):
    return make_moe_job(tmp_path_factory.mktemp("experts"), rollouts=7)


@pytest.fixture(scope="module")
def expected(experiment, experts):
    """The weights of the framework's script without the launcher."""
    run = experiment(SCRIPT, "--debug-train-only", job=experts)
    del run._command[1:3]
    with run.launched("", diff=f"--save {run.saves} --save-interval 100"):
        pass
    return weights(run.saves, 6)


def with_given_memory(run):
    run._command[3] = run.folder / "train.py"
    run._command[3].write_text("import given_memory\ngiven_memory.run_script()\n")
    return run


def check(run, expected, flags):
    """Assert that rollout 4 had the flags, that only their loss was a failure, and that the weights are equal."""
    changes = [(event["outcome"], event["flags"]) for event in run.events("memory_tuning")]
    assert changes == [("tuned", flags), ("abandoned", [])], run.log.read_text()[-6000:]
    planned, fallback = run.events("launch_ended")
    assert (planned["outcome"], planned["saved"], planned["planned"]) == ("restarting", 3, True)
    assert 4 in {event["rollout_id"] for event in run.events("committed") if event.seq < fallback.seq}
    assert fallback["outcome"] == "restarting" and run.events()[-1].kind == "run_finished"
    assert run.metrics("perf/goodput")[4] == 1 and audit(run.events()).problems == []
    plans = [line.split(":", 1)[1].strip() for line in run.log.read_text().splitlines() if "Memory tuning:" in line]
    assert [plan.split()[0] for plan in plans] == ["may", "adds", "off"] and " ".join(flags) in plans[1]
    torch.testing.assert_close(weights(run.saves, 6), expected, rtol=0, atol=0)


def test_a_trainer_that_runs_out_of_memory_returns_to_recomputation(experiment, experts, expected):
    run = with_given_memory(experiment(SCRIPT, "--debug-train-only", job=experts))
    with run.launched(TUNED), run.held_in(6) as wait:
        wait()
        (run.folder / "oom").touch()
    check(run, expected, [KEEP_ACTIVATIONS])
    assert "out of memory" in run.events("memory_tuning")[-1]["cause"]


def test_a_server_that_dies_beside_the_resident_trainer_brings_back_offloading(experiment, experts, expected):
    run = with_given_memory(experiment(SCRIPT, COLOCATED, "--sglang-mem-fraction-static 0.7", job=experts))
    # On a CPU, the fraction does not size the cache. The launcher must not see the option that does.
    at = run._command.index("--rollout-kv-cache-gb")
    (python := run.folder / "python").write_text(
        f'#!/bin/sh\nexec {PYTHON} "$@" {" ".join(run._command[at : at + 2])}\n'
    )
    python.chmod(0o755)
    del run._command[at : at + 2]
    # With a control port, Miles too trains in our cells, and not under its own controller.
    with run.launched(f"{TUNED} --rollout-python {python} --control-port 0"), run.held_in(5) as wait:
        wait()
        next(with_word("megatron_rollout.serve", job_processes())).kill()
        run.until(lambda: run.events("cell_dead"))
    check(run, expected, [KEEP_ACTIVATIONS, STAY_ON_GPU])
