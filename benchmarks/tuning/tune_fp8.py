"""Time the FP8 kernels and tilings against cuBLAS and bfloat16, at the shapes of Qwen3-4B and Qwen3-30B-A3B.

    python -m benchmarks.tuning.tune_fp8 [--write | --quick]

It needs a Hopper GPU to itself. Each line has the microseconds of the best candidates for one entry of the tables in
kernels/fp8_tilings.py, and --write puts the winners there. A candidate that fails or gives a wrong result is reported
and left out. DeepGEMM takes part if it is installed; run compile_deep_gemm.py first.

On an H200 at commit 008f0c2, the projections of a Qwen3-4B layer took 0.58 to 0.78 of their time in bfloat16, without
quantizing the activations. The experts of Qwen3-30B-A3B took 0.57 for 128 tokens, and 1.02 for 8,192.
"""

from __future__ import annotations

import argparse
import functools
import math
import multiprocessing
import re
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from megatron_rollout.kernels import fp8, fp8_tilings, moe
from megatron_rollout.kernels.fp8_tilings import Tiling

#: The [outputs, inputs] that decide each column of the dense table: output and down projections, QKV, and gate with up.
COLUMNS = (((2560, 4096), (2560, 9728)), ((6144, 2560),), ((19456, 2560),))
BATCHES = (16, 32, 64, 128, 256, 512, 1024, 8192)
EXPERTS, TOP_K, HIDDEN, EXPERT_WIDTH, TOKENS_PER_EXPERT = 128, 8, 2048, 768, (8, 32, 512)
TILES = [
    (16, 64, 4, 4), (16, 64, 4, 8), (16, 128, 4, 5), (32, 64, 4, 4), (32, 64, 4, 8), (32, 128, 4, 5), (64, 32, 4, 6),
    (64, 64, 4, 3), (64, 64, 4, 6), (64, 128, 4, 3), (64, 128, 4, 4), (128, 64, 4, 3), (128, 64, 8, 4), (128, 128, 8, 3),
    (128, 128, 8, 5), (256, 64, 8, 4),
]  # fmt: skip
EXPERT_TILES = [
    (16, 64, 4, 3), (16, 64, 4, 4), (16, 128, 8, 3), (32, 64, 4, 3), (32, 64, 4, 4), (32, 128, 8, 3), (64, 64, 4, 3),
    (64, 64, 4, 4), (64, 128, 8, 3), (128, 64, 8, 3), (128, 64, 8, 4),
]  # fmt: skip
DEVICE, DTYPE = "cuda", torch.bfloat16
#: A measurement goes through this many bytes of weights, so that they do not stay in the L2 cache.
CYCLE_BYTES = 150e6
#: All graphs share one memory pool, which lasts only as long as one of them.
_pool = functools.cache(torch.cuda.graph_pool_handle)
_GRAPHS: list[torch.cuda.CUDAGraph] = []


def random_weight(*shape: int) -> tuple[Tensor, Tensor, Tensor]:
    """Return FP8 values, their block scales, and the dequantized weight."""
    values = torch.randn(shape, device=DEVICE).to(torch.float8_e4m3fn)
    scale = (torch.rand(*shape[:-2], shape[-2] // 128, shape[-1] // 128, device=DEVICE) + 0.5) / 50
    return values, scale, (values.float() * scale.repeat_interleave(128, -1).repeat_interleave(128, -2)).to(DTYPE)


def dense_call(choice: Any, x: Tensor, quantized: fp8.Activations, weight: Sequence[Tensor]) -> Tensor:
    values, scale, plain = weight
    if choice == "bf16":
        return x @ plain.t()
    if choice == "deep_gemm":
        return fp8.deep_gemm_matmul(quantized, values, scale)
    if choice == "cublas":
        return fp8.cublas_matmul(quantized, values, scale, DTYPE)
    return fp8.triton_matmul(quantized, values, scale, 128, DTYPE, Tiling(*choice))


def expert_call(choice: Any, routed: Sequence[Tensor], fc1: Sequence[Tensor], fc2: Sequence[Tensor]) -> Tensor:
    x, scores, chosen = routed
    if choice == "bf16":
        return moe.experts(x, scores, chosen, fc1[2], fc2[2], 0)
    fp8_tilings.EXPERTS = {0: choice}
    return moe.experts(x, scores, chosen, fc1[0], fc2[0], 0, scales=(fc1[1], fc2[1]))


def expert_weights() -> list[tuple[Tensor, Tensor, Tensor]]:
    """Return fc1 and fc2, with copies of one expert."""
    one = random_weight(1, 2 * EXPERT_WIDTH, HIDDEN), random_weight(1, HIDDEN, EXPERT_WIDTH)
    return [tuple(part.expand(EXPERTS, -1, -1).contiguous() for part in weight) for weight in one]  # type: ignore[misc]


def routed_tokens(per_expert: int) -> tuple[Tensor, ...]:
    x = torch.randn(per_expert * EXPERTS // TOP_K, HIDDEN, device=DEVICE, dtype=DTYPE)
    return x, *torch.rand(len(x), EXPERTS, device=DEVICE).topk(TOP_K)


def expert_choices(per_expert: int) -> list[Any]:
    return ["bf16", *(tile for tile in EXPERT_TILES if min(per_expert, 64) <= tile[0] <= 4 * per_expert)]


def precompile(choice: Any, per_expert: int = 0) -> None:
    """Fill Triton's disk cache in a worker process. The measurement reports any error again."""
    if per_expert:
        expert_call(choice, routed_tokens(per_expert), *expert_weights())
        return
    x, weight = torch.randn(16, 9728, device=DEVICE, dtype=DTYPE), random_weight(128, 9728)
    for programs in (0, 8):
        dense_call((*choice, programs), x, fp8.quantize(x), weight)


def microseconds(calls: Sequence[Callable[[], Tensor]]) -> float:
    """Return the mean time of the calls inside a CUDA graph."""
    graph, events = torch.cuda.CUDAGraph(), [torch.cuda.Event(enable_timing=True) for _ in range(4)]
    graph.capture_begin(_pool())
    try:
        for call in calls:
            call()
    finally:
        graph.capture_end()
    _GRAPHS.append(graph)
    for event in events:
        graph.replay()
        event.record()
    torch.cuda.synchronize()
    return min(start.elapsed_time(end) for start, end in zip(events, events[1:], strict=False)) * 1000 / len(calls)


def measure(choice: Any, call: Callable[..., Tensor], arguments: Sequence[tuple[Any, ...]]) -> float:
    """Return a candidate's time, or infinity if it fails or differs from bfloat16 by more than quantization explains."""
    try:
        found, expected = (call(each, *arguments[0]).float() for each in (choice, "bf16"))
        if not (error := float((found - expected).norm() / expected.norm())) < 0.07:
            raise ValueError(f"the relative error is {error:.3f}")
        return microseconds([functools.partial(call, choice, *each) for each in arguments])
    except Exception as error:
        print(f"FAILED {choice}: {str(error)[-200:]}", flush=True)
        return math.inf


def winner(label: str, times: dict[Any, float]) -> Any:
    """Print the best times, and return the table entry of the fastest FP8 candidate that needs no optional package."""
    ranked = sorted((choice for choice in times if choice not in ("bf16", "deep_gemm")), key=times.__getitem__)
    shown = dict.fromkeys(choice for choice in ("bf16", "cublas", "deep_gemm", *ranked[:3]) if choice in times)
    print(label, *(f"{choice}={times[choice]:.1f}".replace(" ", "") for choice in shown), flush=True)
    if times[ranked[0]] == math.inf:
        raise SystemExit("No candidate works.")
    return None if ranked[0] == "cublas" else ranked[0]


def tune_dense() -> dict[str, dict[int, Any]]:
    weights = {
        shape: [random_weight(*shape) for _ in range(math.ceil(CYCLE_BYTES / math.prod(shape)))]
        for shapes in COLUMNS
        for shape in shapes
    }
    table: dict[int, Any] = dict.fromkeys(BATCHES, ())
    deep_gemm = dict(table)
    for tokens in BATCHES:
        for shapes in COLUMNS:
            times: dict[Any, float] = {"bf16": 0.0, "cublas": 0.0}
            if fp8.has_deep_gemm():
                times["deep_gemm"] = 0.0
            for tile in TILES:
                if min(tokens // 4, 64) <= tile[0] <= tokens:
                    tiles = tokens // tile[0] * (shapes[0][0] // tile[1])
                    splits = [0, *(programs for programs in (132, 264, 396) if programs >= 2 * tiles)]
                    times |= {(*tile, tma, programs): 0.0 for tma in (0, 1) for programs in splits}
            for shape in shapes:
                x = torch.randn(tokens, shape[1], device=DEVICE, dtype=DTYPE)
                quantized, cycle = fp8.quantize(x), weights[shape][: 2 if tokens > 1024 else None]
                for choice in times:
                    times[choice] += measure(choice, dense_call, [(x, quantized, weight) for weight in cycle])
            table[tokens] += (winner(f"{tokens} x {shapes[0][0]}:", times),)
            faster = times.get("deep_gemm", math.inf) < 0.95 * times[table[tokens][-1] or "cublas"]
            # Larger steps may have no CUDA graph, so DeepGEMM would compile kernels while requests wait.
            deep_gemm[tokens] += (faster and tokens <= 1024,)
    return {"DENSE": table, "DEEP_GEMM": deep_gemm}


def tune_experts() -> dict[str, dict[int, Any]]:
    table, weights = {}, expert_weights()
    for tokens in TOKENS_PER_EXPERT:
        arguments = [(routed_tokens(tokens), *weights)] * 2
        times = {choice: measure(choice, expert_call, arguments) for choice in expert_choices(tokens)}
        table[tokens] = winner(f"{tokens} per expert:", times)
    return {"EXPERTS": table}


def shrink() -> None:
    """Keep one tiling and one entry of each table, at sizes that the simulated GPU computes in seconds."""
    global COLUMNS, BATCHES, EXPERTS, HIDDEN, EXPERT_WIDTH, TOKENS_PER_EXPERT, TILES, EXPERT_TILES, CYCLE_BYTES
    COLUMNS, BATCHES, CYCLE_BYTES = (((128, 256),),), (16,), 1
    EXPERTS, HIDDEN, EXPERT_WIDTH, TOKENS_PER_EXPERT = TOP_K, 128, 128, (8,)
    TILES, EXPERT_TILES = TILES[:1], EXPERT_TILES[:1]


def precompile_all() -> None:
    with ProcessPoolExecutor(14, multiprocessing.get_context("spawn")) as pool:
        for tokens in TOKENS_PER_EXPERT:
            for choice in expert_choices(tokens):
                pool.submit(precompile, choice, tokens)
        for tile in TILES:
            for tma in (0, 1):
                pool.submit(precompile, (*tile, tma))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--write", action="store_true", help="rewrite the tables in kernels/fp8_tilings.py")
    mode.add_argument("--quick", action="store_true", help="only check that the script runs")
    args = parser.parse_args()
    if args.quick:
        shrink()
    else:
        precompile_all()
    torch.cuda.set_stream(torch.cuda.Stream())  # The default stream cannot be captured.
    source = Path(fp8_tilings.__file__)
    for name, table in (item for tune in (tune_dense, tune_experts) for item in tune().items()):
        rows = "".join(f"    {tokens}: {entry},\n" for tokens, entry in table.items())
        print(f"{name} = {{\n{rows}}}", flush=True)
        if args.write:
            source.write_text(re.sub(rf"(?m)^({name}:.*\n)[^}}]*", rf"\g<1>{rows}", source.read_text()))


if __name__ == "__main__":
    main()
