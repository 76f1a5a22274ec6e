"""The cost of CUDA_DEVICE_MAX_CONNECTIONS=1, which training scripts set, for requests that return their nucleus.

    python benchmarks/bench_connections.py      # needs a GPU

The nuclei of a step are read on a side stream while the next step runs. With one hardware queue, that read may wait for
the step. The last line is JSON, and its `ratio` is the time of a step with 1 connection over that with 8.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from statistics import median

_VOCAB, _REQUESTS, _SCHEDULER_S = 151_936, 32, 0.001


def step_ms() -> float:
    """Time steps whose decoder is a graph of 300 small products."""
    import torch

    from megatron_rollout import device

    device.setup_process()
    from megatron_rollout.engine.sampler.sampler import RequestSampler
    from megatron_rollout.types import SamplingParams

    logits = torch.randn(_REQUESTS, _VOCAB, device="cuda").mul(8).bfloat16()
    sampler = RequestSampler(_VOCAB, device.device())
    slots = list(range(_REQUESTS))
    for slot in slots:
        sampler.register(slot, SamplingParams(top_p=0.95, return_nucleus=True), seed=slot, drawn=0)
    x = logits.new_zeros(_REQUESTS, 4096)
    weights = logits.new_zeros(4, 6144, 4096)
    torch.mm(x, weights[0].T)  # cuBLAS cannot initialize during a capture.
    with torch.cuda.graph(decoder := torch.cuda.CUDAGraph()):
        for number in range(300):
            torch.mm(x, weights[number % 4].T)
    pending = None
    seconds = []
    for _ in range(200):
        start = time.perf_counter()
        while time.perf_counter() < start + _SCHEDULER_S:
            pass
        decoder.replay()
        draws = sampler.sample(logits, slots)[1]
        done = torch.cuda.Event()
        done.record()
        if pending:
            pending[1].synchronize()
            assert len(pending[0].nuclei) == _REQUESTS
        pending = draws, done
        seconds.append(time.perf_counter() - start)
    return median(seconds) * 1e3


def main() -> None:
    found = {}
    for count in ("1", "8"):  # CUDA reads the variable once per process.
        environment = os.environ | {"CUDA_DEVICE_MAX_CONNECTIONS": count}
        printed = subprocess.check_output([sys.executable, __file__, "measure"], env=environment, timeout=300)
        found[count] = float(printed.split()[-1])
    print(json.dumps({"ratio": round(found["1"] / found["8"], 3), "step_ms": found}))


if __name__ == "__main__":
    if sys.argv[1:] == ["measure"]:
        print(step_ms())
    else:
        main()
