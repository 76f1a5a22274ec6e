"""FP8 checks shared by the CPU and GPU tests."""

import itertools
import json
import re
import shutil

import torch
from megatron_ranks import drain
from safetensors.torch import load_file, save_file
from tiny_models import load_reference, logprobs, make_model, random_prompts

from megatron_rollout.types import GenerationRequest, SamplingParams

_SIZES = dict(hidden_size=256, intermediate_size=256, initializer_range=0.05)
_EXPERTS = dict(moe_intermediate_size=128, num_experts_per_tok=2)
#: Heads of 64 cut through the blocks. With TP 2, so do the input channels of the shared experts.
MODELS = {
    "qwen3": dict(head_dim=128),
    "qwen2": dict(head_dim=64, num_key_value_heads=1),
    "glm4_moe_lite": _EXPERTS
    | dict(n_routed_experts=4, q_lora_rank=128, kv_lora_rank=128, qk_nope_head_dim=64, v_head_dim=64),
    "qwen3_5_text": dict(head_dim=64, linear_key_head_dim=64, linear_value_head_dim=64),
    "qwen3_next": _EXPERTS
    | dict(num_experts=4, shared_expert_intermediate_size=128, head_dim=64, linear_value_head_dim=64),
}
#: The tensors that slime and Miles quantize.
_QUANTIZED = re.compile(r"((?<!weights)_proj|_mqa|wq_b|wk|in_proj_(qkv|z|qkvz))\.weight$")


def in_blocks(weight, rows=128):
    """Return the FP8 values, the scale of each block of `rows` x 128, and the dequantized values."""
    scale = weight.new_empty(-(-len(weight) // rows), -(-weight.shape[1] // 128), dtype=torch.float32)
    for i, band in enumerate(weight.float().split(rows)):
        scale[i] = torch.stack([block.abs().max() for block in band.split(128, 1)]).clamp(min=1e-10) / 448
    each = scale.repeat_interleave(rows, 0).repeat_interleave(128, 1)[: len(weight), : weight.shape[1]]
    values = (weight / each).to(torch.float8_e4m3fn)
    return values, scale, values.float() * each


def make_checkpoints(family, directory, seed=0, sizes=None):
    """Write a random model to `directory`/original, its FP8 form to /fp8, and that dequantized to /plain."""
    original = make_model(family, directory / "original", seed=seed, **_SIZES | (sizes or MODELS[family]))
    plain = load_file(original / "model.safetensors")
    fp8 = dict(plain)
    for name in filter(_QUANTIZED.search, plain):
        fp8[name], fp8[f"{name}_scale_inv"], plain[name] = in_blocks(plain[name])
    for name, tensors in (("fp8", fp8), ("plain", plain)):
        shutil.copytree(original, directory / name)
        save_file(tensors, directory / name / "model.safetensors", metadata={"format": "pt"})
    config = json.loads((original / "config.json").read_text())
    config["quantization_config"] = {"quant_method": "fp8", "weight_block_size": [128, 128]}
    (directory / "fp8/config.json").write_text(json.dumps(config))
    return directory


def send(rank, checkpoint):
    """Update the weights in buckets that separate some FP8 tensors from their scales."""
    from refit_payloads import _payload

    rank.do_begin_weight_update()
    for bucket in itertools.batched(sorted(load_file(checkpoint / "model.safetensors").items()), 15):
        rank.do_update_weights_from_tensor([_payload(list(bucket))])
    rank.do_end_weight_update()


def generate(rank, tokens=6):
    """Generate with a prefix hit and a preemption."""
    for i, prompt in enumerate(random_prompts(2, shortest=66, longest=70) * 2):
        rank.engine.add(GenerationRequest(str(i), tuple(prompt), SamplingParams(max_new_tokens=tokens, seed=i)))
    for _ in range(3):
        assert not rank.engine.step().finished
    rank.engine.retract()
    outputs = list(drain(rank.engine).values())
    assert len(outputs) == 4 and any(output.cached_tokens for output in outputs)
    return outputs


def reference_logprobs(outputs, checkpoint, quantize=False):
    """Score the outputs with transformers. `quantize` rounds the inputs of the dense FP8 layers as the kernels do."""
    model = load_reference(checkpoint)
    for name, module in model.named_modules():
        if quantize and _QUANTIZED.search(f"{name}.weight") and not name.endswith("kv_b_proj"):
            module.register_forward_pre_hook(lambda _, inputs: _rounded(*inputs))
    return torch.tensor([logprobs(model, output.prompt_ids, output.output_ids) for output in outputs])


def errors(outputs, checkpoint, quantize=False):
    """Return the absolute differences between the outputs' logprobs and those of transformers."""
    return (torch.tensor([o.logprobs for o in outputs]) - reference_logprobs(outputs, checkpoint, quantize)).abs()


def _uneven(*shape, device):
    """Draw values whose magnitude differs between rows and between blocks, so that a wrong scale shows."""
    values = torch.randn(*shape, device=device).unflatten(-1, (-1, 128))
    return (values * torch.randn_like(values[..., :1]).exp()).flatten(-2)


def _rounded(x):
    groups = x.float().unflatten(-1, (-1, 128))
    scale = groups.abs().amax(-1, keepdim=True).clamp(min=1e-10) / 448
    return ((groups * (1 / scale)).to(torch.float8_e4m3fn).float() * scale).flatten(-2)


def _dequantized(x):
    return x.values.float() * x.scales.T.repeat_interleave(128, 1)


def _assert_near(found, expected, tolerance):
    error = float((found - expected).norm() / expected.norm())
    assert error < tolerance, error


def check_quantizers(device, dtype):
    from megatron_rollout.kernels.fp8 import quantize
    from megatron_rollout.kernels.fused import add_rms_norm, swiglu

    torch.manual_seed(0)
    x = _uneven(5, 2560, device=device).to(dtype)
    x[1] = 0
    for compute in (lambda fp8: add_rms_norm(x, x.clone(), x[0], 1e-6, False, fp8), lambda fp8: swiglu(x, fp8)):
        fused, plain = compute(True), compute(False)
        torch.testing.assert_close(fused, plain)
        assert quantize(fused) is quantize(fused)
        assert torch.equal(_dequantized(quantize(fused)), _dequantized(quantize(fused.clone())))
        error = (_dequantized(quantize(fused)) - fused).abs()  # Ties may round either way, with the same error.
        torch.testing.assert_close(error, (_rounded(fused) - fused).abs(), atol=1e-3, rtol=1e-3)


def check_matmul(device, dtype, batches, outputs, inputs, scale_rows, tolerance):
    from megatron_rollout.kernels.fp8 import matmul, quantize

    torch.manual_seed(0)
    weight, scale, plain = (part.to(device) for part in in_blocks(_uneven(outputs, inputs, device="cpu"), scale_rows))
    for tokens in batches:
        x = quantize(_uneven(tokens, inputs, device=device).to(dtype))
        _assert_near(matmul(x, weight, scale, scale_rows, dtype), _dequantized(x) @ plain.T, tolerance)


def check_experts(device, dtype, count, lora, tolerance):
    """Compare the MoE kernels with torch on equally quantized activations. This rank has experts 1 to 3 of 5."""
    from megatron_rollout.kernels.fp8 import quantize
    from megatron_rollout.kernels.moe import experts

    def draw(*shape):
        return (torch.randn(shape, device=device) * shape[-1] ** -0.5).to(dtype)

    def project(x, layer):
        a, b = (matrix.float() for matrix in adapters[layer])
        return _dequantized(quantize(x)).view(x.shape) @ plain[layer].mT + lora * x.float() @ a.mT @ b.mT

    torch.manual_seed(0)
    shapes = (512, 384), (384, 256)
    weights, scales, plain = zip(*(in_blocks(_uneven(3 * n, k, device=device) / 50) for n, k in shapes), strict=True)
    weights, plain = ([matrix.unflatten(0, (3, -1)) for matrix in both] for both in (weights, plain))
    adapters = [(draw(3, 16, k), draw(3, n, 16)) for n, k in shapes]
    tokens, (scores, chosen) = _uneven(count, 384, device=device).to(dtype), torch.rand(count, 5, device=device).topk(2)
    gate, up = project(tokens, 0).chunk(2, -1)
    outputs = project((torch.nn.functional.silu(gate) * up).to(dtype), 1)
    expected = sum(outputs[i] * (scores * (chosen == i + 1)).sum(1, keepdim=True) for i in range(3))
    _assert_near(experts(tokens, scores, chosen, *weights, 1, *adapters * lora, scales=scales), expected, tolerance)
