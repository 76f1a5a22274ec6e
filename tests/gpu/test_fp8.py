"""FP8 weights on a GPU: the kernels against torch, and the engine under CUDA graphs against transformers."""

from pathlib import Path

import pytest
import torch
from fp8_support import (
    check_experts,
    check_matmul,
    check_quantizers,
    errors,
    generate,
    make_checkpoints,
    reference_logprobs,
    send,
)
from lora_support import load_adapter, random_adapter
from megatron_ranks import build_rank
from safetensors.torch import load_file
from sizes import sized

from megatron_rollout.kernels.fp8_tilings import DENSE
from megatron_rollout.model.quantization import unpack_scales


def test_fused_and_separate_quantization_agree():
    check_quantizers("cuda", torch.bfloat16)


@pytest.mark.parametrize(
    ("outputs", "inputs", "scale_rows", "dtype"),
    [
        (2560, sized(9728, 1280), 128, torch.bfloat16),
        (6144, sized(2560, 384), 128, torch.float32),
        (sized(19456, 8320), sized(2560, 256), 128, torch.bfloat16),
        (576, 1152, 128, torch.bfloat16),
        (1544, 1024, 2, torch.bfloat16),
    ],
)
def test_every_tiling_is_exact_up_to_bfloat16_rounding(outputs, inputs, scale_rows, dtype):
    batches = [limit - 8 for limit in DENSE if limit <= sized(8192, 1024)]
    check_matmul("cuda", dtype, (1, 333, *batches), outputs, inputs, scale_rows, 2**-8)


@pytest.mark.parametrize("lora", [False, True])
@pytest.mark.parametrize("tokens", [7, 40, 700])
def test_expert_kernels(tokens, lora):
    check_experts("cuda", torch.bfloat16, tokens, lora, 0.02)


@pytest.mark.parametrize("family", ["qwen3", "glm4_moe_lite", "qwen3_5_text"])
def test_graphs_follow_sleep_refits_and_lora(world, tmp_path, family):
    first, second = (make_checkpoints(family, tmp_path / str(seed), seed) for seed in range(2))
    sizes = dict(block_size_tokens=64, max_tokens=256, num_cuda_graphs=1, attention_backend="triton")
    rank = build_rank(str(first / "fp8"), dtype="bfloat16", fp8_weights="keep", releasable_weights=True, **sizes)
    graphs = rank.engine.runner.graphs

    def check(current, other):
        outputs = generate(rank, 24)
        near, far = (float(errors(outputs, directory / "plain").mean()) for directory in (current, other))
        # Quantized activations amplify bfloat16's rounding, so the bound is their own effect in transformers.
        exact, quantized = (reference_logprobs(outputs, current / "plain", quantize) for quantize in (False, True))
        noise = float((exact - quantized).abs().mean())
        print(f"{family}: logprobs differ by {near:.3f}; quantization {noise:.3f}, other weights {far:.3f}")
        assert near < 2 * noise < far / 2
        return noise

    check(first, second)
    rank.do_release_memory()
    rank.do_resume_memory()
    check(first, second)
    rank.do_check_weights("reset_tensors")
    send(rank, second / "fp8")
    check(second, first)
    send(rank, first / "original")
    noise = check(first, second)
    assert graphs and rank.engine.runner.graphs is graphs

    load_adapter(rank, random_adapter(rank, 0, std=0.08))
    outputs = generate(rank, 24)
    scored = (rank.do_reference_logprobs(o.prompt_ids + o.output_ids, len(o.prompt_ids)) for o in outputs)
    expected = torch.tensor([one["logprobs"] for one in scored])
    near = (torch.tensor([o.logprobs for o in outputs]) - expected).abs().mean()
    assert near < 2 * noise < errors(outputs, first / "plain").mean() / 2


def test_packed_scales_are_unpacked_on_the_device():
    stored = load_file(Path(__file__).parents[1] / "fast/model/packed_scales.safetensors")
    sent = {"a.weight": torch.empty(200, 640, device="cuda"), "a.weight_scale_inv": stored["packed [200, 640]"].cuda()}
    assert torch.equal(unpack_scales(sent)["a.weight_scale_inv"].cpu(), stored["plain [200, 640]"])
