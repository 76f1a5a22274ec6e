"""Two of our cells in Miles' own script. On synthetic samples, they must train the weights of Miles alone."""

import json

import httpx
import pytest
from experiment import COLOCATED, QUICK, SYNTHETIC
from framework_runs import LIMIT_S
from test_miles_runs import (
    ROLLOUTS,
    SERVERS,
    STOPPED,
    TRAIN_ONLY,
    check_norms,
    check_weights,
    endings,
    servers,
    workers,
)

from trainer_hooks.audit import audit

pytestmark = [pytest.mark.only("miles"), pytest.mark.timeout(2 * LIMIT_S)]
TWO = "--num-trainer-cells 2"
#: The reference model moves, so a replacement has the right one only if its heal brings it.
MOVING = "--use-kl-loss --kl-loss-coef 0.5 --ref-update-interval 2"


def injected(*faults):
    return " ".join(f"--inject-fault {fault}" for fault in faults)


def deaths(run):
    return [(event.get("role", event["side"]), event["cell"]) for event in run.events("cell_dead")]


@pytest.mark.contract
def test_colocated_cells_outlast_deaths_between_two_steps_and_in_a_weight_update(experiment, alone):
    run = experiment(SYNTHETIC, COLOCATED, MOVING, "--no-warm-spares", gpus=2)
    run.launch(f"{TWO} {injected('after_step:SIGKILL:trainer:0@1', 'refit:SIGKILL:trainer:1@3')}")
    assert deaths(run) == [("actor", 0), ("actor", 1)] and not endings(run)
    assert audit(run.events(), heals=2).problems == [] and run.events()[-1].kind == "run_finished"
    assert (0, 1) in {(event["trainer_cell"], event["rollout_cell"]) for event in run.events("refit") if event["ok"]}
    check_weights(run.saves, alone(MOVING), atol=1e-6)
    check_norms(run, alone(MOVING), rel=1e-4)
    assert run.log.read_text().count("the offload buffer is kept") > 2, "a replacement keeps its buffer too"


@pytest.mark.slow
@pytest.mark.parametrize("layout", [COLOCATED, f"{SERVERS} {QUICK}"], ids=["colocated", "separate"])
def test_the_servers_have_the_trained_weights_after_each_cell_has_died_in_an_update(experiment, experts, layout):
    """The model has experts, and the cells replay the servers' routing."""
    exports = "--save-interval 2 --save-engine-weights-interval 2" if layout == COLOCATED else ""  # Miles' own limit
    more = "--custom-rm-path experiment.reward --on-cell-failure wait --use-rollout-routing-replay --use-miles-router"
    run = experiment(layout, exports, more, gpus=2, job=experts)
    run.launch(f"{TWO} {injected('refit:SIGKILL:trainer:0@1', 'refit:SIGKILL:trainer:1@3')}")
    assert deaths(run) == [("actor", 0), ("actor", 1)] and not endings(run)
    run.check_nothing_is_lost(ROLLOUTS - 1)
    assert max(run.metrics("train/train_rollout_logprob_abs_diff").values()) < 1e-5
    assert len(list(run.saves.glob("iter_*/weights/.complete"))) == (3 if exports else 0)


@pytest.mark.slow
def test_a_run_with_a_critic_resumes_across_changes_of_the_cell_count(experiment, alone):
    """One cell stops while only the critic trains. Two cells continue, heal both roles, and hand the run back."""
    ppo = "--advantage-estimator ppo --num-critic-only-steps 2"
    run = experiment(TRAIN_ONLY, ppo, "--no-warm-spares", gpus=2)
    with run.held_in(1) as wait, run.launched("", STOPPED):
        wait()
        run.stop()
    faults = injected("after_step:SIGKILL:critic:1@2", "before_vote:SIGKILL:trainer:0@3")
    with run.held_in(5) as wait, run.launched(f"{TWO} {faults}", STOPPED):
        wait()
        run.stop()
    run.launch("")
    assert deaths(run) == [("critic", 1), ("actor", 0)] and endings(run) == [("stopped", 0), ("stopped", 4)]
    run.check_nothing_is_lost(ROLLOUTS - 1)
    expected = alone(ppo, "--no-offload-train")  # Miles alone would save an offloaded actor without its weights.
    for suffix in ("", "_critic"):
        check_weights(f"{run.saves}{suffix}", f"{expected}{suffix}", atol=1e-6)


@pytest.mark.slow
def test_a_lost_gpu_restarts_a_colocated_run_without_losing_a_rollout(experiment, alone):
    """A rank and the server on its GPU die together, and the other cell saves."""
    run = experiment(SYNTHETIC, COLOCATED, MOVING, "--no-warm-spares", gpus=2)
    with run.launched(TWO), run.held_in(3) as wait:
        wait()
        servers(run)[0].kill()
        workers(run, "CellActor")[0].kill()
        run.until(lambda: endings(run))
    assert endings(run) == [("restarting", 2)]
    run.check_nothing_is_lost(ROLLOUTS - 1)
    check_weights(run.saves, alone(MOVING), atol=1e-6)


@pytest.mark.slow
def test_train_async_generates_while_the_cells_train_and_gets_a_dead_server_replaced(experiment):
    run = experiment(SERVERS, QUICK, "--custom-rm-path experiment.reward --num-rollout 200", gpus=2)
    run._command[3] = run._command[3].with_name("train_async.py")
    with run.launched(f"{TWO} --control-port 0", STOPPED):
        run.until(lambda: len(run.events("committed")) > 4)
        control = json.loads((run.run / "control.json").read_text())
        status = httpx.get(f"{control['url']}/status", trust_env=False).json()
        assert [cell["state"] for cell in status["trainer"]] == ["ready", "ready"]
        servers(run)[0].kill()
        run.until_replaced(updates=2)
        run.stop()
    assert deaths(run) == [("rollout", 0)] and len(run.events("run_started")) == 1
    run.check_nothing_is_lost(run.events()[-1]["saved"])
    seq = {
        kind: {event["rollout_id"]: event.seq for event in run.events(kind)}
        for kind in ("generation_began", "committed")
    }
    assert all(seq["generation_began"][rollout + 1] < seq["committed"][rollout] for rollout in range(2))
