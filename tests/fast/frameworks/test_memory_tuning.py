"""What --tune-memory decides from given figures of memory, and what later launches make of its events."""

from argparse import Namespace

import pytest
from test_step_advice import GB, H100, H200, STOCK, TIMES

from trainer_hooks.events.log import EventLog, read_events
from trainer_hooks.frameworks.driver import memory_tuning
from trainer_hooks.frameworks.driver.growth import PlannedRestart
from trainer_hooks.frameworks.driver.memory_tuning import MemoryTuning, decide
from trainer_hooks.frameworks.driver.step_advice import memory_savings
from trainer_hooks.frameworks.launcher.memory_flags import longest_micro_batch
from trainer_hooks.frameworks.options.trainer_memory import KEEP_ACTIVATIONS, STAY_ON_GPU

BOTH = [KEEP_ACTIVATIONS, STAY_ON_GPU]
OOM = "OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB"
ATTEMPT = dict(role="actor", rollout_id=5, step_index=0, quorum_id=0, attempt=0)


@pytest.mark.parametrize(
    ("rank", "tokens", "rollouts_left", "times", "flags"),
    [
        (H200, 9216, 100, TIMES, BOTH),
        (H100, 9216, 100, TIMES, [KEEP_ACTIVATIONS]),
        # 18 GB stay, and the 10 GB of a step and 20 GB of activations grow with the tokens, up to 85 % of 150 GB.
        (H200, 33000, 100, TIMES, BOTH),
        (H200, 34000, 100, TIMES, [STAY_ON_GPU]),
        (H100, 34000, 100, TIMES, []),
        (H200._replace(tokens=0), 9216, 100, TIMES, [STAY_ON_GPU]),
        (H200._replace(peak=110 * GB), 1024, 100, TIMES, [STAY_ON_GPU]),
        # A rollout gains 10 s and 8 s, which must come to twice the restart's 300 s.
        (H200, 9216, 34, TIMES, BOTH),
        (H200, 9216, 33, TIMES, []),
        (H200, 9216, 100, TIMES._replace(generation_s=99), []),
    ],
)
def test_the_flags_fit_the_longest_micro_batch_and_repay_the_restart(rank, tokens, rollouts_left, times, flags):
    savings = memory_savings(Namespace(**STOCK), [rank], times, tokens)
    assert decide(savings, times, rollouts_left, restart_s=300)[0] == flags


@pytest.mark.parametrize(
    ("given", "tokens"),
    [
        (dict(rollout_max_response_len=4096), 9216),
        (dict(), 9728),
        (dict(max_seq_len=9300), 9472),
        (dict(rollout_max_response_len=32768, context_parallel_size=2), 17152),
        (dict(use_dynamic_batch_size=False, micro_batch_size=2), 19456),
    ],
)
def test_the_longest_micro_batch_follows_from_the_options_and_the_longest_prompt(given, tokens):
    options = dict(rollout_max_response_len=8192, use_dynamic_batch_size=True, max_tokens_per_gpu=9216)
    options |= dict(context_parallel_size=1, tensor_model_parallel_size=2, data_pad_size_multiplier=128)
    assert longest_micro_batch(Namespace(**options | given), prompt_tokens=1500) == tokens


@pytest.fixture
def launch(tmp_path, monkeypatch):
    """Return a function that measures on one GPU, and then logs `events`. It returns the flags that the launch had."""
    monkeypatch.setattr(memory_tuning, "_REPAID", 0)
    path = tmp_path / "events.jsonl"

    def run(rank, *events, tp=1, tokens=9216, **failure):
        with EventLog(path) as log:
            tuning = MemoryTuning({"tensor_model_parallel_size": tp}, tokens, read_events(path))
            try:
                tuning.begin(log, 100, [rank] if tuning.flags else [])
                tuning.consider(memory_savings(Namespace(**STOCK), [rank], TIMES, tokens), TIMES, [rank])
            except PlannedRestart as restart:
                assert "drops" in str(restart) and rank.gpu in str(restart)
            for kind, fields in events:
                log.append(kind, **fields)
            tuning.note_failure("", **failure)
            tuning.record(log)
        return tuning.flags

    return run


def death(side, detail):
    return "cell_dead", dict(side=side, cell=0, incarnation=1, cause="exit", detail=detail)


def test_later_launches_keep_the_flags_until_the_layout_or_the_gpus_change(launch):
    assert [launch(H200) for _ in range(3)] == [[], BOTH, BOTH]
    assert [launch(H200, tp=2), launch(H200, tokens=34000), launch(H200, tokens=34000)] == [[], [], [STAY_ON_GPU]]
    assert [launch(H100) for _ in range(4)] == [BOTH, [], [KEEP_ACTIVATIONS], [KEEP_ACTIVATIONS]]


@pytest.mark.parametrize(
    ("rank", "event", "is_dropped"),
    [
        (H200, death("trainer", OOM), True),
        (H200, ("decision", dict(**ATTEMPT, decision="discard", votes=[[0, ""], [1, OOM]])), True),
        (H200, ("refit", dict(version=1, trainer_cell=0, rollout_cell=0, ok=False, cause=OOM)), True),
        (H200, death("rollout", "it exited with status 1"), True),
        (H100, death("rollout", "it exited with status 1"), False),  # This trainer is offloaded.
        (H200, death("trainer", "it was killed by SIGKILL"), False),
    ],
)
def test_a_lack_of_memory_drops_the_flags_for_good_on_those_gpus(launch, rank, event, is_dropped):
    launch(rank)
    flags = launch(rank, event)
    assert flags and [launch(rank) for _ in range(3)] == [[] if is_dropped else flags] * 3
    if is_dropped:
        assert [launch(rank._replace(gpu="B200")) for _ in range(2)] == [[], flags]


def test_lost_trainers_drop_only_flags_that_have_never_trained(launch):
    launch(H200)
    launch(H200, ("committed", dict(**ATTEMPT, samples=[])))
    assert [launch(H200, of_trainer=True), launch(H200)] == [BOTH, BOTH]
    assert [launch(H200, tp=2), launch(H200, tp=2, of_trainer=True), launch(H200, tp=2)] == [[], BOTH, []]
