"""A request gets the same tokens, logprobs and routed experts under load as it does alone, and no KV block leaks."""

from collections import Counter

import conversation_scenarios
import pytest
from drafts import speculative_lives
from engine_scenarios import BLOCK, fill_a_step, gpu_like_engine, live, watch_states
from lora_support import load_adapter, random_adapter
from megatron_ranks import build_rank

from megatron_rollout.engine.cache.cache_size import kv_bytes_per_token
from megatron_rollout.model.hf_config import read_architecture


def _lives(rank, world, checkpoint, seeds, options):
    layout = {name: options[name] for name in ("tp", "pp") if name in options}
    reference = gpu_like_engine(checkpoint, 16, async_scheduling=False, **layout)
    engine = gpu_like_engine(checkpoint, 9, **options)
    for model in (engine.model, reference.model):  # The tiny models' large logits would magnify float32 rounding.
        if model.post_process:
            model.output_layer.weight.data /= 8
    of_states = watch_states(engine) if engine.architecture.recurrent else Counter()
    seen = sum((live(engine, reference, seed) for seed in seeds), Counter())
    return seen + of_states + Counter(preemption=engine.counters.preemptions)


CASES = [
    ("qwen3", dict(max_tokens=BLOCK, kv_cache_management_mode="recompute")),
    ("qwen3_moe", dict(max_tokens=2 * BLOCK + 1)),
    ("deepseek_v3", dict(max_tokens=BLOCK - 1, kv_cache_management_mode="offload")),
    ("qwen3_next", dict(max_tokens=100, kv_cache_management_mode="offload", max_requests=6)),
]
MAMBA = "nemotron_h", dict(max_tokens=100, kv_cache_management_mode="offload", max_requests=6)
EVENTS = {"stop", "length", "abort", "prefix hit", "preemption", "retract", "update", "sleep"}


@pytest.mark.e2e
@pytest.mark.parametrize(("family", "options"), [*CASES, pytest.param(*MAMBA, marks=pytest.mark.slow)])
def test_requests_do_not_affect_each_other(one_rank, checkpoints, family, options):
    (seen,) = one_rank.run(_lives, str(checkpoints[family]), (0, 1, 5), options)
    assert set(seen) >= EVENTS


@pytest.mark.slow
@pytest.mark.parametrize("family", ["gpt_oss", "gemma4_text", "minimax_m2", "olmo3", "nemotron_h-dense"])
def test_the_same_with_other_layers(one_rank, checkpoints, family):
    (seen,) = one_rank.run(_lives, str(checkpoints[family]), (0, 1, 5), dict(max_tokens=BLOCK + 1))
    assert set(seen) >= EVENTS


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "options"),
    [
        ("glm_moe_dsa", dict(max_tokens=100, kv_cache_management_mode="offload")),
        ("deepseek_v32", dict(max_tokens=BLOCK + 1, kv_cache_management_mode="recompute")),
    ],
)
def test_requests_do_not_affect_each_others_selected_keys(one_rank, checkpoints, family, options):
    (seen,) = one_rank.run(_lives, str(checkpoints[family]), (0, 1, 5), options)
    assert set(seen) >= EVENTS


@pytest.mark.e2e
def test_two_tensor_parallel_ranks_stay_in_lockstep(two_ranks, checkpoints):
    family, options = CASES[2]  # This family has MLA, routed experts and a shared expert.
    first, second = two_ranks.run(_lives, str(checkpoints[family]), [1], options | dict(tp=2))
    assert first == second and set(first) >= EVENTS


@pytest.mark.slow
@pytest.mark.parametrize("layout", [dict(tp=2, sequence_parallel=True), dict(pp=2)])
@pytest.mark.parametrize(("family", "options"), [*CASES[1:], MAMBA])
def test_two_ranks_stay_in_lockstep(two_ranks, checkpoints, family, options, layout):
    first, second = two_ranks.run(_lives, str(checkpoints[family]), [0], options | layout)
    assert first == second and first["prefix hit"]


def _full_pool(rank, world, checkpoint, seeds):
    return speculative_lives(checkpoint, seeds, dict(max_requests=4, max_tokens=4 * BLOCK), tp=world)


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("family", "seeds"), [("nemotron_h", [0]), pytest.param("qwen3_next", range(4), marks=pytest.mark.slow)]
)
def test_requests_arrive_at_a_pool_full_of_snapshots_with_drafts_on_two_ranks(two_ranks, checkpoints, family, seeds):
    """The pool has only the four slots that a full batch needs."""
    first, second = two_ranks.run(_full_pool, str(checkpoints[family]), seeds)
    assert first == second and set(first) >= {"arrival at a full pool", "prefix hit", "preemption", "sleep"}, first


def _conversations(rank, world, checkpoint, options):
    layout = {name: options[name] for name in ("tp",) if name in options}
    reference = gpu_like_engine(checkpoint, 16, async_scheduling=False, **layout)
    engine = gpu_like_engine(checkpoint, 14, max_hold_steps=30, **options)
    for model in (engine.model, reference.model):
        model.output_layer.weight.data /= 8
    return conversation_scenarios.converse(engine, conversation_scenarios.scripts(reference, seed=0), seed=0)


@pytest.mark.e2e
@pytest.mark.parametrize(("family", "options"), [CASES[0], CASES[3]])
def test_returning_conversations_do_not_affect_each_other(one_rank, checkpoints, family, options):
    (seen,) = one_rank.run(_conversations, str(checkpoints[family]), options | dict(max_tokens=4 * BLOCK))
    assert set(seen) >= conversation_scenarios.EVENTS


@pytest.mark.e2e
def test_two_tensor_parallel_ranks_hold_the_same_requests(two_ranks, checkpoints):
    first, second = two_ranks.run(_conversations, str(checkpoints["qwen3"]), dict(tp=2, max_tokens=4 * BLOCK))
    assert first == second and set(first) >= conversation_scenarios.EVENTS


def _conversations_with_an_adapter(rank, world, checkpoint):
    sizes = dict(block_size_tokens=BLOCK, max_sequence_length=512, max_tokens=4 * BLOCK, max_requests=8)
    size = 15 * BLOCK * kv_bytes_per_token(read_architecture(checkpoint), tp=1, pp=1, dtype="float32") / 2**30
    alone, crowded = (build_rank(checkpoint, buffer_size_gb=size, max_hold_steps=30, **sizes) for _ in range(2))
    for rollout in (alone, crowded):
        rollout.engine.model.output_layer.weight.data /= 8
    without = conversation_scenarios.scripts(alone.engine, seed=0, count=1)
    for rollout in (alone, crowded):
        load_adapter(rollout, random_adapter(rollout, 0))
    scripts = conversation_scenarios.scripts(alone.engine, seed=0)
    assert scripts[0][0][1].logprobs != without[0][0][1].logprobs
    return conversation_scenarios.converse(crowded.engine, scripts, seed=0)


@pytest.mark.e2e
def test_conversations_return_to_a_model_with_an_adapter(one_rank, checkpoints):
    (seen,) = one_rank.run(_conversations_with_an_adapter, str(checkpoints["qwen3"]))
    assert set(seen) >= conversation_scenarios.EVENTS


def _full_steps(rank, world, checkpoint):
    engine, reference = gpu_like_engine(checkpoint, 200, max_requests=64), gpu_like_engine(checkpoint, 16)
    return [fill_a_step(engine, reference, seed, excess) for seed, excess in enumerate((-1, 0, 1))]


def test_a_step_may_fill_the_default_token_budget(one_rank, checkpoints):
    assert one_rank.run(_full_steps, str(checkpoints["qwen3"])) == [[True] * 3]
