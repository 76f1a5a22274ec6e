"""Compare a refit with a raw send of the same bytes, and check that concurrent refits overlap.

    python -m benchmarks.trainer.bench_refit [--quick] [--mib 512 | --model 1.5b] [--rounds 9] [--output FILE]

The trainer cell and the rollout cells run on one machine in separate distributed worlds. Each round times a full refit
(`ReshardTransfer.prepare` and `move`) and a raw send, in alternating order. The raw send uses the same process group
and one contiguous buffer per pair of ranks. In the colocated case, both models are in one process and the raw send is
one copy.

The model has --mib MiB of weights (--quick: 256 MiB and fewer rounds) or a shape from shapes.py (default on GPUs: 1.5b
in bfloat16). On GPUs, transfers use NCCL with one GPU per rank, and cases that need more GPUs are skipped.

In the pairs case, 4 trainer cells refit 4 rollout cells through `WeightSync`, with a one-second delay injected into
each transfer.

The last line of stdout is JSON:

    reshard_ratio: Median raw send time / median refit time, for the worst layout.
    colocated_ratio: The same ratio within one process.
    bytes_ratio: Bytes passed to the backend / bytes of the destinations' weights, for the worst layout.
    pairs_4_seconds: The longest of 3 syncs of 4 pairs.
    pairs_4_cpu_seconds: The CPU time of all cells in that sync.
    pairs_1_seconds: The sync time of one pair.

Each layout also reports `seconds`, `bare_seconds`, `gb_per_s`, `first_s` (including planning) and `bytes`.

A short run on 2 CPU cores gave these figures. An update of 532 MiB reaches 0.99 of the speed of a bare gloo send, or
0.80 for the worst change of layout (results/refit-cpu.json).
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import sys
import tempfile
import time
import traceback
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from pathlib import Path
from statistics import median
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("RAY_ENABLE_UV_RUN_RUNTIME_ENV", "0")
os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")

from benchmarks.result_file import commit, machine  # noqa: E402
from benchmarks.shapes import SHAPES, write_config  # noqa: E402

DEADLINE_S = 600.0
DELAY_S = 1.0
PAIRS = 4


@dataclass(frozen=True)
class Case:
    """The (TP, PP) sizes of a trainer cell and of `cells` rollout cells. If `colocated`, they share one rank."""

    source: tuple[int, int] = (1, 1)
    destination: tuple[int, int] = (1, 1)
    cells: int = 1
    colocated: bool = False

    @property
    def sources(self) -> int:
        return self.source[0] * self.source[1]

    @property
    def world(self) -> int:
        if self.colocated:
            return 1
        return self.sources + self.destination[0] * self.destination[1] * self.cells

    def __str__(self) -> str:
        (tp, pp), (to_tp, to_pp) = self.source, self.destination
        cells = f" x {self.cells} cells" if self.cells > 1 else ""
        return f"TP{tp} PP{pp} -> TP{to_tp} PP{to_pp}{cells}{', colocated' if self.colocated else ''}"


QUICK = [Case(colocated=True), Case(), Case((2, 1), (1, 1))]
CASES = [*QUICK, Case((1, 1), (2, 1)), Case((1, 2), (1, 1))]


# -- transfers --------------------------------------------------------------------------------------------------------


def write_model(directory: Path, mib: int) -> Path:
    """Write a Llama config with about `mib` MiB of float32 weights, two thirds of them in its layers."""
    hidden, layers = 1024, 2 * max(1, round(mib / 96))
    vocab = max(1024, round((mib - layers * 32) * 2**20 / 4 / hidden / 2) // 128 * 128)
    config = dict(
        model_type="llama", hidden_size=hidden, intermediate_size=2048, num_hidden_layers=layers, vocab_size=vocab,
        num_attention_heads=16, num_key_value_heads=4, rms_norm_eps=1e-6, max_position_embeddings=512,
        tie_word_embeddings=False, hidden_act="silu", eos_token_id=0,
    )  # fmt: skip
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "config.json").write_text(json.dumps(config))
    return directory


def measure(case: Case, checkpoint: Path, rounds: int) -> dict[str, Any]:
    """Measure one layout. Raise RuntimeError if a rank fails, or TimeoutError if one hangs."""
    from megatron_rollout.runtime.device import on_gpu

    # A forked process cannot use CUDA once its parent has initialized it.
    context: Any = multiprocessing.get_context("spawn" if on_gpu() else "forkserver")
    if not on_gpu():
        context.set_forkserver_preload(["megatron_rollout.rank.rollout_rank"])
    with tempfile.TemporaryDirectory() as meeting:
        ranks = []
        for rank in range(case.world):
            ours, theirs = context.Pipe()
            process = context.Process(target=_rank, args=(case, rank, str(checkpoint), meeting, rounds, theirs))
            process.start()
            theirs.close()
            ranks.append((process, ours))
        try:
            answers = _answers([pipe for _, pipe in ranks])
        finally:
            for process, _ in ranks:
                process.kill()
                process.join(10)
    refit, bare = median(answers[0]["refit"]), median(answers[0]["bare"])
    needed = sum(a["needed"] for a in answers)
    return {
        "layout": str(case),
        "ratio": bare / refit,
        "seconds": refit,
        "bare_seconds": bare,
        "gb_per_s": needed / refit / 1e9,
        "first_s": answers[0]["first"],
        "bytes": needed,
        "bytes_ratio": sum(a["posted"] for a in answers) / needed,
    }


def _answers(pipes: Sequence[Connection]) -> list[dict[str, Any]]:
    waiting, answers = dict(enumerate(pipes)), {}
    until = time.monotonic() + DEADLINE_S
    while waiting:
        ready = wait(list(waiting.values()), max(0.0, until - time.monotonic()))
        if not ready:
            raise TimeoutError(f"ranks {sorted(waiting)} were not done within {DEADLINE_S:g} s")
        for rank in [r for r, pipe in waiting.items() if pipe in ready]:
            try:
                answers[rank] = waiting.pop(rank).recv()
            except EOFError:
                raise RuntimeError(f"rank {rank} died") from None
            if "error" in answers[rank]:
                raise RuntimeError(f"rank {rank}: {answers[rank]['error']}")
    return [answers[rank] for rank in range(len(pipes))]


def _rank(case: Case, rank: int, checkpoint: str, meeting: str, rounds: int, pipe: Connection) -> None:
    try:
        pipe.send(_measure_on(case, rank, checkpoint, meeting, rounds))
    except BaseException:  # Report every failure to the parent.
        pipe.send({"error": traceback.format_exc()})
    pipe.recv()  # Stay alive until the parent ends this process, because peers may still be receiving.


def _measure_on(case: Case, rank: int, checkpoint: str, meeting: str, rounds: int) -> dict[str, Any]:
    """Measure on one rank. Trainer ranks come first, and all rollout cells share one world here."""
    import torch.distributed as dist

    from megatron_rollout.distributed.parallel import init_megatron, init_world
    from megatron_rollout.refit.reshard import ReshardTransfer
    from megatron_rollout.runtime import device

    device.setup_process(local_rank=rank)
    is_source = rank < case.sources
    tp, pp = case.source if is_source else case.destination
    place, size = (rank, case.sources) if is_source else (rank - case.sources, case.world - case.sources)
    store = dist.FileStore(os.path.join(meeting, "sources" if is_source else "destinations"), size)
    init_world(store, rank=place, world_size=size, timeout_s=DEADLINE_S)
    init_megatron(tp=tp, pp=pp)
    part = _ModelPart(checkpoint, tp, pp)
    source, destination = part if is_source else None, None if is_source else part
    if case.colocated:
        destination = _ModelPart(checkpoint, tp, pp)
    group = ReshardTransfer(
        store=dist.FileStore(os.path.join(meeting, "pair"), case.world),
        name="pair",
        rank=rank,
        world_size=case.world,
        source=source,
        destination=destination,
        timeout_s=DEADLINE_S,
    )
    link = group.link
    link.join()
    posted = [0]
    post = link.post

    def counted(sends: Any, receives: Any) -> Any:
        posted[0] += sum(t.numel() * t.element_size() for t, _ in sends)
        return post(sends, receives)

    def refit(version: int) -> None:
        group.prepare(version)
        group.move()

    def timed(work: Any, *arguments: Any) -> float:
        device.synchronize()
        link.exchange(None)
        began = time.perf_counter()
        work(*arguments)
        device.synchronize()
        link.exchange(None)
        return time.perf_counter() - began

    first = timed(refit, 0)
    bare = _Bare(link, group.moved)
    link.post = counted  # type: ignore[method-assign]
    refit(1)
    link.post = post  # type: ignore[method-assign]
    bare()
    times: dict[str, list[float]] = {"refit": [], "bare": []}
    for i in range(rounds):
        for name in ("refit", "bare") if i % 2 else ("bare", "refit"):
            times[name].append(timed(refit, i + 2) if name == "refit" else timed(bare))
    needed = 0 if destination is None else sum(p.nbytes for p in destination.model.parameters())
    return {**times, "first": first, "posted": posted[0], "needed": needed}


class _ModelPart:
    """A model with random weights, without an engine or optimizer."""

    def __init__(self, checkpoint: str, tp: int, pp: int) -> None:
        import torch
        from megatron.core.process_groups_config import ProcessGroupCollection

        from megatron_rollout.model.build import build_model, randomize, transformer_config
        from megatron_rollout.model.hf_config import read_architecture
        from megatron_rollout.model.weights import WeightMap
        from megatron_rollout.runtime.device import on_gpu

        architecture = read_architecture(checkpoint)
        config = transformer_config(architecture, tp=tp, pp=pp, dtype=torch.bfloat16 if on_gpu() else torch.float32)
        self.groups = ProcessGroupCollection.use_mpu_process_groups()
        self.weight_map = WeightMap.of(architecture, config, self.groups)
        self.model = build_model(architecture, config, max_sequence_length=128)
        randomize(self.model, seed=1)


class _Bare:
    """The baseline: sends the bytes in `moved[sender, receiver]` as one preallocated buffer per pair."""

    def __init__(self, link: Any, moved: Mapping[tuple[int, int], int]) -> None:
        import torch

        from megatron_rollout.runtime.device import device

        def buffer(size: int) -> torch.Tensor:
            return torch.ones(size, dtype=torch.uint8, device=device())

        self._link = link
        ends = sorted(moved.items())
        self._sends = [(buffer(n), receiver) for (sender, receiver), n in ends if sender == link.rank != receiver]
        self._receives = [(buffer(n), sender) for (sender, receiver), n in ends if receiver == link.rank != sender]
        kept = moved.get((link.rank, link.rank), 0)
        self._copy = (buffer(kept), buffer(kept)) if kept else None

    def __call__(self) -> None:
        if self._copy is not None:
            self._copy[1].copy_(self._copy[0])
        if self._sends or self._receives:
            self._link.wait(self._link.post(self._sends, self._receives))


# -- pairs ------------------------------------------------------------------------------------------------------------


def pairs(count: int, syncs: int = 3) -> dict[str, float]:
    """Measure the wall-clock and CPU time of syncing one pair and `count` pairs, with delayed transfers."""
    from trainer_hooks.trainer.options import parse_args
    from trainer_hooks.trainer.runtime import Runtime
    from trainer_hooks.trainer.setup import prepare

    with tempfile.TemporaryDirectory() as directory:
        options = ["--rollout-backend", "megatron", "--num-trainer-cells", str(count), "--output-dir", directory]
        args = parse_args(options)
        with prepare(args).open as started:
            runtime = Runtime(args, started)
            runtime.refit()  # The first refit creates the process groups.
            one = max(_delayed_sync(runtime, [0])[0] for _ in range(syncs))
            wall, cpu = max(_delayed_sync(runtime, None) for _ in range(syncs))
            return {"pairs_1_seconds": one, f"pairs_{count}_seconds": wall, f"pairs_{count}_cpu_seconds": cpu}


def _delayed_sync(runtime: Any, only: list[int] | None) -> tuple[float, float]:
    """Return a sync's wall-clock seconds and all cells' CPU seconds. Raise RuntimeError if a pair fails."""
    from megatron_rollout.runtime.ray_utils import get

    trainers, rollouts = runtime.group.live, runtime.generation.cells
    actors = [a for c in trainers if only is None or c.index in only for a in c.actors]
    get([a.arm_fault.remote("refit_first_window", "delay") for a in actors], DEADLINE_S)
    pids = [p for c in (*trainers, *rollouts.values()) for p in c.pids]
    before = sum(_cpu_seconds(pid) for pid in pids)
    runtime.group.version += 1
    began = time.monotonic()
    results = runtime.sync.sync(runtime.group.version, only)
    seconds = time.monotonic() - began
    if failed := [r.cause for r in results if not r.ok]:
        raise RuntimeError(f"a refit failed: {failed[0]}")
    if seconds < DELAY_S:
        raise RuntimeError(f"the sync took {seconds:.2f} s although its transports were delayed by {DELAY_S:g} s")
    return seconds, sum(_cpu_seconds(pid) for pid in pids) - before


def _cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


# -- command line -----------------------------------------------------------------------------------------------------


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="use a smaller model and fewer rounds")
    parser.add_argument("--mib", type=int, default=None, help="weights of the model (default 512, --quick 256)")
    parser.add_argument("--model", choices=SHAPES, help="a shape from shapes.py, instead of --mib")
    parser.add_argument("--rounds", type=int, default=None)
    parser.add_argument("--only", choices=("transfers", "pairs"), help="run only this part")
    parser.add_argument("--output", type=Path)
    args = parser.parse_args(argv)
    mib, rounds = args.mib or (256 if args.quick else 512), args.rounds or (5 if args.quick else 9)
    import torch

    gpus = torch.cuda.device_count()
    model = args.model or ("1.5b" if gpus and args.mib is None else None)
    figures: dict[str, Any] = {}
    if args.only != "pairs":
        with tempfile.TemporaryDirectory() as name:
            directory = Path(name)
            checkpoint = write_config(model, directory) if model else write_model(directory / "model", mib)
            layouts: dict[Case, dict[str, Any]] = {}
            for case in QUICK if args.quick else CASES:
                if not gpus or case.world <= gpus:
                    layouts[case] = measure(case, checkpoint, rounds)
                    print(json.dumps(layouts[case]), file=sys.stderr, flush=True)
        if between := [found for case, found in layouts.items() if not case.colocated]:
            figures["reshard_ratio"] = min(found["ratio"] for found in between)
            figures["bytes_ratio"] = max(found["bytes_ratio"] for found in between)
        figures["colocated_ratio"] = next(found["ratio"] for case, found in layouts.items() if case.colocated)
        figures["layouts"] = list(layouts.values())
    if args.only != "transfers" and (not gpus or gpus >= 2 * PAIRS):
        figures |= pairs(PAIRS)
    figures |= {"quick": args.quick, **machine(), "commit": commit()}
    if args.output:
        args.output.write_text(json.dumps(figures, indent=1) + "\n")
    print(json.dumps(figures))
    return 0


if __name__ == "__main__":
    sys.exit(main())
