"""A decode step of SmolLM2-135M on one CPU core: attention that reads the KV cache in place, beside gathering it.

    python benchmarks/bench_cpu_decode.py [--concurrency 128] [--prompt 192] [--steps 3]

One engine with random weights alternates between the two. The last line is JSON with the median CPU seconds of a step.

A short run on 2 CPU cores gave these figures. A step of SmolLM2-135M with 128 requests takes 1.0 s, which is 2.9 times
as fast as with gathered keys and values.
"""

from __future__ import annotations

import argparse
import json
import time
from statistics import median

from megatron_rollout import device
from megatron_rollout.config import EngineConfig


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--concurrency", type=int, default=128)
    parser.add_argument("--prompt", type=int, default=192)
    parser.add_argument("--steps", type=int, default=3)
    args = parser.parse_args()
    if device.on_gpu():
        parser.error('this measures the CPU; set CUDA_VISIBLE_DEVICES=""')
    device.setup_process()
    from profile_decode import Decoding, start_rank
    from shapes import hold_all

    output = 2 * args.steps + 8
    sizes = dict(max_sequence_length=args.prompt + output, max_requests=args.concurrency)
    config = EngineConfig.for_device("cpu", max_tokens=args.concurrency * args.prompt, **sizes)
    rank = start_rank("smollm2", hold_all("smollm2", config))
    decoder = rank.model.decoder
    layers = decoder.layers
    decoder.layers = layers[:1]  # The cache's contents do not affect the time, so the prefill skips most layers.
    Decoding(rank, args.concurrency, args.prompt, output).fill()
    decoder.layers = layers
    seconds: dict[bool, list[float]] = {False: [], True: []}
    for in_place in (False, True) * args.steps:
        rank.engine.runner.forward.context.reads_in_place = in_place
        start = time.process_time()
        rank.engine.step()
        seconds[in_place].append(time.process_time() - start)
    gathered, in_place = (round(median(times), 3) for times in seconds.values())
    print(json.dumps({"gathered_s": gathered, "in_place_s": in_place, "speedup": round(gathered / in_place, 2)}))


if __name__ == "__main__":
    main()
