"""Run a fixed batch through fixed weights, so that two processes can check that their kernels give the same bits."""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Callable, Iterator
from dataclasses import replace

import numpy as np
import torch
import triton
from torch import Tensor

from megatron_rollout.kernels.exact import attention
from megatron_rollout.kernels.exact.logprobs import exact_logprobs
from megatron_rollout.kernels.exact.products import expert_outputs, probed_product, product, tiles
from megatron_rollout.kernels.recurrent_plan import recurrent_plan, upload_plan
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.exact.coverage import SLICES
from megatron_rollout.model.exact.delta import DeltaHeads
from megatron_rollout.model.exact.layer import ExactLayer, Step, rope_tables
from megatron_rollout.model.exact.ranks import Ranks
from megatron_rollout.model.exact.weights import Experts, Mlp, Weights
from megatron_rollout.runtime.device import device, on_gpu


def _digest(*tensors: Tensor) -> str:
    return hashlib.sha256(b"".join((t.float() + 0.0).cpu().numpy().tobytes() for t in tensors)).hexdigest()[:16]


def _fixed(generator: torch.Generator, dtype: torch.dtype, *shape: int, scale: float | None = None) -> Tensor:
    numbers = torch.randint(-(2**15), 2**15, shape, generator=generator, device="cpu").double() / 2**14
    return (numbers * (scale or shape[-1] ** -0.5)).to(device(), dtype)


def _layer(a: Architecture, fixed: Callable[..., Tensor]) -> tuple[ExactLayer, Tensor, Tensor]:
    """Return a narrow layer with the model's hidden size and head size, an input for it, and an output layer."""
    hidden, head = a.hidden_size, a.head_dim
    mlp: Mlp | Experts = Mlp(fixed(256, hidden), fixed(hidden, 128))
    if (e := a.experts) is not None:
        e = replace(e, num_experts=8, top_k=min(e.top_k, 8))
        bias = fixed(8).float() if e.sigmoid else None
        assert isinstance(mlp, Mlp)
        mlp = Experts(e, fixed(8, hidden), lambda: bias, fixed(8, 128, hidden), fixed(8, hidden, 64), mlp)
    norms = (fixed(head, scale=1.0), fixed(head, scale=1.0)) if a.qk_norm else (None, None)
    norm = fixed(hidden, scale=1.0)
    qkv = fixed((18 if a.gated_attention else 10) * head, hidden)  # There are 8 queries, any gates, a key and a value.
    weights = Weights(norm, qkv, None, norms, fixed(hidden, 8 * head), norm, mlp)
    tokens = 2 * attention.SPLIT + 40 if on_gpu() else 20  # Triton's interpreter is slow.
    layer = ExactLayer(replace(a, num_heads=8, num_kv_heads=1), weights, Ranks())
    return layer, fixed(tokens, hidden, scale=1.0), fixed(200, hidden)


def _unequal_products(fixed: Callable[..., Tensor], *, experts: bool) -> Iterator[str]:
    """Yield the name of each kind of matmul whose result changes with its tile size on this GPU.

    The results are compared unrounded, because rounding to 16 bits would hide nearly all differences.
    """
    tokens, length = (256, 1024) if on_gpu() else (32, 64)
    x = fixed(tokens, length, scale=1.0)
    weight = fixed(256, length)
    kinds = {"plain": ("", 1), "gated": ("swiglu", 1), "sliced": ("", SLICES)}
    kernels = {name: functools.partial(probed_product, x, weight, *kind) for name, kind in kinds.items()}
    if experts:
        chosen = x.new_zeros(tokens, 1, dtype=torch.long)
        kernels["expert"] = functools.partial(expert_outputs, x, chosen, weight[None], fixed(1, length, 128), 0, 1)
    for name, kernel in kernels.items():
        first, *others = (kernel(tile) for tile in tiles(x, plain=name == "plain"))
        if not all(torch.equal(first, result) for result in others):
            yield f"{name} products"


def _decoding(step: Step, count: int) -> Step:
    """Return the step that decodes the last `count` tokens of `step`, which has one sequence."""
    lengths = np.array([len(step.inputs["positions"])])
    plan = attention.plan_attention(np.array([count]), lengths, np.array([0]), group=8, decoding=1)
    inputs = {name: torch.from_numpy(array).to(device(), torch.int32) for name, array in plan.items()}
    inputs |= {name: step.inputs[name][-count:].clone() for name in ("positions", "places", "visible")}
    return replace(step, inputs={**step.inputs, **inputs}, decoded=count)


def _recurrence(a: Architecture, tp: int, fixed: Callable[..., Tensor]) -> str:
    """Return a digest of the float32 outputs and states of the first and the last key head of Gated DeltaNet.

    The kernels are compiled for a rank's number of heads, so the layer has that many. They all have the same weights and
    inputs, so the digest must not depend on `tp`.
    """
    delta = a.delta
    assert delta is not None
    count, tokens = delta.key_heads // tp, 256 if on_gpu() else 8
    conv = fixed(sum(delta.rows[:3]), 1, delta.window).repeat(count, 1, 1)
    a_log, dt_bias = (fixed(delta.group, scale=2.0) - 2).repeat(count), fixed(delta.group).repeat(count)
    x, unused = fixed(tokens, sum(delta.rows), scale=1.0).repeat(1, count), conv.new_empty(0)
    heads = DeltaHeads(delta, a.norm_eps, unused, conv, a_log, dt_bias, fixed(delta.value, scale=1.0), unused)
    inputs = upload_plan(recurrent_plan([tokens], targets=0), device())
    _, states, *_ = cache = heads.empty_cache(1)
    out = heads.mix(x, cache, inputs, 1, precise=True)
    return _digest(out.view(tokens, count, -1)[:, [0, -1]], states.view(count, -1)[[0, -1]])


@torch.no_grad()
def fingerprint(a: Architecture, dtype: torch.dtype, *, tp: int = 1) -> dict[str, str]:
    """Return digests of this process's results for a fixed batch, with the versions and GPU that could affect them.

    `tp` is the size of this process's TP group.

    Raises:
        RuntimeError: On this GPU, two tiles of a kernel, or decoding and prefill, give different bits.
    """
    from megatron_rollout import __version__

    fixed = functools.partial(_fixed, torch.Generator().manual_seed(0), dtype)
    layer, x, head = _layer(a, fixed)
    step = Step.of_sequences(a, [len(x)], 8, x)
    cache = x.new_zeros(2, step.blocks, 1, attention.INVARIANT_TILE, a.head_dim).transpose(2, 3).unbind()
    out = x.clone()
    out += layer(out, None, step, cache)[0]
    record = {
        "model": f"{a.num_layers} x {a.hidden_size} x {a.vocab_size}",
        "megatron-rollout": __version__,
        "dtype": str(dtype).removeprefix("torch."),
        "GPU": torch.cuda.get_device_name() if on_gpu() else "none",
        "Triton": triton.__version__,
        "torch": torch.__version__,
        "RoPE": _digest(*rope_tables(a, 4096, x)),
        "layer": _digest(out),
    }
    targets = torch.arange(len(x), device=x.device) % len(head)
    temperature = torch.full((len(x),), 0.7, device=x.device)
    record["logprobs"] = _digest(exact_logprobs(product(x, head), targets, temperature, len(head)))
    if a.delta:
        record["recurrence"] = _recurrence(a, tp, fixed)

    unequal = list(_unequal_products(fixed, experts=a.experts is not None))
    count = len(x) // 4
    decoding = _decoding(step, count)
    q = fixed(len(x), 8, a.head_dim)
    whole = attention.attend(q, cache, step.inputs, 1.0, 0, precise=True)
    decoded = attention.attend(q[-count:].clone(), cache, decoding.inputs, 1.0, count, precise=True)
    if not torch.equal(decoded, whole[-count:]):
        unequal.append("attention")
    last = x[-count:].clone()
    last += layer(last, None, decoding, cache)[0]
    if not torch.equal(last, out[-count:]):
        unequal.append("a whole layer")
    if unequal:
        raise RuntimeError(
            f"--true-on-policy: on the GPU {record['GPU']} with Triton {record['Triton']}, a token's result depends on its "
            f"batch in {', '.join(unequal)}; remove the option"
        )
    return record
