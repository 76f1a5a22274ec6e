"""Models with recurrent layers equal transformers under a random load, whenever their states are written."""

import random

import numpy as np
import pytest
from published_models import NEMOTRON
from recurrent_load import compare_with_transformers, run_load, write_model

from megatron_rollout.config import EngineConfig
from megatron_rollout.engine.cache.state_writes import WINDOW, RingSize, StateWrites
from megatron_rollout.model.hf_config import architecture_from_config

EVENTS = {"sleep", "update", "abort", "preemption"}
TURNS = 80


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


def _check(ranks, directory, family, algorithm, options):
    checkpoint = write_model(family, algorithm, directory)
    (results, seen, offsets), *_ = ranks.run(
        run_load, checkpoint, options | dict(speculative_algorithm=algorithm), 0, TURNS
    )
    assert not compare_with_transformers(checkpoint, results)
    assert offsets == set(range(WINDOW))
    assert set(+seen) >= EVENTS
    assert not algorithm or min(seen["accepted"], seen["rejected"]) > 100


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("family", "algorithm", "options"),
    [
        ("qwen3_5_text", "mtp", {}),
        ("nemotron_h", "ngram", {}),
        slow("qwen3_next", "ngram", dict(async_scheduling=False)),
        slow("qwen3_next", "mtp", dict(speculative_num_steps=8)),
        slow("qwen3_5_text", None, {}),
        slow("nemotron_h", None, {}),
        slow("qwen3_5_text", "ngram", dict(defer_state_writes=False)),
        slow("nemotron_h", "ngram", dict(defer_state_writes=False)),
    ],
)
def test_a_random_load_equals_transformers(one_rank, tmp_path, family, algorithm, options):
    _check(one_rank, tmp_path, family, algorithm, options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "algorithm", "options"),
    [
        ("qwen3_5_text", "mtp", {}),
        ("qwen3_next", "ngram", {}),
        ("nemotron_h", "ngram", {}),
        ("qwen3_next", "mtp", dict(attention_dp=2)),
        ("nemotron_h", "ngram", dict(attention_dp=2)),
    ],
)
def test_a_random_load_on_two_ranks_equals_transformers(two_ranks, tmp_path, family, algorithm, options):
    _check(two_ranks, tmp_path, family, algorithm, options)


@pytest.mark.slow
@pytest.mark.parametrize(("family", "algorithm"), [("qwen3_5_text", "mtp"), ("nemotron_h", "ngram")])
def test_a_random_load_that_overflows_the_cache_equals_transformers(one_rank, tmp_path, family, algorithm):
    checkpoint = write_model(family, algorithm, tmp_path)
    options = dict(speculative_algorithm=algorithm, blocks=14, snapshots=2, max_requests=4)
    ((results, seen, _),) = one_rank.run(run_load, checkpoint, options, 1, TURNS)
    assert not compare_with_transformers(checkpoint, results) and seen["full cache"]


@pytest.mark.e2e
@pytest.mark.parametrize("fault", ["snapshot", slow("ring"), slow("convolution")])
def test_the_random_load_notices_a_planted_fault(one_rank, tmp_path, fault):
    checkpoint = write_model("qwen3_5_text", "ngram", tmp_path)
    ((results, _, _),) = one_rank.run(run_load, checkpoint, dict(speculative_algorithm="ngram"), 0, TURNS, fault)
    errors = compare_with_transformers(checkpoint, results)
    assert max(errors.values(), default=0) > 1e-2


@pytest.mark.parametrize("most_drafts", range(9))
def test_a_ring_holds_all_unwritten_tokens_and_no_unverified_token_is_written(most_drafts):
    """The host plans a step before it learns how many draft tokens the previous step has accepted."""
    drafting = dict(speculative_algorithm="ngram", speculative_num_steps=most_drafts) if most_drafts else {}
    recurrent = architecture_from_config(next(iter(NEMOTRON.values()))).recurrent
    size, writes, rng = RingSize.of(recurrent, EngineConfig(**drafting)), StateWrites(1), random.Random(0)

    def plan(cached, count, decoding):
        return writes.plan(np.array([0]), np.array([cached]), np.array([count]), decoding)[0]

    position, unknown, fullest, written_steps = plan(0, 13, 0)[1], 0, 0, 0
    for _ in range(4000):
        drafts = rng.choice((rng.randint(0, most_drafts), most_drafts))
        before, after = plan(position - unknown, drafts + 1, 1)
        assert before <= after <= position
        fullest, written_steps = max(fullest, position + drafts + 1 - before), written_steps + (after > before)
        unknown = rng.choice((rng.randint(0, drafts), drafts))
        position += unknown + 1
    assert fullest == size.updates
    assert most_drafts or written_steps == 4000 // WINDOW - 1
