"""The advice on --save-interval."""

import math
import re
from types import SimpleNamespace

import pytest

from trainer_hooks.frameworks.checkpoints import advice
from trainer_hooks.frameworks.checkpoints.advice import DAY_S, Advisor, SaveCosts


@pytest.mark.parametrize("stall_s", [5.0, 60.0, 900.0])
@pytest.mark.parametrize("between_s", [DAY_S, 7 * DAY_S])
def test_synchronous_saves_follow_dalys_formula(stall_s, between_s):
    ratio = stall_s / (2 * between_s)
    period_s = math.sqrt(2 * stall_s * between_s) * (1 + math.sqrt(ratio) / 3 + ratio / 9) - stall_s
    assert SaveCosts(30.0, stall_s).best_interval(between_s) == pytest.approx(period_s / 30.0, abs=1)


def test_an_asynchronous_save_gets_the_time_to_finish():
    assert [SaveCosts(1200.0, 10.0, write_s).best_interval(DAY_S) for write_s in (0.0, 1000.0, 5900.0)] == [1, 1, 5]


def test_the_advice_comes_once_from_steps_without_their_saves(monkeypatch, caplog):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(advice, "time", SimpleNamespace(monotonic=lambda: clock.now))
    advisor = Advisor()
    for rollout in range(9):
        clock.now += 1200.0 if rollout else 5000.0
        advisor.note_rollout(SimpleNamespace(save_interval=100), roles=2)
        for role in ("actor", "critic") if rollout % 2 else ():
            clock.now += 450.0
            advisor.note_stall(450.0)
            advisor.note_save(role, 450.0, 0.0)
    assert advisor.costs == SaveCosts(1200.0, 900.0, 0.0)
    (message,) = caplog.messages
    assert re.findall(r"once a (\w+),.*? with --recovery-save-interval (\d+)", message) == [
        ("day", "10"),
        ("week", "27"),
    ]


@pytest.mark.parametrize(
    ("given", "present", "absent"),
    [
        ({}, ["with --recovery-save-interval 3.", "--async-save --use-persistent-ckpt-worker,"], " --save-"),
        ({"use_persistent_ckpt_worker": True}, ["With --async-save,"], "worker"),
        ({"save_retain_interval": 100, "save_hf": "hf"}, ["with --recovery-save-interval 3."], " --save-"),
        ({"save_interval": 3}, ["no other --recovery-save-interval would pay"], "would cost"),
        ({"save_interval": 5, "recovery_save_interval": 3}, ["would pay", "without --recovery-save"], " --save-"),
        ({"custom_megatron_post_save_hook_path": "own.hook"}, [], "--async-save"),
        ({"async_ckpt_use_cpu_shm": False, "offload_train": True}, [], "--async-save"),
        ({"async_ckpt_use_cpu_shm": False}, ["--async-save"], "untested"),
        ({"async_save": True}, ["in the background"], "With --async-save"),
        ({"lora_rank": 8}, [], "--async-save"),
        ({"optimizer_cpu_offload": True}, ["with --optimizer-cpu-offload are untested on a GPU"], "background"),
    ],
)
def test_the_options_to_add(given, present, absent):
    text = advice.advice(SaveCosts(1200.0, 60.0), SimpleNamespace(**{"save_interval": 20} | given))
    assert all(words in text for words in present) and absent not in text


@pytest.mark.parametrize("async_save", [False, True])
def test_a_simulated_run_measures_its_times_and_predicts_its_goodput(async_save):
    from simulation import save_intervals
    from simulation.patching import simulated

    with simulated():
        run = save_intervals.simulate_interval(2, 300.0, async_save)
    expected = (1200.0, 22.0, 298.0) if async_save else (1200.0, 323.0, 0.0)
    assert (run.costs.step_s, run.costs.stall_s, run.costs.write_s) == pytest.approx(expected, abs=5)
    restart = save_intervals.START_S / DAY_S
    assert 1 - run.costs.loss(2, DAY_S) - restart == pytest.approx(run.goodput(DAY_S), abs=0.005)
