"""Compile the layers of --true-on-policy at real sizes for a GPU, which needs none.

    python exact_compiled.py CAPABILITY mixture|qwen3-4b|short-slices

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
from triton.runtime.jit import JITFunction

from megatron_rollout.kernels.exact import attention, products
from megatron_rollout.kernels.exact.logprobs import exact_logprobs
from megatron_rollout.model.architecture import Architecture, MoEConfig
from megatron_rollout.model.exact.layer import ExactLayer, Step
from megatron_rollout.model.exact.ranks import Ranks
from megatron_rollout.model.exact.weights import Experts, Mlp, Weights
from megatron_rollout.model.families import ExpertNames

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


def is_serialized(kernel):
    """Return whether ptxas waits after each tensor core instruction, as it does if a register is read too early."""
    with tempfile.TemporaryDirectory() as directory:
        (source := Path(directory, "kernel.ptx")).write_text(kernel.asm["ptx"])
        command = [triton.knobs.nvidia.ptxas.path, "-v", "--gpu-name=sm_90a", source, "-o", source.with_suffix(".o")]
        return "serialized" in subprocess.run(command, capture_output=True, text=True, check=True).stderr


def describe(kernel):
    with tempfile.NamedTemporaryFile(suffix=".cubin") as file:
        file.write(kernel.asm["cubin"])
        file.flush()
        usage = subprocess.check_output([triton.knobs.nvidia.cuobjdump.path, "-res-usage", file.name], text=True)
    code = kernel.asm["ttgir"]
    layouts = re.findall(r"(?m)^#mma.*warpsPerCTA = \[(.*?)\], instrShape = \[(.*?)\]", code)
    # A wait inside a loop names the copies that it needs, and counts those that may continue.
    waits = re.findall(r"ttg\.async_wait %.*num = (\d+)", code)
    return {
        "layouts": [json.loads(f"[{warps}, {shape}]") for warps, shape in layouts],
        "loads_in_flight": list(map(int, waits)),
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
