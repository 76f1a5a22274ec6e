"""The engine's property test on the CUDA path: with random features, a request gets under load what it gets alone."""

import random
from collections import Counter

import pytest
from drafts import Script
from engine_scenarios import BLOCK, gpu_like_engine, live
from gpu_ranks import rank_pool
from tiny_models import make_model

pytestmark = pytest.mark.timeout(600)

#: In float32, MoE models have no graphs. These have dense attention, windows and Gated DeltaNet.
FAMILIES = ("qwen3", "olmo3", "qwen3_5_text")
FEATURES = dict(
    max_tokens=(BLOCK - 1, BLOCK, 100, 2 * BLOCK + 1),
    max_requests=(6, 8),
    num_cuda_graphs=(1, 2, 4),
    use_cuda_graphs_for_non_decode_steps=(True, True, False),
    async_scheduling=(True, True, False),
    kv_cache_management_mode=("persist", "offload", "recompute"),
    sampling_noise=("uniform", "gumbel"),
    speculative_algorithm=(None, "ngram"),
)


def draw_features(seed, tp):
    rng = random.Random(seed)
    features = {name: rng.choice(values) for name, values in FEATURES.items()}
    if features["speculative_algorithm"]:
        features |= dict(speculative_adaptive=False, speculative_num_steps=rng.randint(1, 4))
    return features | dict(tp=tp, sequence_parallel=tp > 1 and seed % 2 == 0)


def _live(rank, world, checkpoint, seed, features):
    alone = dict(tp=world, async_scheduling=False, max_requests=2, max_tokens=4 * BLOCK, num_cuda_graphs=1)
    reference = gpu_like_engine(checkpoint, 16, **alone, sampling_noise=features["sampling_noise"])
    engine = gpu_like_engine(checkpoint, 9, **features)
    for model in (engine.model, reference.model):  # The tiny models' large logits would magnify float32 rounding.
        model.output_layer.weight.data /= 8
    answers = Script(engine, 0.7).answers if engine.config.draft_tokens else None
    seen = live(engine, reference, seed, count=16, tolerance=5e-5, answers=answers)
    return seen + Counter(accepted=engine.counters.drafts.accepted)


@pytest.mark.parametrize(
    ("seed", "tp"),
    [*((seed, 1) for seed in range(3)), *(pytest.param(seed, 2, marks=pytest.mark.gpus(2)) for seed in range(3, 9))],
)
def test_requests_do_not_affect_each_other(tmp_path, seed, tp):
    features = draw_features(seed, tp)
    print(features)
    checkpoint = str(make_model(FAMILIES[seed % len(FAMILIES)], tmp_path))
    with rank_pool(tp) as pool:
        seen, *others = pool.run(_live, checkpoint, seed, features)
    assert all(other == seen for other in others)
    assert seen["abort"] and bool(seen["accepted"]) == bool(features["speculative_algorithm"])
