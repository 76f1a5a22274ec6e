"""Under a random mix of all features, each reply matches transformers, and nothing hangs or is left behind.

CI runs two cases briefly. The release check runs all of them for longer, with the seed in RANDOM_MIX_SEED if that is set.
"""

import os

import pytest
import torch
from dist_utils import wait_for
from random_mix import Mix, Policies
from rank_server import cache_of, rank_server, step_loop

SIZES = dict(max_sequence_length=512, max_tokens=40, max_requests=6, async_scheduling=True)
NGRAM, MTP = dict(speculative_algorithm="ngram"), dict(speculative_algorithm="mtp")
HELD = dict(max_hold_seconds=0.5)
#: A family, the blocks of its KV cache, and further options.
CASES = {
    "dense": ("qwen3", 26, {}),
    "sync": ("llama", 22, dict(async_scheduling=False, max_tokens=17, kv_cache_management_mode="recompute")),
    "ngram": ("qwen3", 26, NGRAM | dict(speculative_adaptive=False)),
    "window": ("gpt_oss", 24, dict(kv_cache_management_mode="offload")),
    "gemma": ("gemma4_text", 24, NGRAM),
    "recurrent": ("qwen3_5_text", 70, {}),
    "recurrent-mtp": ("mtp:qwen3_5_text", 90, MTP),
    "mamba": ("nemotron_h", 120, NGRAM | dict(return_routed_experts=True)),
    "latent-mtp": ("mtp:deepseek_v3", 34, MTP | dict(return_routed_experts=True)),
    "images": ("vlm:qwen3_vl", 26, {}),
    "images-recurrent": ("vlm:qwen3_5", 60, NGRAM),
    "held": ("qwen3", 24, HELD | dict(max_requests=12)),
    "held-recurrent": ("qwen3_5_text", 90, HELD),
    "held-window": ("gpt_oss", 24, HELD | NGRAM | dict(max_requests=12)),
    "tp": ("qwen3", 13, {}),
    "pp": ("mistral", 13, dict(pp=2)),
    "attention-dp": ("qwen3_moe", 26, dict(attention_dp=2)),
}
ON_TWO_RANKS = "tp", "pp", "attention-dp"
_held = set()


def _always_hold(rank, world):
    """Turn the rule for conversations on, whether or not it would pay, and note the turns that it holds."""
    scheduler = step_loop().rank.engine.scheduler

    class Holding(type(scheduler)):
        _holds_back = True

        def next_batch(self):
            _held.update(sample.arrival for sample in self.samples.values() if sample.place[0])
            return super().next_batch()

    _held.clear()
    scheduler.__class__ = Holding


def _held_turns(rank, world):
    return len(_held)


def _leftovers(rank, world):
    engine = step_loop().rank.engine
    tables = engine._samples, engine.scheduler.samples, engine.scheduler.requests, engine.context.reusable_tokens
    return sum(map(len, tables))


def _is_idle(http):
    (load,) = http.get("/get_load").json()
    return not (load["num_reqs"] or load["num_used_tokens"] or load["num_tokens"])


def _check(request, tmp_path, case, seed, updates):
    family, blocks, options = CASES[case]
    pool = request.getfixturevalue("two_ranks" if case in ON_TWO_RANKS else "one_rank")
    torch.manual_seed(seed)
    policies = Policies(family, tmp_path)
    with rank_server(pool, policies.paths[0], **SIZES | cache_of(blocks, policies.paths[0]) | options) as http:
        if case.startswith("held"):
            pool.run(_always_hold)
        mix = Mix(http, policies, seed)
        mix.run(updates)
        wait_for(lambda: _is_idle(http))
        assert not any(pool.run(_leftovers))
    problems = mix.problems()
    print(f"{case}, seed {seed}: {dict(mix.counts)}")
    assert problems == []
    assert mix.counts["scored"] >= updates and mix.counts["tokens"] >= 10 * updates and mix.counts["hits"]
    assert not case.startswith("held") or pool.run(_held_turns)[0]


@pytest.mark.e2e
@pytest.mark.parametrize("case", ["dense", "latent-mtp"])
def test_a_short_mix(request, tmp_path, case):
    _check(request, tmp_path, case, seed=0, updates=5)


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_a_long_mix(request, tmp_path, case):
    _check(request, tmp_path, case, int(os.environ.get("RANDOM_MIX_SEED", 1)), updates=10)
