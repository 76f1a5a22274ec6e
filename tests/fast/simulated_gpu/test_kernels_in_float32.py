"""The Triton kernels equal torch up to the rounding of float32, which shows faults that bfloat16 would hide."""

import os

import activation_kernels
import attention_variants
import drafts
import fp8_support
import generation_kernels
import lora_support
import on_simulated_gpu
import pytest
import sparse_support
import torch
from megatron_ranks import build_rank, drain

from megatron_rollout.types import GenerationRequest, SamplingParams

pytestmark = pytest.mark.e2e


@pytest.fixture(scope="module")
def run():
    """Provide `run(function, *args, **options)`, which calls the function in a process with a simulated GPU."""
    with on_simulated_gpu.SimulatedRanks(1) as pool:
        yield lambda function, *args, **options: pool.run(_call, function, args, options)[0]


def _call(rank, world, function, args, options):
    os.environ["TRITON_F32_DEFAULT"] = "ieee"  # The MoE kernels serve only bfloat16, so they would multiply in TF32.
    return function(*args, **options)


def _slow(*values):
    return [pytest.param(value, marks=pytest.mark.slow) for value in values]


def test_sampling(run):
    run(generation_kernels.check_top_k_top_p, "cuda", 5000)
    for gumbel in (False, True):
        run(generation_kernels.check_sampling, "cuda", gumbel)


def test_activations_and_expert_biases(run):
    run(activation_kernels.check_elementwise, "cuda", torch.float32)
    for activation in activation_kernels.ACTIVATIONS:
        biased = activation.kind == "clamped"
        for adapted in {False, biased}:
            sizes = dict(tokens=9, hidden=80, size=72, biased=biased, adapted=adapted)
            run(activation_kernels.check_experts, "cuda", torch.float32, activation, **sizes)


@pytest.mark.parametrize("tokens", [7, 400])
def test_experts_with_adapters(run, tokens):
    run(lora_support.check_expert_kernel, "cuda", torch.float32, tokens, 1e-5)


def test_variants_of_attention(run, checkpoints):
    for seed, variant in enumerate(attention_variants.VARIANTS):
        run(attention_variants.check_attention, "cuda", seed, **variant)
    run(attention_variants.check_fp8_append, "cuda")
    run(attention_variants.check_engine, str(checkpoints["gpt_oss"]), kv_cache_dtype="fp8_e4m3")


def test_sparse_attention(run, checkpoints):
    sizes = dict(heads=18, width=24, top_k=40, rank=24, rope=8)
    run(sparse_support.check_kernels, "cuda", torch.float32, **sizes, positions=[5, 0, 38, 39, 40, 1100, 130])
    run(sparse_support.check_engine, str(checkpoints["deepseek_v32"]))


@pytest.mark.parametrize(
    "family", ["qwen3", "glm4_moe_lite", *_slow("qwen3_5_text", "glm4", "qwen2_moe", "gemma4_text", "gpt_oss", "olmo3")]
)
def test_generation(run, checkpoints, family):
    run(generation_kernels.check_engine, str(checkpoints[family]))


@pytest.mark.parametrize("family", _slow("qwen3", "deepseek_v3", "qwen3_next"))
def test_verifying_drafts(run, checkpoints, family):
    run(drafts.check_kernels, str(checkpoints[family]), exact=False)


@pytest.mark.parametrize("family", ["qwen3", *_slow("qwen3_next")])
def test_with_true_on_policy_drafts_change_no_bit(run, checkpoints, family):
    run(drafts.check_kernels, str(checkpoints[family]), exact=True)


@pytest.mark.slow
def test_fp8_products(run):
    run(fp8_support.check_quantizers, "cuda", torch.float32)
    for scale_rows in (128, 2):
        run(fp8_support.check_matmul, "cuda", torch.float32, (3, 70), 200, 1152, scale_rows, 1e-5)
    for tokens, lora in ((7, True), (60, False)):
        run(fp8_support.check_experts, "cuda", torch.float32, tokens, lora, 2e-3)


def _generate_in_fp8(checkpoint):
    sizes = dict(max_requests=6, max_tokens=32, num_cuda_graphs=1)
    engine = build_rank(checkpoint, attention_backend="triton", fp8_weights="keep", **sizes).engine
    for seed in range(6):
        engine.add(GenerationRequest(str(seed), (5 + seed, 6), SamplingParams(max_new_tokens=2, seed=seed)))
    return list(drain(engine).values())


@pytest.mark.parametrize("family", _slow("glm4_moe_lite", "qwen3_5_text"))
def test_generation_with_fp8_weights(run, tmp_path, family):
    """A float32 rounding error can move an activation to the next FP8 value, so the sequences are short."""
    directory = fp8_support.make_checkpoints(family, tmp_path)
    outputs = run(_generate_in_fp8, str(directory / "fp8"))
    assert fp8_support.errors(outputs, directory / "plain", quantize=True).max() < 1e-4
