"""Measure vLLM's throughput on the workloads of bench_generation.py. This needs vLLM and a GPU.

    python benchmarks/bare_vllm.py [--repeats N] [--llm JSON] [--points POINT ...]

Points have the format of bench_generation.py and must all use one model. The last output line is JSON with the median
tokens/s of each point.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import tempfile
import time
from importlib.metadata import version
from pathlib import Path
from typing import Any

from bench_generation import Point
from result_file import machine
from shapes import write_config

POINTS = ["30b-a3b:256:128:256", "30b-a3b:64:128:256", "30b-a3b:1024:128:256"]
# vLLM treats a config without `architectures` as an embedding model.
CLASSES = {"llama": "Llama", "qwen2": "Qwen2", "qwen3": "Qwen3", "qwen3_moe": "Qwen3Moe"}


def start(points: list[Point], directory: Path, options: dict[str, Any]) -> Any:
    """Start an `LLM` that fits the largest batch of `points`. `options` override our default arguments."""
    from vllm import LLM

    file = write_config(points[0].model, directory) / "config.json"
    config = json.loads(file.read_text())
    file.write_text(json.dumps(config | {"architectures": [CLASSES[config["model_type"]] + "ForCausalLM"]}))
    most, longest = max(point.concurrent for point in points), max(point.longest for point in points)
    # Also capture the smaller batches that occur while some requests are in prefill or have finished.
    sizes = {2**i for i in range(8)} | set(range(128, most, 128)) | {most}
    graphs = {"cudagraph_capture_sizes": sorted(size for size in sizes if size <= most)}
    defaults: dict[str, Any] = dict(
        load_format="dummy", dtype="bfloat16", skip_tokenizer_init=True, enable_prefix_caching=False, max_num_seqs=most,
        max_model_len=longest, compilation_config=graphs,
    )  # fmt: skip
    return LLM(str(file.parent), **(defaults | options))


def seconds(llm: Any, point: Point) -> float:
    """Time all requests of `point`, submitted at once, with logprobs of the sampled tokens."""
    from vllm import SamplingParams

    work, common = point.work(), dict(ignore_eos=True, logprobs=0, flat_logprobs=True, detokenize=False)
    sampling = [SamplingParams(temperature=1.0, max_tokens=n, **common) for n in work.outputs]
    begin = time.perf_counter()
    answers = llm.generate([{"prompt_token_ids": p} for p in work.prompts], sampling, use_tqdm=False)
    taken = time.perf_counter() - begin
    if [len(answer.outputs[0].token_ids) for answer in answers] != work.outputs:
        raise RuntimeError("vLLM returned samples that do not have the requested length")
    return taken


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repeats", type=int, default=2)
    parser.add_argument("--llm", type=json.loads, default={}, metavar="JSON", help="more arguments of vllm.LLM")
    parser.add_argument("--points", nargs="+", metavar="POINT", default=POINTS)
    args = parser.parse_args()
    os.environ.setdefault("VLLM_USE_FLASHINFER_SAMPLER", "0")  # Only top-k and top-p would use it.
    points, found = {text: Point.parse(text) for text in args.points}, {}
    with tempfile.TemporaryDirectory() as directory:
        llm = start(list(points.values()), Path(directory), args.llm)
        for name, point in points.items():
            taken = [seconds(llm, point) for _ in range(args.repeats + 1)][1:]  # The first run is a warm-up.
            found[name] = round(sum(point.work().outputs) / statistics.median(taken))
            print(name, found[name], flush=True)
    print(json.dumps({"points": found, "vllm": version("vllm"), **machine()}))


if __name__ == "__main__":
    main()
