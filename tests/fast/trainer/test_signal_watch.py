"""A run whose rewards favor no response says so, with the likely cause and a sample."""

import pytest

from trainer_hooks.trainer.advice import SignalWatch
from trainer_hooks.trainer.data import Sample
from trainer_hooks.trainer.options import parse_args
from trainer_hooks.trainer.rollout import convert_samples_to_train_data

ARGS = {name: parse_args(["--advantage-estimator", name]) for name in ("grpo", "ppo")}


def show(watch, rewards, estimator="grpo", **fields):
    """Show the watch a rollout of groups of two."""
    own = dict(label="42", response_length=1, status=Sample.Status.COMPLETED)
    samples = [
        Sample(index=i, group_index=i // 2, reward=reward, **own | {"response": f"It is {i}"} | fields)
        for i, reward in enumerate(rewards)
    ]
    watch.see(samples, convert_samples_to_train_data(ARGS[estimator], samples))


@pytest.mark.parametrize(
    ("rewards", "fields", "cause"),
    [
        ([0, 0, 0, 0], {}, "expects another format"),
        ([0, 0, 0, 0], {"estimator": "ppo"}, "expects another format"),
        ([0, 0, 0, 0], {"status": Sample.Status.TRUNCATED}, "raise --rollout-max-response-len"),
        ([0, 0, 0, 0], {"response_length": 0}, "the prompts fill the context"),
        ([0, 1, 0, 1], {"remove_sample": True}, "removes the samples"),
        ([0, 0, 1, 1], {"response": "It is 0"}, "identical"),
        ([0, 0, 1, 1], {}, "too easy"),
    ],
)
def test_the_third_rollout_without_a_signal_gets_the_warning(caplog, rewards, fields, cause):
    watch, counts = SignalWatch(100), []
    for _ in range(30):
        show(watch, rewards, **fields)
        counts.append(len(caplog.messages))
    assert counts == [0, 0, *[1] * 27, 2]
    assert cause in caplog.messages[0] and "the response 'It is 0' with the label '42' got 0" in caplog.messages[0]


def test_any_signal_restarts_the_count(caplog):
    watch = SignalWatch(100)
    for rewards in [[0, 0, 0, 0], [0, 0, 0, 0], [0, 0, 0, 1]] * 3:
        show(watch, rewards)
    for reward in (0, 0, 1, 1, 0):  # With a critic, rewards that differ between rollouts are a signal too.
        show(watch, [reward], "ppo")
    assert caplog.messages == []


def test_a_run_of_two_rollouts_is_warned_at_its_end(caplog):
    watch = SignalWatch(2)
    for count in range(2):
        show(watch, [0, 0])
        assert len(caplog.messages) == count
