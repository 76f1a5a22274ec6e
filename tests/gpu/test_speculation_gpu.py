"""Speculative decoding under CUDA graphs: the same samples, the MTP head's true drafts, and no wait for the device."""

import pytest
import torch
from chat_model import make_chat_model
from constraint_scenarios import constrained_lives
from drafts import ModelWithHead, Script, head_agreement, speculative_lives
from engine_support import add_all, finish, full_precision_logits, plain_logits, prompts
from megatron_ranks import build_rank
from sizes import sized

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.types import SamplingParams

MTP = dict(speculative_algorithm="mtp", speculative_adaptive=False)
NGRAM = dict(speculative_algorithm="ngram", speculative_adaptive=False)


@pytest.mark.parametrize("family", ["mimo", "glm4_moe_lite", "qwen3_5_text"])
def test_mtp_drafts_are_those_of_transformers_and_change_no_sample(world, tmp_path, family):
    model = ModelWithHead(family, tmp_path)
    engine = build_rank(str(model.path), max_tokens=24, max_requests=4, **MTP).engine
    assert head_agreement(engine, model, Script(engine, 0.6)) == 1.0
    options = dict(max_tokens=100, kv_cache_management_mode="offload", **MTP)
    seen = speculative_lives(str(model.path), range(3), options, tolerance=2e-4, count=12)
    assert seen["prefix hit"] and seen["abort"] and seen["sleep"]


@pytest.mark.parametrize("options", [{}, NGRAM])
def test_grammars_hold_with_overlapping_steps(world, tmp_path, options):
    block = EngineConfig().block_size_tokens
    seen = constrained_lives(make_chat_model(tmp_path), range(2), tolerance=2e-4, block_size_tokens=block, **options)
    assert seen["matches"] > 3 and seen["resumed"]


def test_true_on_policy_gives_the_same_bits(make_rank):
    plain, engine = (make_rank("small-cpu", true_on_policy=True, **options).engine for options in ({}, NGRAM))
    for each in (plain, engine):
        add_all(
            each, prompts(12, 8000), lambda i: SamplingParams(max_new_tokens=80, ignore_eos=True, seed=i, top_p=0.9)
        )
    Script(engine, 0.7).answers.update(expected := finish(plain))
    assert finish(engine) == expected and engine.counters.drafts.tokens_per_step > 1.5


@pytest.mark.alone
@pytest.mark.parametrize(
    "adaptive", [False, pytest.param(True, marks=pytest.mark.real_gpu("speed", "drafts must make steps faster"))]
)
def test_gumbel_drafts_foresee_the_kernels_noise_and_change_no_sample(make_rank, adaptive):
    """A repeated request finds its own records, so its drafts are right only if both sides have the same noise."""
    shared = dict(true_on_policy=True, sampling_noise="gumbel")
    plain = make_rank("small-cpu", **shared).engine
    drafting = make_rank("small-cpu", **shared, **NGRAM | dict(speculative_adaptive=adaptive)).engine
    texts = prompts(sized(12, 3), 8000)
    runs = []
    for engine in (plain, drafting, drafting):
        add_all(engine, texts, lambda i: SamplingParams(max_new_tokens=sized(200, 120), ignore_eos=True, seed=i))
        runs.append({name: (out.output_ids, out.logprobs) for name, out in finish(engine).items()})
        engine.drop_prefix_cache()
    assert all(run == runs[0] for run in runs)
    assert drafting.counters.drafts.accepted if adaptive else drafting.counters.drafts.tokens_per_step > 1.5


def test_the_kernels_for_drafts_can_be_turned_off(make_rank, monkeypatch):
    runs = []
    for setting in ("1", "0"):
        monkeypatch.setenv("MEGATRON_ROLLOUT_DRAFT_KERNELS", setting)
        engine = make_rank("small-cpu", sampling_noise="gumbel", max_requests=4, num_cuda_graphs=1, **NGRAM).engine
        assert engine.runner.fused == engine.runner.drafter.fused == engine.sampler.bound_noise == (setting == "1")
        add_all(
            engine,
            prompts(3, 8000),
            lambda i: SamplingParams(max_new_tokens=16, ignore_eos=True, temperature=i, seed=i),
        )
        runs.append(({name: out.output_ids for name, out in finish(engine).items()}, engine.counters.drafts))
    assert runs[0] == runs[1] and runs[0][1].accepted


@pytest.mark.parametrize("model", ["0.5b", "latent", "delta"])
def test_verification_in_bfloat16_is_as_accurate_as_the_plain_forward(make_rank, long_prompts, model):
    """Greedy random models repeat themselves, so n-gram drafts are often right. No step may synchronize."""
    texts, settings = long_prompts
    rank = make_rank(model, **settings, sampling_noise="gumbel", **NGRAM)
    for _ in range(2):
        rank.engine.drop_prefix_cache()
        add_all(rank.engine, texts, lambda i: SamplingParams(max_new_tokens=70, ignore_eos=True, temperature=i % 2))
        torch.cuda.set_sync_debug_mode("error")
        try:
            outputs = list(finish(rank.engine).values())
        finally:
            torch.cuda.set_sync_debug_mode("default")
    ours, rounding = [], []
    for output, exact in zip(outputs, full_precision_logits(rank, outputs), strict=True):
        ids = torch.tensor(output.output_ids, device="cuda")[:, None]
        exact, plain = (logits.log_softmax(-1).gather(1, ids)[:, 0] for logits in (exact, plain_logits(rank, output)))
        ours.append(exact - torch.tensor(output.logprobs, device="cuda"))
        rounding.append(exact - plain)
    assert sum(output.drafts.accepted for output in outputs) > 20
    assert torch.cat(ours).abs().mean() <= 1.25 * torch.cat(rounding).abs().mean()
