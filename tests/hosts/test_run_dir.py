"""One --run-dir carries an experiment of the framework's own script through its life."""

import signal
import subprocess

import pytest
import torch
from experiment import COLOCATED, SYNTHETIC, Experiment, parameter_groups, weights
from framework_runs import LIMIT_S, forks
from safetensors.torch import load_file

from tests.chaos.testbed.job import make_job
from tests.chaos.testbed.no_gpu import FRAMEWORK, IS_MILES_0_2
from tests.chaos.testbed.nodes import local_nodes
from trainer_hooks.frameworks.checkpoints.directories import finish_times, tracked
from trainer_hooks.frameworks.checkpoints.identity import saved_options

pytestmark = [pytest.mark.only("slime", "miles"), pytest.mark.timeout(4 * LIMIT_S)]
TRAIN_ONLY = f"{SYNTHETIC} --debug-train-only"
PPO = "--advantage-estimator ppo"
STOPPED = 130


@pytest.fixture(scope="module")
def experiment(tmp_path_factory):
    """Return a function that makes an `Experiment`. All of them take turns on one Ray node."""
    job = make_job(tmp_path_factory.mktemp("job"), rollouts=6)
    with pytest.MonkeyPatch.context() as patch:
        for name, value in forks().variables.items():
            patch.setenv(name, value)
        with local_nodes(gpus=2) as nodes:
            yield lambda *options, **more: Experiment(
                job, tmp_path_factory.mktemp("experiment"), nodes.environment, " ".join(options), **more
            )


@pytest.mark.contract
def test_a_start_a_stop_a_new_rate_a_failing_reward_more_rollouts_and_an_export(experiment, reference):
    kl = f"--use-kl-loss --kl-loss-coef 0 --ref-load {reference}" if FRAMEWORK == "slime" else "--use-kl-loss"
    run = experiment(COLOCATED, kl, "--custom-rm-path experiment.reward --num-rollout 5")
    run.launch("--dry-run")
    assert not run.run.exists() and run.plan()["Run"] == f"{run.run}, which is new"

    with run.held_in(2) as wait, run.launched("", STOPPED):
        wait()
        assert sorted(finish_times(run.saves)) == [0], "the first rollout measures the cost of a save"
        run.stop()
    assert run.plan()["Lean steps"].startswith("on") and (run.plan()["Low-memory logprobs"] == "on") == (
        FRAMEWORK == "slime"
    )
    assert run.events()[-1].fields == {"outcome": "stopped", "cause": "megatron-rollout stop", "saved": 1}
    run.check_nothing_is_lost(1)

    (run.folder / "raise-4").touch()
    run.launch("--lr 1e-4 --adam-beta2 0.5", status=1)
    assert run.plan()["Changes"] == "--lr 0.001 (now 0.0001), --adam-beta2 0.98 (now 0.5)"
    cause = run.events()[-1]["cause"]
    assert run.events()[-1].fields == {"outcome": "failed", "cause": cause, "saved": 3}
    assert {"slime": "ConnectionError: the reward model does not answer", "miles": "NoneType"}[FRAMEWORK] in cause
    assert cause in (run.run / "error.log").read_text()
    assert {tuple(group["betas"]) for group in parameter_groups(run.saves, 3)} == {(0.9, 0.5)}
    run.check_nothing_is_lost(3)

    (run.folder / "raise-4").unlink()
    run.launch("--lr 1e-4 --adam-beta2 0.5 --num-rollout 9")
    assert run.plan()["Changes"] == "--num-rollout 5 (now 9)" and run.plan()["Trains"].startswith("rollouts 4 to 8")
    assert run.metrics("train/lr-pg_0") == pytest.approx({n: 1e-3 if n < 2 else 1e-4 for n in range(9)})
    assert IS_MILES_0_2 or list(run.metrics("lean/saved_time")) == [8], "the gain is known by the fifth rollout"
    assert sorted(finish_times(run.saves)) == [8] and run.events()[-1].kind == "run_finished"

    saved_at = finish_times(run.saves)
    run.launch(f"--lr 1e-4 --adam-beta2 0.5 --num-rollout 9 --save-hf {run.folder}/hf/{{rollout_id}}")
    exported = {
        name: tensor for file in run.folder.glob("hf/8/*.safetensors") for name, tensor in load_file(file).items()
    }
    trained = weights(run.saves, 8)["output_layer.weight"]
    assert torch.equal(exported["lm_head.weight"].float(), trained[: len(exported["lm_head.weight"])])
    assert finish_times(run.saves) == saved_at and saved_options(run.saves, 8).lr == 1e-4
    run.check_nothing_is_lost(8)


@pytest.fixture(scope="module")
def uninterrupted(experiment):
    """Return a function that gives the checkpoints of a run that nothing has stopped."""
    runs = {}

    def saves(estimator):
        if estimator not in runs:
            runs[estimator] = experiment(TRAIN_ONLY, estimator, "--lr-decay-style cosine --num-rollout 6")
            runs[estimator].launch("")
        return runs[estimator].saves

    return saves


@pytest.mark.slow
@pytest.mark.parametrize("case", ["sigterm-with-the-old-diff", "colocated", "colocated-critic-in-training"])
def test_a_stop_and_a_resume_give_the_weights_of_an_uninterrupted_run(experiment, uninterrupted, case):
    estimator = PPO * ("critic" in case)
    layout = f"{SYNTHETIC} {COLOCATED}" if "colocated" in case else TRAIN_ONLY
    run = experiment(layout, estimator, "--lr-decay-style cosine --num-rollout 6")
    old = f"--num-trainer-cells 1 --lean-steps --output-dir {run.run} --load {run.saves} --save {run.saves}"
    old += " --low-memory-logprobs" * (FRAMEWORK == "slime")  # They are the default here, and round differently.
    with run.held_in(3) as wait, run.launched("", STOPPED, diff=old if "old" in case else None):
        if "training" in case:  # The critic trains first.
            run.until(lambda: any(event["rollout_id"] == 2 for event in run.events("accepted")))
        else:
            wait()
        run.stop() if case == "colocated" else run.driver.send_signal(signal.SIGTERM)
    run.check_nothing_is_lost(2)
    run.launch("")
    run.check_nothing_is_lost(5)
    for suffix in ("", "_critic") if estimator else ("",):
        expected, got = weights(f"{uninterrupted(estimator)}{suffix}", 5), weights(f"{run.saves}{suffix}", 5)
        assert expected and [name for name in expected if not torch.equal(got[name], expected[name])] == []


@pytest.mark.slow
def test_a_recovery_save_that_fills_the_disk_is_removed_and_the_run_goes_on(experiment):
    """The disk has room for one checkpoint and a half. Mounting it needs root."""
    run = experiment(TRAIN_ONLY, "--num-rollout 4 --recovery-save-interval 1", gpus=2)
    run.run.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", run.run], check=True)
    try:
        with run.launched(""):
            with run.held_in(3) as wait_for_last:
                with run.held_in(1) as wait:
                    wait()
                    size = sum(file.stat().st_size for file in run.saves.glob("iter_0000000/*"))
                    used = sum(file.stat().st_blocks * 512 for file in run.run.rglob("*"))
                    subprocess.run(["mount", "-o", f"remount,size={used + size // 2}", run.run], check=True)
                run.until(lambda: len(run.events("checkpoint_failed")) == 2)
                wait_for_last()
                assert tracked(run.saves) == 0 and [path.name for path in run.saves.glob("iter_*")] == ["iter_0000000"]
        assert [path.name for path in run.saves.glob("iter_*")] == ["iter_0000003"], "the script's save takes the space"
        assert not run.events("cell_dead", "launch_ended")
        run.check_nothing_is_lost(3)
    finally:
        subprocess.run(["umount", "--lazy", run.run], check=True)
