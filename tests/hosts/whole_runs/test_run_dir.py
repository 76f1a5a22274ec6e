"""One --run-dir carries an experiment of the framework's own script through its life."""

import itertools
import resource
import shutil
import signal
import subprocess
from unittest import mock

import psutil
import pytest
import torch
from experiment import COLOCATED, SYNTHETIC, Experiment, parameter_groups, weights
from framework_runs import LIMIT_S, forks
from safetensors.torch import load_file

from tests.chaos.testbed.job import make_job
from tests.chaos.testbed.no_gpu import FRAMEWORK, IS_MILES
from tests.chaos.testbed.nodes import local_nodes
from trainer_hooks.frameworks.checkpoints.identity import saved_options
from trainer_hooks.runs import live_runs
from trainer_hooks.runs.folders import completed, tracked

pytestmark = pytest.mark.timeout(4 * LIMIT_S)
TRAIN_ONLY = f"{SYNTHETIC} --debug-train-only"
PPO = "--advantage-estimator ppo"
STOPPED, REFUSED = 130, 2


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


def processes_of(run):
    """Return the processes by which a launch script or the installer would notice a run."""
    runs_of = live_runs._runs_of
    with mock.patch.object(
        live_runs, "_runs_of", lambda pid: (pair for pair in runs_of(pid) if pair[0] == str(run.run))
    ):
        return list(map(psutil.Process, live_runs.live_runs().get(str(run.run), [])))


@(pytest.mark.slow if IS_MILES else pytest.mark.contract)  # There, each of its launches takes twice as long.
def test_a_start_a_stop_a_new_rate_a_failing_reward_more_rollouts_and_an_export(experiment, reference):
    kl = f"--use-kl-loss --kl-loss-coef 0 --ref-load {reference}" if FRAMEWORK == "slime" else "--use-kl-loss"
    run = experiment(COLOCATED, kl, "--custom-rm-path experiment.reward --num-rollout 5")
    run.launch("--dry-run")
    assert not run.run.exists() and run.plan()["Run"] == f"{run.run}, which is new"

    with run.held_in(2) as wait, run.launched("", STOPPED):
        wait()
        assert sorted(dict(completed(run.saves))) == [0], "the first rollout measures the cost of a save"
        commands = str([process.cmdline() for process in processes_of(run)])
        assert "megatron_rollout.serve" in commands and "default_worker.py" in commands
        assert any(f"{run.run}/events.jsonl" in str(process.open_files()) for process in processes_of(run)), (
            "the driver"
        )
        run.stop()
    assert run.plan()["Lean steps"].startswith("on") and (run.plan()["Low-memory logprobs"] == "on") == (
        FRAMEWORK == "slime"
    )
    assert run.events()[-1].fields == {"outcome": "stopped", "cause": "megatron-rollout stop", "saved": 1}
    run.check_nothing_is_lost(1)

    (run.folder / "raise-4").touch()
    run.launch("--lr 1e-4 --adam-beta2 0.5", status=1)
    assert run.plan()["Changes"] == "--adam-beta2 0.98 (now 0.5), --lr 0.001 (now 0.0001)"
    assert run.plan()["Next learning rate"] == "0.0001, where the checkpoint's options give 0.001"
    cause = run.events()[-1]["cause"]
    assert run.events()[-1].fields == {"outcome": "failed", "cause": cause, "saved": 3}
    assert {
        "slime": "ConnectionError: the reward model does not answer",
        "miles": "Error",
    }[FRAMEWORK] in cause
    assert cause in (run.run / "error.log").read_text()
    assert {tuple(group["betas"]) for group in parameter_groups(run.saves, 3)} == {(0.9, 0.5)}
    run.check_nothing_is_lost(3)

    (run.folder / "raise-4").unlink()
    run.launch("--lr 1e-4 --adam-beta2 0.5 --num-rollout 9")
    assert run.plan()["Changes"] == "--num-rollout 5 (now 9)" and run.plan()["Trains"].startswith("rollouts 4 to 8")
    assert run.metrics("train/lr-pg_0") == pytest.approx({n: 1e-3 if n < 2 else 1e-4 for n in range(9)})
    assert IS_MILES or list(run.metrics("lean/saved_time")) == [8], "the gain is known by the fifth rollout"
    assert run.metrics("perf/checkpoint_age").keys() == set(range(9))
    assert sorted(dict(completed(run.saves))) == [8] and run.events()[-1].kind == "run_finished"

    mark = run.saves / "iter_0000008/metadata.json"
    saved_at = mark.stat().st_mtime
    run.launch(f"--lr 1e-4 --adam-beta2 0.5 --num-rollout 9 --save-hf {run.folder}/hf/{{rollout_id}}")
    exported = {
        name: tensor for file in run.folder.glob("hf/8/*.safetensors") for name, tensor in load_file(file).items()
    }
    trained = weights(run.saves, 8)["output_layer.weight"]
    assert torch.equal(exported["lm_head.weight"].float(), trained[: len(exported["lm_head.weight"])])
    assert mark.stat().st_mtime == saved_at and saved_options(run.saves, 8).lr == 1e-4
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
@pytest.mark.parametrize(
    "case", ["sigterm-with-the-old-diff", pytest.param("colocated-critic-in-training", marks=pytest.mark.only("slime"))]
)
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
        run.driver.send_signal(signal.SIGTERM)
    run.check_nothing_is_lost(2)
    run.launch("")
    run.check_nothing_is_lost(5)
    for suffix in ("", "_critic") if estimator else ("",):
        assert differing(f"{uninterrupted(estimator)}{suffix}", f"{run.saves}{suffix}", 5) == []


def refusal(run, more, diff=None):
    with run.launched(more, REFUSED, diff):
        pass
    return run.log.read_text().rpartition("error: ")[2]


def differing(first, second, rollout):
    expected, got = weights(first, rollout), weights(second, rollout)
    return [name for name in expected if not torch.equal(got[name], expected[name])] if expected else None


@pytest.mark.slow
def test_a_branch_equals_its_parent_and_nothing_goes_back_in_place(experiment, tmp_path):
    script = f"--lr-decay-style cosine --num-rollout 4 --save-interval 2 --save-hf {tmp_path}/hf/{{rollout_id}}"
    if FRAMEWORK == "slime":  # The script names an initial critic.
        overrides = f"{{load: {tmp_path}/initial-critic}}"
        (tmp_path / "roles.yaml").write_text(f"megatron: [{{name: default, role: critic, overrides: {overrides}}}]")
    parent, branch = (experiment(TRAIN_ONLY, PPO, script) for _ in range(2))
    roles = f"--megatron-config-path {tmp_path}/roles.yaml" * (tmp_path / "roles.yaml").exists()
    parent.launch("")
    assert f"--run-dir NEW_DIR --from {parent.run}:N" in refusal(parent, "--ckpt-step 1")

    branch.launch(f"--from {parent.run}:1 {roles}")
    assert [event["rollout_id"] for event in branch.events("accepted")] == [2, 3]
    assert "--lr" not in branch.plan()["Changes"] and branch.plan()["Next learning rate"] == "0.0005"
    for suffix in ("", "_critic"):
        assert differing(f"{parent.saves}{suffix}", f"{branch.saves}{suffix}", 3) == []
    exports = [sorted(path.parent.name for path in run.run.glob("hf/*/config.json")) for run in (parent, branch)]
    assert exports == [["1", "3"], ["3"]] and not (tmp_path / "hf").exists()


@pytest.mark.slow
def test_a_dry_run_prints_only_the_plan_and_harmful_changes_are_refused(experiment):
    run = experiment(TRAIN_ONLY, "--lr-decay-style cosine --num-rollout 4 --wandb-key first-secret")
    with run.held_in(2) as wait, run.launched("", STOPPED):
        wait()
        run.stop()
    smaller = "--rollout-batch-size 2 --global-batch-size 4"
    assert "--min-lr at step 8" in (message := refusal(run, smaller)) and "pass --lr-decay-iters 12" in message
    run.launch(f"{smaller} --lr-decay-iters 12 --seed 7 --dry-run")
    assert "--seed 1234 (now 7)" in run.plan()["Changes"] and run.plan()["Next learning rate"].startswith("0.00025, ")
    assert "first-secret" not in run.log.read_text() and "consumed_train_samples" not in run.log.read_text()
    assert f"replace it by --from {run.run}" in refusal(run, f"--run-dir {run.folder}/new --load {run.run}")
    assert "pass --lr-decay-iters 12" in refusal(run, smaller, diff=f"--load {run.saves}")


@pytest.mark.slow
def test_a_resume_keeps_the_checkpoints_rates_if_asked_and_its_updated_reference(experiment, tmp_path):
    """The reference model becomes the actor after the second rollout, and the third moves the actor away from it."""
    script = """--lr-decay-style cosine --min-lr 1e-4 --num-rollout 4 --save-interval 1 --no-low-memory-logprobs
        --use-kl-loss --kl-loss-coef 1 --kl-loss-type k2 --ref-update-interval 2"""
    parent, branch, alone, bare = (experiment(TRAIN_ONLY, PPO, script) for _ in range(4))
    parent.launch("")
    rates = "--lr 5e-3 --min-lr 2e-3 --use-checkpoint-opt_param-scheduler"
    branch.launch(f"--from {parent.run}:2 {rates}")
    with alone.launched(rates, diff=f"--load {parent.saves} --ckpt-step 1 --save {alone.saves}"):
        pass
    for run, suffix in itertools.product((branch, alone), ("", "_critic")):
        assert differing(f"{parent.saves}{suffix}", f"{run.saves}{suffix}", 3) == []

    shutil.rmtree(parent.saves / "iter_0000002/reference")
    assert f"with --ref-load {parent.saves}" in refusal(bare, f"--from {parent.run}:2")
    bare.launch(f"--from {parent.run}:2 --ref-load {parent.saves}")
    assert bare.metrics("train/kl_loss")[3] < branch.metrics("train/kl_loss")[3]


@pytest.mark.slow
def test_a_full_disk_costs_recovery_saves_and_never_the_last_checkpoint(experiment):
    """The disk has room for one checkpoint and a half. Mounting it needs root."""
    run = experiment(TRAIN_ONLY, "--num-rollout 4 --recovery-save-interval 1 --max-run-restarts 0", gpus=2)
    run.run.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", run.run], check=True)
    try:
        with run.launched("", status=1), run.held_in(3) as wait_for_last:
            with run.held_in(1) as wait:
                wait()
                size = sum(file.stat().st_size for file in run.saves.glob("iter_0000000/*"))
                used = sum(file.stat().st_blocks * 512 for file in run.run.rglob("*"))
                subprocess.run(["mount", "-o", f"remount,size={used + size // 2}", run.run], check=True)
            run.until(lambda: len(run.events("checkpoint_failed")) == 2)
            wait_for_last()
            assert tracked(run.saves) == 0 and [path.name for path in run.saves.glob("iter_*")] == ["iter_0000000"]
            assert not run.events("cell_dead", "launch_ended")
        assert list(dict(completed(run.saves))) == [0] and "--recovery-save-interval 0" in run.log.read_text()
        subprocess.run(["mount", "-o", "remount,size=64m", run.run], check=True)
        run.launch("--dry-run")
        assert run.plan()["Loads"] == f"the checkpoint {run.saves}/iter_0000000"
    finally:
        subprocess.run(["umount", "--lazy", run.run], check=True)


def ranks():
    """slime's ranks are forks of this test's own fork server."""
    pids = forks().forks()
    listed = psutil.process_iter(["cmdline"])
    return [process for process in listed if process.pid in pids and "TrainRayActor" in str(process.info["cmdline"])]


@pytest.mark.slow
@pytest.mark.only("slime")
def test_read_only_storage_and_a_write_error_each_cost_one_recovery_save(experiment):
    """Mounting needs root."""
    run = experiment(TRAIN_ONLY, "--num-rollout 6 --recovery-save-interval 2")
    with run.launched(""), run.held_in(4) as wait_for_last:
        with run.held_in(2) as wait_for_next:
            run.until(lambda: any(event["rollout_id"] == 1 for event in run.events("accepted")))
            subprocess.run(["mount", "--bind", "-o", "ro", run.saves, run.saves], check=True)
            try:
                wait_for_next()
            finally:
                subprocess.run(["umount", "--lazy", run.saves], check=True)
            (rank,) = ranks()
            rank.rlimit(resource.RLIMIT_FSIZE, (400_000, resource.RLIM_INFINITY))
        wait_for_last()
        rank.rlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY,) * 2)
        assert [event["checkpoint"][-1] for event in run.events("checkpoint_failed")] == ["1", "3"]
    assert not run.events("cell_dead") and [path.name for path in run.saves.glob("iter_*")] == ["iter_0000005"]
    run.check_nothing_is_lost(5)


@pytest.mark.slow
@pytest.mark.only("slime")
def test_repeated_stops_and_kills_in_saves_change_no_bit(experiment, uninterrupted):
    run = experiment(TRAIN_ONLY, "--lr-decay-style cosine --num-rollout 6")
    with run.held_in(2) as wait, run.launched("", STOPPED):
        wait()
        run.driver.send_signal(signal.SIGTERM)
        run.driver.send_signal(signal.SIGTERM)
    with run.held_in(4) as wait, run.launched("", -signal.SIGKILL):
        wait()
        victims = [run.driver, *ranks()]
        run.driver.send_signal(signal.SIGTERM)
        while not any(run.saves.glob("iter_0000003/*.distcp")):
            assert run.driver.poll() is None
        for process in victims:
            process.kill()
    with run.held_in(5) as wait, run.launched("--async-save --recovery-save-interval 1", -signal.SIGKILL):
        wait()
        for process in (run.driver, *ranks()):
            process.kill()
    run.launch("")
    assert differing(uninterrupted(""), run.saves, 5) == []
