"""The tests of the framework's image and the benchmark of whole steps: their verdicts can fail, and their figures add up."""

import importlib
import json
import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from benchmarks import RESULTS, ROOT
from benchmarks.image import bench_steps
from benchmarks.image.jobs import Run
from benchmarks.image.sample_log import log_samples
from trainer_hooks.events.log import Event, EventLog, read_events


@pytest.fixture
def image(monkeypatch):
    """The modules of tests/image, and an empty outcome."""
    monkeypatch.syspath_prepend(ROOT / "tests/image")
    checks, cases, results = map(importlib.import_module, ("checks", "cases", "results"))
    return SimpleNamespace(checks=checks, Case=cases.Case, outcome=results.Outcome())


def run_with(directory, lines):
    directory.mkdir(exist_ok=True)
    (directory / "workers.log").write_text("".join(f"[2026-08-01 10:00:00] model.py:918 - {line}\n" for line in lines))
    return Run(directory, 0, 1)


def steps(name, values):
    return [f"step {step}: {{'train/loss': 0.1, 'train/{name}': tensor({value})}}" for step, value in enumerate(values)]


@pytest.mark.parametrize("command", ["pytest tests/image", "benchmarks.image.bench_steps"])
@pytest.mark.e2e
def test_without_a_gpu_the_command_fails_in_one_line(command):
    environment = os.environ | {"CUDA_VISIBLE_DEVICES": ""}
    done = subprocess.run([sys.executable, "-m", *command.split()], cwd=ROOT, env=environment, capture_output=True)
    (line,) = (done.stdout + done.stderr).decode().strip().splitlines()
    assert done.returncode != 0 and "finds no usable GPU" in line


@pytest.mark.parametrize(
    ("norms", "problems"),
    [
        ([1.3118, 1.4347, 0.9964, 1.0492], 0),  # These two runs with FP8 parameters are from an H200.
        ([1.3118, 1.0506, 0.9977, 0.9798], 2),
        ([1.3118, 1.4347, 0.9964], 1),
        ([1.3118, 1.4347, "nan", 1.0492], 1),
    ],
)
def test_each_step_needs_the_norm_of_the_framework_alone(image, tmp_path, norms, problems):
    alone = run_with(tmp_path / "alone", steps("grad_norm", [1.3117, 1.4321, 0.9965, 1.0542]))
    in_cells = run_with(tmp_path / "cells", [*steps("grad_norm", norms), "step 0: {'train/grad_norm': nan}"])
    image.checks.check_gradients(image.outcome, image.Case("fp8", "--fp8-format e4m3"), in_cells, alone)
    assert len(image.outcome.problems) == problems


def test_gradients_of_zero_prove_nothing(image, tmp_path):
    run = run_with(tmp_path, steps("grad_norm", [0.0] * 4))
    image.checks.check_gradients(image.outcome, image.Case("dense"), run, run)
    assert len(image.outcome.problems) == 4


@pytest.mark.parametrize(
    ("source", "quorums", "passes"),
    [(0, [[0, 1], [0, 1]], True), (None, [[0, 1], [0, 1]], False), (0, [[1], [0, 1]], False), (0, [], False)],
)
def test_a_heal_counts_only_with_later_steps_on_both_cells(image, tmp_path, source, quorums, passes):
    log = EventLog(tmp_path / "events.jsonl")
    log.append("cell_dead", side="trainer", cell=1, incarnation=0, cause="exit")
    log.append("heal", cell=1, incarnation=1, source=source, version=1)
    for rollout, cells in enumerate(quorums):
        attempt = {"role": "actor", "rollout_id": rollout, "step_index": 0, "quorum_id": 1, "attempt": 0}
        log.append("attempt", **attempt, cells=cells)
        log.append("committed", **attempt, samples=[])
    log.close()
    image.checks.check_heals(image.outcome, image.Case("dense"), read_events(tmp_path / "events.jsonl"))
    assert (image.outcome.problems == []) == passes


@pytest.mark.parametrize(
    ("freed_mb", "passes"), [([600, -900, 550, 600], True), ([0, 0, 2000, 0], False), ([600], False)]
)
def test_the_memory_saver_must_free_memory_in_most_pauses(image, tmp_path, freed_mb, passes):
    run = run_with(tmp_path, [f"pause 0: {{'freed_bytes': {freed << 20}}}" for freed in freed_mb])
    image.checks.check_memory_saver(image.outcome, run, is_real=True)
    assert (image.outcome.problems == []) == passes


@pytest.mark.parametrize(("restored", "passes"), [([1], True), ([], False), ([None], False), ([1, 1], False)])
def test_a_run_with_one_cell_must_restart_once_from_a_checkpoint(image, restored, passes):
    class Restored(dict):
        kind = "restored"

    image.checks.check_restart(image.outcome, [Restored(checkpoint=checkpoint) for checkpoint in restored])
    assert (image.outcome.problems == []) == passes


@pytest.mark.parametrize(
    ("saved", "trained", "passes"),
    [(1, [0, 1, 2, 3], True), (None, [0, 1, 2, 3], False), (2, [0, 1, 2, 3], False), (0, [0, 1, 1, 2, 3], False)],
)
def test_a_stop_must_save_all_its_training_with_two_rollouts_to_go(image, saved, trained, passes):
    events = [Event(0, 0.0, "committed", {"role": "actor", "rollout_id": rollout}) for rollout in trained]
    events.append(Event(0, 0.0, "launch_ended", {"outcome": "stopped", "saved": saved}))
    importlib.import_module("stopped_runs").check_stop(image.outcome, events)
    assert (image.outcome.problems == []) == passes


@pytest.mark.parametrize(
    ("noticed", "passes"), [(["the audit says: cell 1 diverged"], True), ([], False), (["no cell was healed"], False)]
)
def test_a_planted_omission_passes_only_as_a_divergence(image, noticed, passes):
    image.outcome.problems = noticed
    image.checks.expect_divergence(image.outcome)
    assert (image.outcome.problems == []) == passes


@pytest.mark.parametrize(
    ("differences", "passes"), [([0.002] * 4, True), ([0.002, 0.02, 0.002, 0.002], False), ([0.002] * 3, False)]
)
def test_the_logprobs_of_every_step_must_be_within_rounding(image, tmp_path, differences, passes):
    run = run_with(tmp_path, steps("train_rollout_logprob_abs_diff", differences))
    image.checks.check_logprobs(image.outcome, image.Case("live", servers="--colocate"), run)
    assert (image.outcome.problems == []) == passes


def test_a_failed_heal_and_a_dirty_audit_are_problems(image, tmp_path):
    with EventLog(tmp_path / "events.jsonl") as log:
        log.append("heal_failed", cell=1, incarnation=1, source=0, cause="timeout")
    events = read_events(tmp_path / "events.jsonl")
    image.checks.check_heals(image.outcome, image.Case("dense"), events)
    assert image.outcome.problems == ["a heal has failed: timeout", "no cell of the actor was healed"]
    image.checks.check_audit(image.outcome, events)
    assert image.outcome.problems[-1].startswith("the audit says")


@pytest.mark.parametrize(
    ("drafts", "policies", "passes"),
    [("aaa", "abc", True), ("abc", "abc", False), ("aaa", "aab", False), ("   ", "abc", False), ("aa", "ab", False)],
)
def test_a_draft_model_must_keep_its_weights_through_two_updates(image, tmp_path, drafts, policies, passes):
    draft_checks, lines = importlib.import_module("draft_checks"), []
    for rollout, (draft, policy) in enumerate(zip(drafts, policies, strict=True)):
        checksums = {"model.norm.weight": policy} | ({} if draft == " " else {"draft.model.norm.weight": draft})
        lines.append(f"weights {rollout}: {draft_checks.by_model(checksums)}")
    draft_checks.check_draft_model(image.outcome, run_with(tmp_path, lines))
    assert (image.outcome.problems == []) == passes


def test_true_on_policy_allows_no_difference(image, tmp_path):
    run = run_with(tmp_path, steps("train_rollout_logprob_max_diff", [0.0, 0.0, 1e-7, 0.0]))
    image.checks.check_logprobs(image.outcome, image.Case("exact", servers="--true-on-policy"), run)
    assert len(image.outcome.problems) == 1


def test_the_benchmark_leaves_out_the_first_step_and_weighs_the_others_by_tokens(tmp_path, capsys):
    def sample(length, verified):
        sizes = dict(response_length=length, tokens=range(10 + length), group_index=verified > 0)
        drafts = SimpleNamespace(spec_verify_ct=verified)
        return SimpleNamespace(**sizes, spec_info=drafts, get_reward_value=lambda args: 1)

    lines = []
    for step, (longest, seconds) in enumerate([(20, 100.0), (20, 1.0), (50, 3.0)]):
        log_samples(step, None, [sample(5, 0), sample(longest, longest // 2)])
        lines.append(f"perf {step}: {{'perf/rollout_time': {seconds}}}")
        lines.append(f"perf {step}: {{'perf/step_time': np.float64({2 * seconds})}}")
    figures = bench_steps.summary(bench_steps.read_steps(run_with(tmp_path, [*lines, capsys.readouterr().out])))
    assert (figures["rollout_tokens_per_s"], figures["step_tokens_per_s"]) == (20, 10)
    assert figures["longest_tokens_per_step"] == 2 > figures["tokens_per_step"]


def test_the_stored_figures_follow_from_the_stored_steps():
    stored = json.loads((RESULTS / "steps-h200.json").read_text())
    runs = {engine: bench_steps.summary(run["each_step"]) for engine, run in stored["runs"].items()}
    figures = bench_steps.headline(runs)
    assert "step_ratio" in figures and figures.items() <= stored.items()
