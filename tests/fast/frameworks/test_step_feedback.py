"""The driver warns about rewards that favor no response, and reports what --lean-steps has saved."""

import logging
import random
import sys
from argparse import Namespace

import pytest

from trainer_hooks.events.log import Event
from trainer_hooks.frameworks.batches.cell_data import Skipped
from trainer_hooks.frameworks.driver import skipping
from trainer_hooks.frameworks.driver.lean_gain import LeanGain
from trainer_hooks.frameworks.driver.skipping import IS_LEAN, SKIPPED, Omissions
from trainer_hooks.frameworks.driver.step_feedback import StepFeedback
from trainer_hooks.frameworks.options.lean_steps import OMITS_ZEROS
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.samples.zero_advantages import HAS_OMITTED, SAVED_RATIO, SAVED_TIME, StepTimes

STOCK = dict(num_trainer_cells=1, compute_advantages_and_returns=True, advantage_estimator="grpo", rm_type="deepscaler")
STOCK |= dict(loss_type="policy_loss", use_kl_loss=True, kl_loss_coef=0.0, kl_coef=0.0, keep_old_actor=False)
STOCK |= dict(rollout_batch_size=2, n_samples_per_prompt=8, global_batch_size=16, calculate_per_token_loss=False)
STOCK |= dict.fromkeys(("use_rollout_logprobs", "get_mismatch_metrics", "use_routing_replay"), False)
ROUNDED = skipping._rounded_zeros(0.1, 8)[2]
STEPS = [range(16)]


def batch_of(raw_rewards, rewards=(0.0,) * 16, **columns):
    return dict(rollout_ids=range(16), tokens=[range(10)] * 16, raw_reward=raw_rewards, rewards=rewards, **columns)


UNSOLVED, HALF_EQUAL = batch_of([0] * 16), batch_of([0] * 8 + [0, 1] * 4, [0.0] * 8 + [-1.0, 1.0] * 4)


@pytest.fixture
def run(monkeypatch, caplog):
    """Provide a function that returns the `lean/` metrics of these batches, and the messages after each."""
    caplog.set_level(logging.INFO)

    def without(args, batch, steps, rows, timeout_s):
        return batch | {SKIPPED: Skipped([sorted(rows)], [], [], 16, 16 - len(rows))} if rows else batch

    monkeypatch.setattr(skipping, "without", without)

    def train(batches, **given):
        args = Namespace(**STOCK | given)
        Settings(args).supports_lean_steps = True
        omissions = Omissions(args, "actor", list)
        omissions.check_model()
        feedback, rows, messages = StepFeedback(args, omissions, list), [], []
        for rollout, batch in enumerate(batches):
            caplog.clear()
            marked = omissions.mark(rollout, batch, STEPS, 1.0)
            trainer_s = 16.0 - len(skipping._skipped_rows(marked))
            times = StepTimes(trainer_s + 4, 4, trainer_s, 4, trainer_s=trainer_s)
            rows.append(feedback.lean_metrics(marked, STEPS, times))
            feedback.comment(marked, times, is_last=rollout + 1 == len(batches))
            messages.append(" ".join(caplog.messages))
        return rows, messages

    return train


@pytest.mark.parametrize(
    ("batch", "given", "cause"),
    [
        (UNSOLVED, {}, "expects another format, or the task is too hard. --rm-type deepscaler gives 0"),
        (UNSOLVED, dict(lean_steps=True, rm_type="math"), "Check --rm-type and --label-key"),
        (UNSOLVED, dict(advantage_estimator="ppo"), "expects another format"),
        (batch_of([0] * 16, truncated=[1] * 16), {}, "raise --rollout-max-response-len"),
        (batch_of([1.0] * 8 + [0.1] * 8, [0.0] * 8 + [ROUNDED] * 8), {}, "too easy"),
        (batch_of([0, 1] * 8), dict(n_samples_per_prompt=1), "the baseline cancels every reward"),
        (UNSOLVED, dict(rollout_temperature=0), "Greedy"),
    ],
)
def test_the_third_rollout_without_a_signal_gets_a_warning_and_nothing_about_speed_follows(run, batch, given, cause):
    _, messages = run([batch] * 12, **given)
    assert [rollout for rollout, message in enumerate(messages) if message] == [2]
    assert "favored no response in the last 3 rollouts" in messages[2] and cause in messages[2]


@pytest.mark.parametrize(
    ("batches", "given"),
    [
        ([UNSOLVED], {}),
        ([UNSOLVED, UNSOLVED, HALF_EQUAL] * 3, {}),
        ([UNSOLVED] * 5, dict(use_opd=True)),
        ([UNSOLVED] * 5, dict(advantage_estimator="on_policy_distillation")),
        ([UNSOLVED] * 5, dict(loss_type="sft_loss")),
        ([UNSOLVED] * 5, dict(custom_advantage_function_path="mine.advantages")),
        ([batch_of([0] * 16, [[0.0, 1.0]] * 16)] * 5, {}),
    ],
)
def test_other_runs_get_no_warning(run, batches, given):
    assert "favored no response" not in "".join(run(batches, **given)[1])


def test_the_hint_comes_once_the_signal_is_back(run):
    _, messages = run([UNSOLVED] * 5 + [HALF_EQUAL] * 3)
    assert [rollout for rollout, message in enumerate(messages) if "Add --lean-steps" in message] == [6]


def test_the_gain_is_logged_by_the_fifth_rollout_after_each_complete_rollout_and_at_the_end(run):
    rows, messages = run([HALF_EQUAL] * 12, lean_steps=True)
    assert [row[HAS_OMITTED] for row in rows] == [0, 1, 1, 0, *[1] * 6, 0, 1]
    assert [row.get(SAVED_TIME) for row in rows[:4]] == [None] * 4
    assert [row[SAVED_TIME] for row in rows[4:]] == pytest.approx([8 * lean for lean in (1, 2, 3, 4, 5, 6, 6, 7)])
    assert [rollout for rollout, message in enumerate(messages) if message] == [4, 10, 11]
    assert messages[4].startswith("--lean-steps has saved about 8.0 s of the trainer's time in 2 rollouts.")
    assert messages[10] == (
        "--lean-steps has saved about 48.0 s of the trainer's time in 8 rollouts. "
        f"They ran {8 * 20 / (6 * 12 + 2 * 20):.2f} times as fast as they would have without it."
    )


@pytest.mark.parametrize(("switches", "saved_s"), [((OMITS_ZEROS,), 24 - 8), ((), 12 - 8)])
def test_what_the_framework_omits_in_every_rollout_counts_only_if_the_option_has_turned_that_on(switches, saved_s):
    """Half of the tokens are trained in 8 s, and a complete rollout adds their reference pass of 4 s."""
    args = Namespace(**STOCK | {OMITS_ZEROS: True}, lean_steps=True)
    Settings(args).supports_lean_steps, Settings(args).lean_switches = True, switches
    feedback = StepFeedback(args, omissions := Omissions(args, "actor", list), list)
    for rollout in range(5):
        batch = omissions.mark(rollout, HALF_EQUAL, STEPS, 1.0)
        row = feedback.lean_metrics(batch, STEPS, StepTimes(20, 4, 0, 0, trainer_s=8 if IS_LEAN in batch else 12))
    assert row[HAS_OMITTED] == 1 and row[SAVED_TIME] == pytest.approx(saved_s)


def test_an_asynchronous_script_gets_only_the_seconds(run, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["train_async.py"])
    rows, messages = run([HALF_EQUAL] * 11, lean_steps=True)
    assert rows[10].keys() == {HAS_OMITTED, SAVED_TIME} and "times as fast" not in messages[10]


@pytest.mark.parametrize("given", [dict(qk_clip=True), dict(skip_zero_advantages=True, use_kl_loss=False)])
def test_a_run_in_which_the_option_omits_nothing_says_so(run, given):
    """What --skip-zero-advantages omits is not a saving of --lean-steps, even if its share changes."""
    without_zeros = batch_of([0, 1] * 8, [-1.0, 1.0] * 8)
    rows, _ = run([*[HALF_EQUAL] * 10, without_zeros], lean_steps=True, **given)
    assert not any(row[HAS_OMITTED] for row in rows) and rows[10][SAVED_TIME] == pytest.approx(0, abs=1e-9)


def modelled_run(seed, omitted_share, is_rough):
    """Return the estimated and the true ratio of 41 rollouts with 3 % of noise, and a slow save before each complete one.

    A rough run retries a step, and then has one cell of two for 12 rollouts.
    """
    rng, gain, saved_s, elapsed_s = random.Random(seed), LeanGain(overlaps=False), 0.0, 0.0
    for rollout in range(41):
        is_lean, tokens = rollout % 10 > 0, rng.randint(800, 1200)
        cells = 1 if is_rough and 15 <= rollout < 27 else 2
        complete_s = tokens / 100 / cells * rng.lognormvariate(0, 0.03) * (3 if rollout < 3 else 1)
        trainer_s = complete_s * (1 - omitted_share * is_lean)
        step_s = trainer_s + 5 + 60 * (not is_lean)
        gain.see(Event(0, 0.0, "attempt", {"role": "actor", "cells": list(range(cells))}))
        if is_rough and rollout in (15, 27):
            gain.see(Event(0, 0.0, *(("decision", {"decision": "discard"}) if rollout == 15 else ("heal", {}))))
            trainer_s += 100
        elif rollout >= 3:
            saved_s, elapsed_s = saved_s + complete_s - trainer_s, elapsed_s + step_s
        gain.note_rollout(is_lean, tokens, StepTimes(step_s, 5, trainer_s, 0, trainer_s=trainer_s))
    return gain.metrics()[SAVED_RATIO], saved_s / elapsed_s


@pytest.mark.parametrize("is_rough", [False, True])
def test_neither_saves_nor_compilation_nor_failures_bias_the_estimate(is_rough):
    for seed in range(50):
        estimate, truth = modelled_run(seed, 0.5, is_rough)
        assert estimate == pytest.approx(truth, rel=0.2)
        assert abs(modelled_run(seed, 0.0, is_rough)[0]) < 0.03
