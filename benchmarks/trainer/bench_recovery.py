"""Measure the cost of losing a trainer cell: detection, retry and heal, compared with a restart.

    python -m benchmarks.trainer.bench_recovery [--quick] [--output FILE]

A run with three cells loses one (SIGKILL at the start of a step), later another, and finally all. As a baseline, a bare
actor with the same class, imports and model starts at the same time as the second replacement. The training state
exceeds 256 MB unless --quick selects the tiny model. On a GPU, the cells share it and --colocate is the default.

The last line of stdout is JSON:

    detection_s: The time from the kill until the cell is declared dead.
    recovery_steps: The time from detection to the commit of the interrupted step, divided by the median time of a
        training phase.
    heal_ratio: (replacement startup + state transfer) / (bare actor startup + bytes / gloo bandwidth). The wait for the
        next attempt is reported separately as `wait_s`.
    checkpoint_restart_steps: Like `recovery_steps`, when all cells die and the latest checkpoint is restored.

It also has `state_bytes`, `train_s`, `heal_s`, `bare_start_s`, `gloo_bytes_per_s` and `audit_clean`.

A short run on 2 CPU cores gave these figures. A cell's death is noticed after 0.1 s. Without a warm spare, its
replacement has healed after 8.7 s, most of which is the start of the process (--quick, results/recovery-cpu.json).
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import sys
import tempfile
import time
from collections.abc import Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("RAY_ENABLE_UV_RUN_RUNTIME_ENV", "0")
# Cache bytecode as the run does. Otherwise the bare actor takes three times as long to start.
os.environ["PYTHONDONTWRITEBYTECODE"] = ""

from benchmarks.result_file import commit, machine  # noqa: E402
from tests.chaos.trials import TrainerRun  # noqa: E402
from trainer_hooks.audit import audit  # noqa: E402
from trainer_hooks.events.log import Event, read_events  # noqa: E402

CELLS = 3
# One cell dies in rollout REDONE, another in HEALED, and all in RESTARTED.
REDONE, HEALED, RESTARTED, ROLLOUTS = 2, 4, 7, 8
# The state takes 12 bytes per parameter: the weight and two moments in fp32.
LARGE: dict[str, Any] = dict(layers=6, hidden=512, heads=8, kv_heads=8, head_dim=64, ffn=2048)
DEADLINE_S = 1500.0
# The cells and the bare actor each reserve this fraction of the shared GPU.
GPU_SHARE = 1 / (CELLS + 1)


class BareActor:
    """The startup baseline: a trainer actor for the model in `checkpoint`, on the same Ray node as the run."""

    def __init__(self, checkpoint: str) -> None:
        import ray

        from megatron_rollout.runtime.placement import start_ray

        start_ray(num_cpus=CELLS + 2, object_store_memory=256 * 2**20)
        self.ray_address = ray.get_runtime_context().gcs_address
        self._checkpoint = checkpoint
        self.start()  # Warm up, because a replacement is never the first actor either.

    def start(self) -> float:
        """Start the actor, and return the seconds until its model is built."""
        import ray

        from megatron_rollout.runtime.device import on_gpu
        from megatron_rollout.runtime.ray_utils import kill_actors, start_actors
        from trainer_hooks.cells.supervision.health import CellTimeouts
        from trainer_hooks.trainer.step.driver import TrainSpec
        from trainer_hooks.trainer.step.worker import TrainerWorker

        gpu = GPU_SHARE if on_gpu() else 0
        remote = ray.remote(num_cpus=1, num_gpus=gpu, max_concurrency=8, concurrency_groups={"health": 2})(
            TrainerWorker
        )
        began = time.monotonic()
        actors = [remote.options(runtime_env={"env_vars": {"OMP_NUM_THREADS": "1"}}).remote(threads=1)]
        options = dict(cell=0, timeouts=CellTimeouts())
        pids = start_actors(
            actors, lambda a: a.start_trainer.remote(TrainSpec(self._checkpoint), **options), timeout_s=600
        )
        seconds = time.monotonic() - began
        kill_actors(actors, pids)
        return seconds

    def close(self) -> None:
        import ray

        ray.shutdown()


def run_trainer(output: Path, options: Sequence[str], bare: BareActor) -> float:
    """Run the trainer with faults, and return the bare actor's startup seconds during the second replacement."""
    faults = [f"split:SIGKILL:trainer:0@{REDONE}", f"split:SIGKILL:trainer:1@{HEALED}"]
    faults += [f"split:SIGKILL:trainer:{cell}@{RESTARTED}" for cell in range(CELLS)]
    command = f"""--rollout-backend megatron --num-trainer-cells {CELLS} --num-rollout {ROLLOUTS}
        --use-fault-tolerance --enable-fault-injection --save-interval 2 --heartbeat-misses 60""".split()
    command += ["--ray-address", bare.ray_address]
    command += [*options, *(word for fault in faults for word in ("--inject-fault", fault))]
    log = output / "events.jsonl"
    with TrainerRun(output, command) as run:
        until = time.monotonic() + DEADLINE_S
        while run.process.poll() is None and time.monotonic() < until:
            restarts = [e for e in read_events(log) if e.kind == "cell_restarted"] if log.exists() else []
            if len(restarts) == 2:
                break
            time.sleep(0.05)
        seconds = bare.start()
        run.finish(DEADLINE_S)
    return seconds


def gloo_bandwidth(nbytes: int = 64 << 20, rounds: int = 5) -> float:
    """Return gloo's bandwidth between two processes in bytes per second, as the best of `rounds`."""
    import torch.distributed as dist

    context = multiprocessing.get_context("spawn")
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    ours, theirs = context.Pipe()
    processes = [context.Process(target=_bandwidth, args=(r, store.port, nbytes, rounds, theirs)) for r in (0, 1)]
    try:
        for process in processes:
            process.start()
        if not ours.poll(300):
            raise TimeoutError("gloo's bandwidth was not measured within 300 s")
        return float(nbytes / ours.recv())
    finally:
        for process in processes:
            process.join(10)
            if process.is_alive():
                process.kill()


def _bandwidth(rank: int, port: int, nbytes: int, rounds: int, pipe: Connection) -> None:
    import torch
    import torch.distributed as dist

    store = dist.TCPStore("127.0.0.1", port, is_master=False)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=2)
    data = torch.ones(nbytes, dtype=torch.uint8)
    times = []
    for _ in range(rounds):
        dist.barrier()
        began = time.monotonic()
        dist.send(data, 1) if rank == 0 else dist.recv(data, 0)
        times.append(time.monotonic() - began)
    if rank == 1:
        pipe.send(min(times))
    dist.barrier()
    dist.destroy_process_group()


def figures(events: Sequence[Event], metrics: Sequence[dict[str, Any]], bare_s: float, bandwidth: float) -> dict:
    """Compute the results listed in the module docstring from a run's events and metrics."""
    undisturbed = [m["seconds/train"] for m in metrics if m["rollout_id"] not in _KILLS and m["cells/trainer"] == CELLS]
    train_s = median(undisturbed)
    killed = {r: next(e for e in events if e.kind == "fault_injected" and e["fault"].endswith(f"@{r}")) for r in _KILLS}
    dead = {r: next(e for e in events if e.kind == "cell_dead" and e.seq > killed[r].seq) for r in _KILLS}
    commits = {r: [e for e in events if e.kind == "committed" and e["rollout_id"] == r][-1] for r in _KILLS}
    heal = next(e for e in events if e.kind == "heal" and e["source"] is not None and e.seq > dead[HEALED].seq)
    restarted = next(e for e in events if e.kind == "cell_restarted" and e.seq > dead[HEALED].seq)
    heal_s = heal["start_seconds"] + heal["seconds"]
    return {
        "detection_s": dead[REDONE].time - killed[REDONE].time,
        "recovery_steps": (commits[REDONE].time - dead[REDONE].time) / train_s,
        "heal_ratio": heal_s / (bare_s + heal["bytes"] / bandwidth),
        "checkpoint_restart_steps": (commits[RESTARTED].time - dead[RESTARTED].time) / train_s,
        "wait_s": heal.time - restarted.time - heal_s,
        "state_bytes": heal["bytes"],
        "train_s": train_s,
        "heal_s": heal_s,
        "transfer_s": heal["seconds"],
        "bare_start_s": bare_s,
        "gloo_bytes_per_s": bandwidth,
        "audit_clean": not audit(events).problems,
    }


_KILLS = (REDONE, HEALED, RESTARTED)


def main(argv: Sequence[str] | None = None) -> int:
    from megatron_rollout.runtime.device import on_gpu
    from trainer_hooks.trainer.task import make_task

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--colocate", action="store_true", default=on_gpu(), help="generate in the trainer cells")
    parser.add_argument("--output", type=Path, help="also write the results to this JSON file")
    options = parser.parse_args(argv)
    os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # Let the run reach our Ray node over loopback.
    with tempfile.TemporaryDirectory(prefix="bench-recovery-") as name:
        directory = Path(name)
        task = make_task(directory / "task", seed=1)
        checkpoint = Path(task["hf_checkpoint"])
        trainer = ["--warmup-steps", "0", "--n-samples-per-prompt", "4", "--lr-warmup-iters", "0"]
        trainer += ["--rollout-batch-size", "8", "--global-batch-size", "32"]
        trainer += ["--colocate"] if options.colocate else ["--num-rollout-cells", "1"]
        if on_gpu():
            trainer += ["--num-gpus-per-actor", str(GPU_SHARE), "--rollout-kv-cache-gb", "1"]
        if not options.quick:
            from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

            vocabulary = json.loads((checkpoint / "tokenizer.json").read_text())["model"]["vocab"]
            checkpoint = directory / "large"
            characters = "".join(token for token in vocabulary if len(token) == 1)
            make_checkpoint(checkpoint, characters=characters, **LARGE)
            trainer += ["--rollout-batch-size", "48", "--global-batch-size", "192", "--micro-batch-size", "16"]
            trainer += ["--lr", "1e-5", "--rollout-max-response-len", "6"]
            trainer += ["--hf-checkpoint", str(checkpoint), "--prompt-data", task["prompt_data"]]
            for name in ("rm_type", "input_key", "label_key"):
                trainer += [f"--{name.replace('_', '-')}", task[name]]
        bandwidth = gloo_bandwidth()
        output = directory / "run"
        bare = BareActor(str(checkpoint))
        try:
            bare_s = run_trainer(output, trainer, bare)
        finally:
            bare.close()
        metrics = [json.loads(line) for line in (output / "metrics.jsonl").read_text().splitlines()]
        events = read_events(output / "events.jsonl")
        found = figures(events, [m for m in metrics if "seconds/train" in m], bare_s, bandwidth)
    if options.output:
        options.output.write_text(json.dumps(found | machine() | {"commit": commit()}, indent=1) + "\n")
    print(json.dumps(found))
    return 0


if __name__ == "__main__":
    sys.exit(main())
