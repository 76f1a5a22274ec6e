"""LoRA checks shared by the CPU and GPU tests."""

import pickle

import torch


def random_adapter(rollout, seed, std=0.1, embedding=False):
    """Return {weight: (A, B)} of rank 4 for four in five matrices, so that fused parameters have gaps."""
    generator = torch.Generator().manual_seed(seed)
    shapes = [
        (name, shape)
        for name, shape in rollout.loader.expected.items()
        if len(shape) == 2 and (embedding or "embed" not in name)
    ]
    return {
        name: tuple(torch.randn(size, generator=generator) * std for size in ((4, columns), (rows, 4)))
        for i, (name, (rows, columns)) in enumerate(shapes)
        if i % 5 != 2
    }


def load_adapter(rollout, pairs):
    """Load the adapter as a trainer does, with a scale of 2."""
    tensors = {
        f"{name.removesuffix('.weight')}.lora_{letter}.weight": matrix
        for name, pair in pairs.items()
        for letter, matrix in zip("AB", pair, strict=True)
    }
    rollout.do_load_lora_adapter_from_tensors("adapter", {"r": 4, "lora_alpha": 8}, [pickle.dumps(tensors)])


@torch.no_grad()
def kept_share(rollout, magnitude, batch, batches):
    """Return the least-squares fraction of a small rank-32 adapter's exact effect in a projection's output."""
    torch.manual_seed(0)
    layer = rollout.model.decoder.layers[0].self_attention.linear_proj
    rows, columns = layer.weight.shape
    a, b = torch.nn.init.xavier_normal_(torch.empty(32, columns)), torch.randn(rows, 32).sign() * magnitude
    x = torch.randn(batches, batch, 1, columns).to(layer.weight)
    rollout.do_unload_lora_adapter("adapter")
    base = torch.stack([layer(tokens)[0] for tokens in x])
    load_adapter(rollout, {"model.layers.0.self_attn.o_proj.weight": (a, b / 2)})
    found = (torch.stack([layer(tokens)[0] for tokens in x]).float() - base).cpu()
    exact = x.float().cpu() @ a.T @ b.T
    return float((found * exact).sum() / exact.square().sum())


def check_expert_kernel(device, dtype, count, tolerance):
    """Compare the kernel on `count` tokens with merged float32 weights. This rank has experts 1 to 3 of 5."""
    from megatron_rollout.kernels.moe import experts

    def draw(*shape):
        return (torch.randn(shape, device=device) * shape[-1] ** -0.5).to(dtype)

    torch.manual_seed(0)
    tokens, weights = draw(count, 80) * 8, (draw(3, 96, 80), draw(3, 80, 48))
    adapters = (draw(3, 32, 80), draw(3, 96, 32)), (draw(3, 16, 48), draw(3, 80, 16))
    scores, chosen = torch.rand(count, 5, device=device).topk(2)
    fc1, fc2 = (w.float() + b.float() @ a.float() for w, (a, b) in zip(weights, adapters, strict=True))
    gate, up = (tokens.float() @ fc1.mT).chunk(2, -1)
    outputs = (torch.nn.functional.silu(gate) * up) @ fc2.mT
    expected = sum(outputs[i] * (scores * (chosen == i + 1)).sum(1, keepdim=True) for i in range(3))
    found = experts(tokens, scores, chosen, *weights, 1, *adapters)
    assert (found - expected).norm() < tolerance * expected.norm()
