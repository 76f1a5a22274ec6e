"""Measure what trainer cells cost the driver, in slime's environment and on a local Ray node.

    SLIME_ENVIRONMENT/bin/python -m benchmarks.cells.bench_driver [--parts PART ...] [--quick] [--output FILE]

It needs about 7 GB of memory. Each part prints one line of JSON. Times are CPU seconds.

    batch: Passing a rollout of 8k-token samples to 32 data-parallel ranks, in plain slime and in 4 trainer cells.
        `cpu_s` covers the rollout manager and the driver, and `read_s` all ranks together. `held_mb` is the object
        store plus the growth of the driver's heap. The two alternate, and each figure is the better of two runs.
    step: A one-step rollout on cells of 8 ranks, with one sample per rank. The driver and its Ray calls are real, but
        one actor answers for all ranks. Heartbeats are off. The first step also sends each cell its actor handles.
    routing: Routing 64 requests per cell to 1,024 rollout cells, whose answers arrive one at a time.
    builtin: The memory that the built-in trainer's driver holds during a step, with lists and with arrays.
    audit: `bench_audit.py`.

A short run on 2 CPU cores gave these figures. They are CPU times (results/driver-cpu.json). Passing 2,560 samples of 8k
tokens to 32 ranks takes the rollout manager and the driver 4.8 s with 4 cells, and 5.7 s in plain slime. For 128
samples with routed experts, it takes 0.6 s and 3.0 s. Both need the same memory. Cells lose time by storing each sample
separately, and save more by converting token lists through arrays and storing tensors without pickling.

A step on simulated cells of 8 ranks costs the driver 1.1 s with 128 cells, and 7.9 s with 1,024, without heartbeats.
Routing 65,536 requests to 1,024 servers takes 0.3 s.
"""

from __future__ import annotations

import argparse
import atexit
import copy
import ctypes
import functools
import gc
import json
import logging
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from benchmarks import ROOT

sys.path.insert(0, str(ROOT / "tests/hosts/support"))

from environment import use_testbed

use_testbed()

import numpy as np
import psutil
import ray
import torch

from benchmarks.result_file import Results
from megatron_rollout.driver.dispatch import Router, StaticRouter
from megatron_rollout.placement import start_ray
from megatron_rollout.types import GenerationRequest, SamplingParams
from trainer_hooks.cells.quorum import Vote
from trainer_hooks.chaos.testbed import no_gpu  # noqa: F401  It lets slime be imported without a GPU.
from trainer_hooks.chaos.testbed.job import make_job
from trainer_hooks.frameworks.launcher.args import add_launcher_arguments
from trainer_hooks.frameworks.slime.cells import SlimeCells

RANKS, TOKENS = 8, 8192
Figures = dict[str, Any]


@functools.cache
def _parsed_options() -> argparse.Namespace:
    from worlds import Harness

    with tempfile.TemporaryDirectory() as directory, redirect_stdout(None):
        return Harness(make_job(Path(directory) / "job"), add=add_launcher_arguments).args


def options(cells: int, samples: int, directory: str = "") -> argparse.Namespace:
    """Return the options of the testbed's job, at this size."""
    args = copy.copy(_parsed_options())
    vars(args).update(
        num_trainer_cells=cells, output_dir=directory, heartbeat_interval=3600.0, distributed_backend="gloo",
        data_parallel_size=cells * RANKS, global_batch_size=samples, micro_batch_size=1, use_dynamic_batch_size=False,
        balance_data=False, balance_by_flops=False, offload_train=False, colocate=False, num_rollout=9,
        start_rollout_id=0, save=None, load=None,
    )  # fmt: skip
    return args


def parallel_config(dp_size: int) -> dict[str, int]:
    return dict(dp_size=dp_size, cp_size=1, vpp_size=1, microbatch_group_size_per_vp_stage=1)


def make_batch(samples: int, tokens: int, experts: bool = False) -> dict[str, Any]:
    """Return a batch as slime converts it. The routed experts are those of 48 layers with top-8 routing."""
    rng, response, rows = np.random.default_rng(0), tokens - tokens // 32, range(samples)
    batch = dict(
        tokens=[rng.integers(0, 150_000, tokens).tolist() for _ in rows],
        response_lengths=[response] * samples,
        rewards=rng.random(samples).tolist(),
        raw_reward=rng.random(samples).tolist(),
        truncated=[0] * samples,
        sample_indices=list(rows),
        rollout_ids=list(rows),
        loss_masks=[[1] * response for _ in rows],
        rollout_mask_sums=[response] * samples,
        rollout_log_probs=[rng.random(response).tolist() for _ in rows],
    )
    if experts:
        batch["rollout_routed_experts"] = [torch.ones(tokens - 1, 48, 8, dtype=torch.int32) for _ in rows]
    return batch


def heap_mb() -> float:
    """Return this process's live memory outside the object store."""
    gc.collect()
    ctypes.CDLL("libc.so.6").malloc_trim(0)
    memory = psutil.Process().memory_info()
    return (memory.rss - memory.shared) / 1e6


@contextmanager
def measured() -> Iterator[dict[str, float]]:
    """Measure this process's CPU time and the size of what it puts into the object store."""
    references, put, figures = [], ray.put, {}

    def recording_put(value: Any) -> Any:
        references.append(put(value))
        return references[-1]

    with mock.patch.object(ray, "put", recording_put):
        began = time.process_time()
        yield figures
        figures["cpu_s"] = time.process_time() - began
    locations = ray.experimental.get_local_object_locations(references)
    figures["store_mb"] = sum(one["object_size"] for one in locations.values()) / 1e6


class Manager:
    """The end of the rollout manager's `generate`, in its own process."""

    def generate(self, *size: Any) -> None:
        self.batch = {}
        heap_mb()
        self.batch = make_batch(*size)

    def hand_over(self, args: Any, with_cells: bool) -> tuple[Any, dict[str, float]]:
        import conftest  # noqa: F401, F811

        from trainer_hooks.frameworks.slime import manager as slime_manager

        gc.collect()
        with measured() as figures:
            if with_cells:
                boxes = slime_manager.splitter().unsplit(args, dict(self.batch))
            else:
                boxes = list(
                    slime_manager.splitter().split(args, parallel_config(args.data_parallel_size), dict(self.batch))
                )
        return boxes, figures


def pass_batch(manager: Any, samples: int, with_cells: bool) -> dict[str, float]:
    group = SlimeCells(options(4, samples), 4, RANKS, None)
    group._config = parallel_config(RANKS)
    before = heap_mb()
    boxes, in_manager = ray.get(manager.hand_over.remote(group.args, with_cells))
    with measured() as in_driver:
        if with_cells:
            batch = group.fetch(boxes)
            shares = [ray.put(share.data) for share in group.split((0, batch), 4)]
    held_mb = max(0.0, heap_mb() - before) + in_manager["store_mb"] + in_driver["store_mb"]
    with measured() as in_ranks:
        if with_cells:
            shards = (ray.get(share).boxes[rank].load(60.0)[1] for share in shares for rank in range(RANKS))
        else:
            shards = (ray.get(box.inner) for box in boxes)
        assert sum(len(row) for shard in shards for row in shard["tokens"]) == samples * TOKENS
    cpu_s = in_manager["cpu_s"] + in_driver["cpu_s"]
    return dict(cpu_s=cpu_s, driver_s=in_driver["cpu_s"], read_s=in_ranks["cpu_s"], held_mb=held_mb)


def batch_part(manager: Any, quick: bool) -> Figures:
    figures = {}
    for samples, experts in ((32, False), (32, True)) if quick else ((256, False), (2560, False), (128, True)):
        ray.get(manager.generate.remote(samples, TOKENS, experts))
        runs = [pass_batch(manager, samples, with_cells) for with_cells in (False, True) * 2]
        plain, cells = ({key: round(min(run[key] for run in runs[i::2]), 3) for key in runs[0]} for i in (0, 1))
        figures[f"{samples}{' with experts' * experts}"] = dict(
            plain=plain,
            cells=cells,
            time_ratio=round(cells["cpu_s"] / plain["cpu_s"], 2),
            memory_ratio=round(cells["held_mb"] / plain["held_mb"], 2),
        )
    return figures


class Echo:
    """Answers for all simulated ranks."""

    def call(self, name: str, *args: Any) -> Any:
        if name == "cell_votes":
            attempt, commit, position, *_ = args
            return {rank: Vote(position, applied=(attempt - 1, 0) if commit else None) for rank in range(RANKS)}
        return parallel_config(RANKS) if name == "parallel_config" else None


class SimulatedRank:
    """An actor handle whose calls go to `echo`. Those that only start a cell share a prepared answer."""

    calls: Counter[str] = Counter()

    def __init__(self, echo: Any, prepared: dict[str, Any]) -> None:
        self._echo, self._prepared = echo, prepared

    def __reduce__(self) -> Any:
        return self._echo.__reduce__()

    def __getattr__(self, name: str) -> Any:
        def remote(*args: Any) -> Any:
            self.calls[name] += 1
            return self._prepared[name] if name in self._prepared else self._echo.call.remote(name, *args)

        return SimpleNamespace(remote=remote)


def step_part(manager: Any, quick: bool) -> Figures:
    return {str(cells): measure_steps(manager, cells) for cells in ((8,) if quick else (128, 1024))}


def measure_steps(manager: Any, cells: int) -> Figures:
    echo = ray.remote(num_cpus=0)(Echo).remote()
    prepared = {"identity": ray.put(("simulated", 1)), "beat": ray.put((0, "idle", ""))}

    class SimulatedCells(SlimeCells):
        def start_host(self, index: int, args: Any, places: Any, made: list[Any]) -> list[Any]:
            made[:] = [SimulatedRank(echo, prepared) for _ in range(RANKS)]
            return [0] * RANKS

    ray.get(manager.generate.remote(cells * RANKS, 32))
    with (
        tempfile.TemporaryDirectory() as directory,
        mock.patch("trainer_hooks.frameworks.driver.cell_group.report_memory"),
    ):
        group = SimulatedCells(options(cells, cells * RANKS, directory), cells, RANKS, (None, [], []))
        group.create()
        atexit.unregister(group._end)
        with measured() as quorum:
            group.cells.form_quorum()
        boxes, _ = ray.get(manager.hand_over.remote(group.args, True))
        seconds, start = [], threading.Thread.start
        for rollout in range(2):
            SimulatedRank.calls.clear()
            with mock.patch.object(threading.Thread, "start", autospec=True, side_effect=start) as threads:
                began = time.process_time()
                group.async_train(rollout, boxes)
                seconds.append(round(time.process_time() - began, 2))
        assert group.run.arbiter.committed == {"actor": (1, 0)} and len(group.cells.live) == cells
        group.cells.close()
    ray.kill(echo)
    return dict(
        cpu_s=seconds[1],
        first_step_cpu_s=seconds[0],
        new_quorum_cpu_s=round(quorum["cpu_s"], 2),
        calls=dict(SimulatedRank.calls),
        threads_started=threads.call_count,
    )


def routing_part(cells: int = 1024) -> Figures:
    sampling, figures = SamplingParams(max_new_tokens=TOKENS), {}
    requests = [GenerationRequest(str(i), (1, 2), sampling, str(i // 8)) for i in range(64 * cells)]
    routers: list[Router | StaticRouter] = [Router(range(cells), max_in_flight=40), StaticRouter(range(cells))]
    for router in routers:
        began, answered = time.process_time(), 0
        router.submit(*requests)
        running = deque(router.take())
        while running:
            cell, request = running.popleft()
            answered += router.cell_of(request.request_id) == cell and router.complete(request.request_id, cell)
            running.extend(router.take())
        assert answered == len(requests)
        figures[type(router).__name__] = {"cpu_s": round(time.process_time() - began, 2)}
    return figures


def builtin_part(count: int = 256) -> Figures:
    from trainer_hooks.trainer import rollout
    from trainer_hooks.trainer.data import Sample

    def bytes_per_token(arrays: bool) -> int:
        args = argparse.Namespace(advantage_estimator="ppo", use_rollout_routing_replay=False)
        before, batch = heap_mb(), make_batch(count, TOKENS)
        samples = [
            Sample(tokens=tokens, response_length=len(mask), loss_mask=mask, rollout_log_probs=logprobs, reward=0.0)
            for tokens, mask, logprobs in zip(
                *map(batch.pop, ("tokens", "loss_masks", "rollout_log_probs")), strict=True
            )
        ]
        if arrays:
            rollout.compact(samples)
        step = rollout.as_step(rollout.convert_samples_to_train_data(args, samples), per_token=False)
        return round((heap_mb() - before) * 1e6 / sum(map(len, step["tokens"])))

    return {"bytes_per_token": {"arrays": bytes_per_token(True), "lists": bytes_per_token(False)}}


def audit_part(quick: bool) -> Figures:
    size = ["--rollouts", "20", "--samples", "256", "--cells", "4"] if quick else []
    output = subprocess.check_output([sys.executable, "-m", "benchmarks.cells.bench_audit", *size], text=True)
    return json.loads(output.splitlines()[-1])


def main() -> None:
    on_ray = {"batch": batch_part, "step": step_part}
    local: dict[str, Any] = {"routing": routing_part, "builtin": builtin_part, "audit": lambda: audit_part(args.quick)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=[*on_ray, *local], default=[*on_ray, *local])
    parser.add_argument("--quick", action="store_true", help="Use small sizes.")
    parser.add_argument("--output", type=Path, help="Add the results to this JSON file.")
    args = parser.parse_args()
    logging.disable(logging.WARNING)
    results = Results(args.output)
    if on_ray.keys() & args.parts:
        start_ray(num_cpus=1, object_store_memory=2 << 30)
        manager = ray.remote(num_cpus=0)(Manager).remote()
    for part in args.parts:
        results.add(part, on_ray[part](manager, args.quick) if part in on_ray else local[part]())
        print(json.dumps({part: results[part]}), flush=True)


if __name__ == "__main__":
    main()
