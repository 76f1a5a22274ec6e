"""Models with recurrent layers equal transformers under a random load, whenever their states are written."""

import random

import numpy as np
import pytest
import transformers
from engine_scenarios import gpu_like_engine, run_alone
from megatron_ranks import drain
from recurrent_load import BLOCK, VOCABULARY, WINDOW, compare_with_transformers, run_load, write_model
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from megatron_rollout.engine.cache.state_writes import RingSize, StateWrites
from megatron_rollout.model.recurrent_config import GatedDeltaNetConfig, Mamba2Config
from megatron_rollout.types import GenerationRequest, SamplingParams

EVENTS = {"sleep", "update", "abort", "preemption"}
TURNS = 80
LAYERS = [GatedDeltaNetConfig(frozenset({0}), 2, 4, 8, 8, 4), Mamba2Config(frozenset({0}), 4, 8, 2, 8, 4, True)]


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


def _add_tokenizer(checkpoint):
    """Give the model one token for each of the first letters, and an EOS token."""
    backend = Tokenizer(models.BPE({chr(ord("a") + token): token for token in range(VOCABULARY - 1)}, []))
    backend.pre_tokenizer, backend.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    backend.add_special_tokens(["<|end|>"])
    transformers.PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<|end|>").save_pretrained(checkpoint)


def _turn_after_a_dead_end(rank, world, checkpoint):
    """No token spells z, so the response fails while the step that fills its third block is in flight."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(checkpoint)
    engine = gpu_like_engine(
        checkpoint, 12, tokenizer=tokenizer, block_size_tokens=BLOCK, max_sequence_length=128, sampling_noise="gumbel"
    )
    prompt = (1, 2, 3)
    grammar = SamplingParams(regex=f"[a-h]{{{3 * BLOCK - 1 - len(prompt)}}}z", max_new_tokens=100, seed=1)
    engine.check(request := GenerationRequest("failed", prompt, grammar))
    failed = run_alone(engine, request)
    engine.add(turn := GenerationRequest("turn", prompt + failed.output_ids, SamplingParams(max_new_tokens=4, seed=2)))
    return failed.finish_reason, turn, drain(engine)["turn"]


def test_a_failed_response_leaves_the_snapshot_of_its_last_full_block(one_rank, tmp_path):
    checkpoint = write_model("qwen3_5_text", None, tmp_path)
    _add_tokenizer(checkpoint)
    ((reason, turn, output),) = one_rank.run(_turn_after_a_dead_end, checkpoint)
    assert (reason, len(turn.prompt_ids), output.cached_tokens) == ("error", 3 * BLOCK - 1, 2 * BLOCK)
    assert not compare_with_transformers(checkpoint, [(turn, output)])


@pytest.mark.parametrize("most_drafts", range(9))
@pytest.mark.parametrize("recurrent", LAYERS, ids=lambda layer: layer.implementation)
def test_a_ring_holds_all_unwritten_tokens_and_no_unverified_token_is_written(recurrent, most_drafts):
    """The host plans a step before it learns how many draft tokens the previous step has accepted."""
    size, interval = RingSize.for_drafts(recurrent, 1, most_drafts), recurrent.write_interval
    writes, rng = StateWrites(1, interval), random.Random(0)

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
    assert most_drafts or written_steps == 4000 // interval - 1
