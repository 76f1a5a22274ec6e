"""Compile the layers of --true-on-policy at real sizes for a GPU, which needs none.

    python exact_compiled.py CAPABILITY mixture|qwen3-4b|qwen3.5-4b|qwen3.5-35b-a3b|short-slices

The last line is JSON: for each kernel, a description of each of its binaries.
"""

import json
import re
import subprocess
import sys
import tempfile
from collections import defaultdict
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import torch
import triton
from triton.backends.compiler import GPUTarget
from triton.backends.nvidia.compiler import get_ptxas
from triton.runtime.jit import JITFunction

from megatron_rollout.kernels.exact import attention, products
from megatron_rollout.kernels.exact.logprobs import exact_logprobs
from megatron_rollout.model.architecture import Architecture, MoEConfig
from megatron_rollout.model.exact.delta import DeltaHeads
from megatron_rollout.model.exact.layer import ExactLayer, Step
from megatron_rollout.model.exact.ranks import Ranks
from megatron_rollout.model.exact.weights import Experts, Mlp, RecurrentWeights, Weights
from megatron_rollout.model.families import ExpertNames
from megatron_rollout.model.recurrent_config import GatedDeltaNetConfig

SHARED_KB = {80: 163, 89: 99, 90: 227, 100: 227}
MOE = MoEConfig(frozenset(), 16, 8, 768, 1536, True, False, 1.0, None, ExpertNames())
#: The sizes of Qwen3-30B-A3B, with fewer experts and a shared one.
MODEL = Architecture(1, 2048, 6144, 32, 4, 128, 151936, 4096, 1e-6, 1e6, False, True, True, experts=MOE)


class Alone(Ranks):
    def sum(self, part):
        return part


def empty(*shape):
    return torch.empty(shape, dtype=torch.bfloat16)


def run_layer(tp, tokens):
    heads, kv_heads = 32 // tp, max(1, 4 // tp)
    rows, norm = (heads + 2 * kv_heads) * 128, empty(2048)
    shared = Mlp(empty(2 * 1536 // tp, 2048), empty(2048, 1536 // tp))
    matrices = empty(16 // tp, 1536, 2048), empty(16 // tp, 2048, 768)
    mlp = Experts(MOE, empty(16, 2048), lambda: None, *matrices, shared)
    weights = Weights(norm, empty(rows, 2048), empty(rows), (empty(128),) * 2, empty(2048, heads * 128), norm, mlp)
    ranks, x = Alone(SimpleNamespace(size=lambda: tp, rank=lambda: tp - 1)), empty(tokens, 2048)
    step = Step.of_sequences(MODEL, [tokens], heads // kv_heads, x)
    step = Step(step.inputs, step.rope, decoded=min(tokens, 256), blocks=step.blocks)
    ExactLayer(MODEL, weights, ranks)(x, x if tp > 1 else None, step)


def run_qwen3_4b(tokens):
    a = replace(MODEL, hidden_size=2560, ffn_hidden_size=9728, num_kv_heads=8, experts=None)
    mlp = Mlp(empty(2 * 9728, 2560), empty(2560, 9728))
    norm = empty(2560)
    weights = Weights(norm, empty(48 * 128, 2560), None, (empty(128),) * 2, empty(2560, 32 * 128), norm, mlp)
    x = empty(tokens, 2560)
    ExactLayer(a, weights, Ranks())(x, x, replace(Step.of_sequences(a, [tokens], 4, x), decoded=min(tokens, 256)))


def run_qwen3_5(tp, *, is_moe):
    """Run both kinds of layers in a step of 2,048 tokens, with the rings of three draft tokens."""
    hidden, kv_heads, size = (2048, 2, 512) if is_moe else (2560, 4, 9216)
    delta = GatedDeltaNetConfig(frozenset({0}), 16, 32, 128, 128, 4)
    sizes = dict(hidden_size=hidden, num_heads=16, num_kv_heads=kv_heads, head_dim=256, rotary_share=0.25)
    a, norm, x = replace(MODEL, **sizes, delta=delta), empty(hidden), empty(2048, hidden)
    mlp = Mlp(empty(2 * size // tp, hidden), empty(hidden, size // tp))
    if is_moe:
        matrices = empty(256 // tp, 2 * size, hidden), empty(256 // tp, hidden, size)
        mlp = Experts(replace(MOE, num_experts=256), empty(256, hidden), lambda: None, *matrices, mlp, empty(1, hidden))
    ranks = Alone(SimpleNamespace(size=lambda: tp, rank=lambda: tp - 1))
    heads, kv_heads, values = 16 // tp, max(1, kv_heads // tp), 32 // tp
    step = replace(Step.of_sequences(a, [len(x)], heads // kv_heads, x), decoded=256)
    qkv, projection = empty(2 * (heads + kv_heads) * 256, hidden), empty(hidden, heads * 256)
    ExactLayer(a, Weights(norm, qkv, None, (empty(256),) * 2, projection, norm, mlp), ranks)(x, x, step)
    parameters = empty(delta.width // tp, hidden), empty(delta.channels // tp, 1, 4), empty(values), empty(values)
    mixer = DeltaHeads(delta, 1e-6, *parameters, empty(128), empty(hidden, values * 128))
    ring = empty(1, 13, len(mixer.conv)), empty(1, 16 // tp, 11, 128), torch.empty(1, values, 11, 128)
    cache = *mixer.empty_cache(1)[:2], *ring, torch.empty(1, values, 11)
    ExactLayer(a, RecurrentWeights(norm, lambda rank, size: mixer, norm, mlp), ranks)(x, x, step, cache)


def is_serialized(kernel):
    """Return whether ptxas waits after each tensor core instruction, as it does if a register is read too early."""
    with tempfile.TemporaryDirectory() as directory:
        (source := Path(directory, "kernel.ptx")).write_text(kernel.asm["ptx"])
        command = [get_ptxas(90).path, "-v", "--gpu-name=sm_90a", source, "-o", source.with_suffix(".o")]
        return "serialized" in subprocess.run(command, capture_output=True, text=True, check=True).stderr


def describe(kernel):
    with tempfile.NamedTemporaryFile(suffix=".cubin") as file:
        file.write(kernel.asm["cubin"])
        file.flush()
        usage = subprocess.check_output([triton.knobs.nvidia.cuobjdump.path, "-res-usage", file.name], text=True)
        tools = {"PATH": str(Path(triton.knobs.nvidia.nvdisasm.path).parent)}
        sass = subprocess.check_output([triton.knobs.nvidia.cuobjdump.path, "-sass", file.name], text=True, env=tools)
    code = kernel.asm["ttgir"]
    layouts = re.findall(r"(?m)^#mma.*warpsPerCTA = \[(.*?)\], instrShape = \[(.*?)\]", code)
    # A wait inside a loop names the copies that it needs, and counts those that may continue.
    waits = re.findall(r"ttg\.async_wait %.*num = (\d+)", code)
    return {
        "layouts": [json.loads(f"[{warps}, {shape}]") for warps, shape in layouts],
        "loads_in_flight": list(map(int, waits)),
        "terms_of_sums": sorted(
            {int(terms) for terms in re.findall(r"\}\) : \(tensor<(?:\d+x)*(\d+)xf32, [^)]*\) ->", code)}
        ),
        "instructions": len(re.findall(r"(?m)^\s+/\*[0-9a-f]{4,}\*/", sass)),
        "serialized": "wgmma" in kernel.asm["ptx"] and is_serialized(kernel),
        "shared_kb": kernel.metadata.shared / 1024,
        "registers": int(re.search(r"REG:(\d+)", usage)[1]),
        "spilled": int(re.search(r"STACK:(\d+)", usage)[1]),
        "products": sorted(set(re.findall(r"\b(wgmma\.mma_async|mma\.sync|tcgen05\.mma)", kernel.asm["ptx"]))),
    }


def main(capability, model):
    target, launch, binaries = GPUTarget("cuda", capability, 32), JITFunction.run, defaultdict(dict)
    driver = SimpleNamespace(get_current_target=lambda: target, get_current_device=int, get_current_stream=int)
    triton.runtime.driver.set_active(driver)
    products.shared_memory = attention.shared_memory = lambda device: SHARED_KB[capability] * 1024
    products.multiprocessors = attention.multiprocessors = lambda device: 132

    def compile_only(self, *args, **named):
        kernel = launch(self, *args, **named | {"warmup": True})
        binaries[kernel.name][kernel.hash] = kernel

    JITFunction.run = compile_only
    if model == "qwen3-4b":
        for tokens in (256, 8192):
            run_qwen3_4b(tokens)
    elif model.startswith("qwen3.5"):
        for tp in (1, 2, 4, 8):
            run_qwen3_5(tp, is_moe=model.endswith("a3b"))
    elif model == "short-slices":
        for length in (32, 64):
            products.sliced_product(empty(4096, 8 * length), empty(512, 8 * length), 8)
    else:
        for tp, tokens in ((1, 2048), (1, 1), (8, 100)):
            run_layer(tp, tokens)
        logits, tokens = empty(3, 151936), torch.zeros(3, dtype=torch.long)
        exact_logprobs(logits, tokens, torch.ones(3), 151936)
        exact_logprobs(logits.float(), tokens, torch.ones(3), 151936, keep=logits > 0)
    print(json.dumps({name: [describe(kernel) for kernel in found.values()] for name, found in binaries.items()}))


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2])
