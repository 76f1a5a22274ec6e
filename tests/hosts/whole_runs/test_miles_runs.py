"""Miles v0.2.1 under the launcher, on one Ray node. On synthetic samples, it must train the same weights as alone."""

import itertools
import json
import re
import signal
import time
from pathlib import Path
from statistics import fmean

import httpx
import psutil
import pytest
import torch
from experiment import COLOCATED, QUICK, SYNTHETIC, weights
from framework_runs import LIMIT_S, PYTHON, breakable, job_processes, with_word
from interpreted_kernels import servers_python, use_interpreter
from safetensors.torch import load_file

from tests.chaos.testbed.job import make_job
from trainer_hooks.audit import audit
from trainer_hooks.frameworks.metrics.logged_metrics import metrics_in

pytestmark = [pytest.mark.only("miles"), pytest.mark.timeout(LIMIT_S)]
STOPPED = 130
ROLLOUTS = 6
KL = "--use-kl-loss --kl-loss-coef 0"
TRAIN_ONLY = f"{SYNTHETIC} --debug-train-only"
SERVERS = f"--rollout-backend megatron --rollout-python {PYTHON} --rollout-num-gpus 2"
ONE_STEP = "--global-batch-size 16 --use-dynamic-batch-size --max-tokens-per-gpu 256"


def check_weights(saves, expected, rtol=0.0, atol=0.0):
    got, expected = weights(saves, ROLLOUTS - 1), weights(expected, ROLLOUTS - 1)
    assert expected
    torch.testing.assert_close({name: got[name] for name in expected}, expected, rtol=rtol, atol=atol)


def check_norms(run, expected, steps_per_rollout=2, rel=0.0):
    """Compare each rollout's mean gradient norm with those that Miles alone has printed for its steps."""
    printed = [metrics_in(line) for line in (expected.parents[1] / "log").read_text().splitlines()]
    steps = {line["train/step"]: line["train/grad_norm"] for line in printed if "train/grad_norm" in line}
    assert sorted(steps) == list(range(steps_per_rollout * ROLLOUTS)) and all(steps.values())
    means = map(fmean, itertools.batched((steps[step] for step in sorted(steps)), steps_per_rollout))
    assert run.metrics("train/grad_norm") == pytest.approx(dict(enumerate(means)), rel=rel, abs=0)


def workers(run, kind):
    """Return the live processes of a kind of Ray actor that have written to the launch's output."""
    pids = dict.fromkeys(map(int, re.findall(rf"\({kind}\w* pid=(\d+)\)", run.log.read_text())))
    own = {process.pid: process for process in job_processes()}
    return [own[pid] for pid in pids if pid in own]


def ranks(run):
    return workers(run, "LoggedRank")


def servers(run):
    """Return the processes that Miles has started as its servers."""
    started = [child for actor in workers(run, "CommandActor") for child in actor.children()]
    return list(with_word("megatron_rollout.serve", started))


def port_of(server):
    words = server.cmdline()
    return int(words[words.index("--port") + 1])


def endings(run):
    return [(event["outcome"], event.get("saved")) for event in run.events("launch_ended")]


@pytest.mark.contract
def test_a_killed_rank_and_lean_steps_train_the_weights_of_miles_alone(experiment, alone):
    run = experiment(TRAIN_ONLY, KL)
    with run.launched(""), run.held_in(4) as wait:
        wait()
        ranks(run)[0].kill()
        run.until(lambda: run.events("cell_dead"))
    assert [outcome for outcome, _ in endings(run)] == ["restarting"]
    assert [event["outcome"] for event in run.events("place")] == ["serving", "failed", "serving"]
    assert audit(run.events()).problems == [] and run.events()[-1].kind == "run_finished"
    check_norms(run, alone(KL))
    check_weights(run.saves, alone(KL))
    assert {0} <= run.metrics("train/kl_loss").keys() < set(range(ROLLOUTS)), "lean rollouts omit the reference"


def provider(pre_process=True, post_process=True, vp_stage=None, *, args):
    """Build Miles' usual model, as Qwen4's provider does."""
    from miles.backends.megatron_utils.model_provider import get_model_provider_func

    build = get_model_provider_func(type(args).model_validate(dict(args) | {"custom_model_provider_path": None}))
    return build(pre_process=pre_process, post_process=post_process, vp_stage=vp_stage)


def test_an_offloaded_run_with_a_model_provider_omits_its_idle_work_and_reports_that(experiment, tmp_path):
    """Miles alone keeps both idle passes and all samples, and neither freezes nor retains anything."""
    job = make_job(tmp_path, rollouts=ROLLOUTS)
    for rollout in range(ROLLOUTS):
        saved = torch.load(job / f"{rollout}.pt")
        for sample in saved["samples"][:8]:
            sample["reward"] = 1.0
        torch.save(saved, job / f"{rollout}.pt")
    script = (
        f"{TRAIN_ONLY} {KL} --global-batch-size 16 --offload-train --custom-model-provider-path {__name__}.provider"
    )
    run, stock = (experiment(script, job=job, TESTBED_BFLOAT16="1") for _ in range(2))
    del stock._command[1:3]
    with stock.launched("", diff=f"--save {stock.saves} --save-interval 100"):
        pass
    run.launch("--recovery-save-interval 2")
    check_weights(run.saves, stock.saves)
    check_norms(run, stock.saves, steps_per_rollout=1)
    assert "perf/log_probs_time" in stock.log.read_text() and "perf/log_probs_time" not in run.log.read_text()
    assert "rows_without_gradient=8" in run.log.read_text() and "rows_without_gradient=8" not in stock.log.read_text()
    assert "the offload buffer is kept" in run.log.read_text()
    assert list(run.metrics("lean/has_omitted").values()) == [0, 1, 1, 0, 1, 1]
    assert list(run.metrics("lean/saved_time")) == list(run.metrics("lean/saved_ratio")) == [4, 5]
    assert all(0.3 < share < 0.7 for share in run.metrics("rollout/zero_advantage_share").values())


@pytest.mark.contract
def test_the_servers_need_the_admin_token_and_a_killed_one_is_replaced_within_the_launch(experiment, nodes):
    run = experiment(SERVERS, QUICK, "--custom-rm-path experiment.reward --num-rollout 200")
    with run.launched("", STOPPED):
        run.until(lambda: run.events("committed"))
        url = f"http://127.0.0.1:{port_of(servers(run)[0])}/continue_generation"
        assert httpx.post(url, json={}, trust_env=False).status_code == 401
        servers(run)[0].kill()
        run.until_replaced(updates=2)
        run.stop()
    assert len(run.events("run_started")) == 1 and "never retrieved" not in run.log.read_text()
    run.check_nothing_is_lost(run.events()[-1]["saved"])
    assert max(run.metrics("train/train_rollout_logprob_abs_diff").values()) < 1e-5
    token = (run.run / "admin_token").read_bytes()
    files = [*run.folder.rglob("*"), *Path(nodes.environment["RAY_TMPDIR"]).glob("ray/session_latest/logs/**/*")]
    assert [file.name for file in files if file.is_file() and token in file.read_bytes()] == ["admin_token"]


@pytest.mark.slow
def test_a_server_that_dies_within_the_broadcast_of_our_cell_costs_no_rollout(experiment, tmp_path):
    """The control API makes the only cell one of ours. The broadcast fails in that cell too, so the run restarts."""
    live = f"--rollout-python {breakable(tmp_path)} --custom-rm-path experiment.reward --num-rollout 200"
    run = experiment(SERVERS, QUICK, live, gpus=2)
    with run.launched("--control-port 0", STOPPED):
        run.until(lambda: run.events("committed"))
        (tmp_path / "fault").write_text("refit SIGKILL\n")
        run.until(lambda: run.events("restored"))
        trained = len(run.events("accepted"))
        run.until(lambda: len(run.events("accepted")) > trained + 1)
        run.stop()
    assert [event["side"] for event in run.events("cell_dead")].count("rollout") == 1
    run.check_nothing_is_lost(run.events()[-1]["saved"])
    assert max(run.metrics("train/train_rollout_logprob_abs_diff").values()) < 1e-5


def test_a_server_that_fails_in_its_start_ends_the_launch_with_its_error(experiment, tmp_path):
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\ncase "$*" in *--model-path*) echo no GPU >&2; exit 1;; esac\nexec {PYTHON} "$@"\n')
    python.chmod(0o755)
    run = experiment(SERVERS, f"--rollout-num-gpus 1 --rollout-python {python}")
    with run.launched("", 1, diff=" "):
        pass
    assert "rollout server 0 has exited in its start (no GPU)" in run.log.read_text()


@pytest.mark.slow
@pytest.mark.parametrize("layout", [COLOCATED, f"{SERVERS} {QUICK}"], ids=["colocated", "separate"])
def test_a_run_outlasts_a_stop_a_killed_server_cell_and_driver_and_a_stopped_rank(experiment, alone, layout):
    """The faults come in this order, in the generation of rollouts 1 to 5."""
    run = experiment(SYNTHETIC, layout, "--cell-progress-timeout 10")
    is_colocated = layout == COLOCATED
    with run.held_in(1) as wait, run.launched("", STOPPED):
        wait()
        run.stop()
    with run.held_in(4) as wait_for_driver, run.launched("", -signal.SIGKILL):
        with run.held_in(3) as wait_for_cell:
            with run.held_in(2) as wait:
                wait()
                servers(run)[0].kill()
                run.until(lambda: len(endings(run)) == 2 or run.events("cell_restarted"))
            wait_for_cell()
            before = len(endings(run))
            ranks(run)[-1].kill()
            run.until(lambda: len(endings(run)) > before)
        wait_for_driver()
        run.driver.kill()
    with run.launched(""), run.held_in(5) as wait:
        wait()
        ranks(run)[-1].suspend()
    assert endings(run)[:-2] == [("stopped", 0), *[("restarting", 1)] * is_colocated]
    assert [outcome for outcome, _ in endings(run)[-2:]] == ["restarting"] * 2
    assert len(run.events("run_started")) == 5 + is_colocated
    deaths = [(event["side"], event["cause"]) for event in run.events("cell_dead")]
    assert deaths == [("rollout", "exit"), ("trainer", "exit"), ("trainer", "hang")]
    assert audit(run.events()).problems == []
    check_norms(run, alone())
    check_weights(run.saves, alone())


@pytest.mark.slow
def test_a_stopped_colocated_server_costs_a_restart_and_no_rollout(experiment, alone):
    run = experiment(SYNTHETIC, COLOCATED, "--rollout-silence-timeout 10")
    with run.launched(""), run.held_in(2) as wait:
        wait()
        (launcher,) = servers(run)  # Its first rank answers the requests.
        port = port_of(launcher)
        sockets = (one for one in psutil.net_connections() if one.status == "LISTEN" and one.laddr.port == port)
        (server,) = (
            process for pid in {one.pid for one in sockets} for process in job_processes() if process.pid == pid
        )
        server.suspend()
        run.until(lambda: run.events("launch_ended"))
    assert (
        endings(run) == [("restarting", 1)] and "answered no request for 10 s" in run.events("cell_dead")[0]["detail"]
    )
    assert not server.is_running() or server.status() == psutil.STATUS_ZOMBIE
    run.check_nothing_is_lost(ROLLOUTS - 1)
    check_weights(run.saves, alone())


@pytest.mark.slow
def test_a_colocated_critic_resumes_after_a_stop(experiment, alone):
    run = experiment(SYNTHETIC, COLOCATED, "--advantage-estimator ppo --save-interval 2")
    with run.held_in(3) as wait, run.launched("", STOPPED):
        wait()
        run.stop()
    run.check_nothing_is_lost(2)
    run.launch("")
    assert "Changes" not in run.plan()
    run.check_nothing_is_lost(ROLLOUTS - 1)
    for suffix in ("", "_critic"):
        check_weights(f"{run.saves}{suffix}", f"{alone('--advantage-estimator ppo --no-offload-train')}{suffix}")


@pytest.mark.slow
def test_miles_own_cells_heal_a_killed_one_within_the_launch(experiment, alone):
    run = experiment(TRAIN_ONLY, ONE_STEP, QUICK, gpus=2, TESTBED_BFLOAT16="1")
    with run.launched("--use-fault-tolerance --ft-components train"), run.held_in(4) as wait_for_later:
        with run.held_in(2) as wait:
            wait()
            ranks(run)[0].kill()
        wait_for_later()
        run.until(lambda: run.events("cell_restarted"))
        time.sleep(7)  # Miles' controller looks for new cells every five seconds.
    assert audit(run.events(), heals=1).problems == [] and not endings(run)
    # Miles' cells need bfloat16, and sum their gradients in another order. So a weight may round to the next number.
    expected, spacing = alone(ONE_STEP, TESTBED_BFLOAT16="1"), torch.finfo(torch.bfloat16).eps
    check_norms(run, expected, steps_per_rollout=1, rel=spacing / 4)
    check_weights(run.saves, expected, rtol=spacing, atol=1e-3)


@pytest.mark.slow
def test_an_adapter_resumes_after_a_stop(experiment, alone):
    lora = "--lora-rank 4 --lora-alpha 8 --target-modules o_proj,down_proj"
    run = experiment(SYNTHETIC, SERVERS, "--rollout-num-gpus 1", lora)
    with run.held_in(3) as wait, run.launched("", STOPPED):
        wait()
        run.stop()
    run.launch("")
    run.check_nothing_is_lost(ROLLOUTS - 1)
    got, expected = (
        load_file(f"{saves}/iter_0000005/adapter/adapter_model.safetensors") for saves in (run.saves, alone(lora))
    )
    assert expected and all(torch.equal(got[name], expected[name]) for name in expected)


def interpret(args):
    """Run in each train actor."""
    use_interpreter()


@pytest.mark.slow
def test_true_on_policy_is_exact_with_a_nucleus_and_scaled_rope(experiment, tmp_path):
    path = make_job(tmp_path / "job") / "hf/config.json"
    config = json.loads(path.read_text())
    config["rope_parameters"] |= dict(rope_type="yarn", factor=4.0, original_max_position_embeddings=64)
    path.write_text(json.dumps(config))
    sizes = (
        "--num-rollout 2 --rollout-batch-size 2 --rollout-max-response-len 4 --micro-batch-size 4 --rollout-num-gpus 1"
    )
    nucleus = "--rollout-temperature 0.8 --rollout-top-p 0.9 --rollout-top-k 8 --use-miles-router"
    hooks = f"--custom-megatron-init-path {__name__}.interpret --custom-rm-path experiment.reward"
    with servers_python() as python:
        options = f"{SERVERS} --rollout-python {python} --data-pad-size-multiplier 8 --true-on-policy"
        (run := experiment(options, sizes, nucleus, hooks, job=path.parents[1])).launch("")
    assert run.metrics("train/train_rollout_logprob_max_diff") == {0: 0.0, 1: 0.0}
    assert all(run.metrics("train/grad_norm").values())
