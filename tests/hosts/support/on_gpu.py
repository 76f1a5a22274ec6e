"""Compare slime's trainer in two cells on one GPU with a single rank, with and without killing a cell.

    export PYTHONPATH=tests/hosts/support:trainer_hooks/chaos/testbed/site:plugins:.
    CELLS_GPU=1 SLIME_ENVIRONMENT/bin/python tests/hosts/support/on_gpu.py DIRECTORY

Each run prints a JSON line, in which the largest weight difference `off` should be below 1e-4. The cells are linked by
gloo, and without CELLS_GPU they run on the CPU. See on_gpu_colocated.py for a whole run of train.py over NCCL.
"""

from __future__ import annotations

import multiprocessing
import os

GPU = os.environ.get("CELLS_GPU") == "1"
RANK = __name__ == "__mp_main__"
os.environ["CUDA_VISIBLE_DEVICES"] = "0" if GPU and RANK else ""
os.environ |= {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo", "NVIDIA_TF32_OVERRIDE": "0"}
os.environ |= {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0", "NCCL_CUMEM_ENABLE": "0", "TOKENIZERS_PARALLELISM": "false"}
spawn = multiprocessing.get_context("spawn")
multiprocessing.get_context = lambda method=None: spawn  # A forked process cannot use CUDA.

import json  # noqa: E402
import sys  # noqa: E402
import time  # noqa: E402
from pathlib import Path  # noqa: E402

import torch  # noqa: E402

if GPU and RANK:  # SGLang checks for CUDA once, and requires its kernels if it finds it.
    available, torch.cuda.is_available = torch.cuda.is_available, lambda: False
    import ray  # noqa: F401  (brings psutil)
    import sglang.srt.layers.quantization
    import sglang.srt.server_args
    import sglang.srt.utils
    import sglang.srt.weight_sync.tensor_bucket  # noqa: F401

    from trainer_hooks.chaos.testbed import no_gpu  # noqa: F401  (torch.compile)

    torch.cuda.is_available = available

import cells as harness  # noqa: E402
import worlds  # noqa: E402

from trainer_hooks.cells.ranks.state import optimizer_state  # noqa: E402
from trainer_hooks.chaos.testbed import no_gpu  # noqa: E402, F401, F811
from trainer_hooks.chaos.testbed.job import ROLLOUTS, make_job  # noqa: E402
from trainer_hooks.frameworks.driver import cell_group as host_group  # noqa: E402

FAULTS = {
    "calm": [],
    "killed before a vote": ["before_vote:SIGKILL:trainer:1@1"],
    "killed after a step": ["after_step:SIGKILL:trainer:1@1"],
}
# This is the backend within a cell.
OPTIONS = ["--distributed-backend", os.environ.get("BACKEND", "nccl")] if GPU else []
#: Most of slime's own scripts use these options. They need bfloat16 and a GPU.
OFFLOADED = ["--optimizer-cpu-offload", "--overlap-cpu-optimizer-d2h-h2d", "--use-precision-aware-optimizer"]


class Actor(worlds.TrainActor):
    """Reports the device of its weights, and whether a heal restored the CUDA RNG state."""

    def weights(self) -> worlds.Weights:
        weight, shard = next(self.model[0].parameters()), optimizer_state(self.optimizer)[0]["masters"][0]
        print("WEIGHTS ON", weight.device, weight.dtype, "OPTIMIZER ON", shard.device, flush=True)
        found = {name: tensor.cpu() for name, tensor in super().weights().items()}
        if GPU and hasattr(self, "load_state"):  # Only the ranks of cells have this method.
            state, before = self.state(), torch.cuda.get_rng_state()
            torch.rand(7, device="cuda")
            self.load_state(state)
            print("RANDOM STATE OF CUDA CARRIED:", torch.equal(before, torch.cuda.get_rng_state()), flush=True)
        return found


def main() -> None:
    harness.TrainActor = Actor
    place = host_group.CellPlace
    # NCCL needs one GPU per rank.
    host_group.CellPlace = lambda index, timeouts, over_nccl, *rest: place(index, timeouts, False, *rest)
    out = Path(sys.argv[1])
    job = make_job(out / "job")
    began = time.monotonic()

    def report(**found: object) -> None:
        nonlocal began
        now = time.monotonic()
        print(json.dumps({**found, "seconds": round(now - began, 1)}), flush=True)
        began = now

    with worlds.Harness(job, *OPTIONS) as host:
        report(started="driver")
        (world,) = host.start(1, size=1, actor=Actor)
        report(started="one rank")
        (start,) = worlds.weights([world])
        for rollout in range(ROLLOUTS):
            worlds.call([world], "train", rollout, host.batch(rollout, dp_size=1))
        (one,) = worlds.weights([world])
    report(run="one rank", moved=worlds.distance(start, one))
    for number, (name, faults) in enumerate(FAULTS.items()):
        run = harness.train_in_cells(job, out / str(number), *OPTIONS, faults=faults)
        off = [worlds.distance(one, weights) for weights in run.weights]
        report(run=name, off=off, problems=run.problems, counts=run.counts)
    if GPU:
        train_in_bf16()
        run = harness.train_in_cells(job, out / "3", *OPTIONS, *OFFLOADED, faults=FAULTS["killed before a vote"])
        apart, moved = worlds.distance(*run.weights), worlds.distance(start, run.weights[1])
        report(run="offloaded, killed", apart=apart, moved=moved, problems=run.problems, counts=run.counts)


def train_in_bf16() -> None:
    arguments = worlds.framework_module("utils.arguments")
    parse = arguments.parse_args

    def parse_args(*given: object, **options: object) -> object:
        args = parse(*given, **options)
        args.bf16, args.params_dtype = True, torch.bfloat16
        return args

    arguments.parse_args = parse_args


if __name__ == "__main__":
    main()
