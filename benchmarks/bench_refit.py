"""What a refit costs beside a bare send of the same bytes, and whether pairs disturb each other.

    python benchmarks/bench_refit.py [--quick] [--mib 512 | --model 1.5b] [--rounds 9] [--output FILE]

Transfers: a trainer cell and rollout cells, each side in a world of its own, on one machine. One round is a whole refit
(`ReshardTransfer.prepare` and `move`, as in a run), then the same ranks send as many bytes to each other, each pair
as one contiguous buffer, over the same process group; the order changes from round to round. The model has --mib MiB of
weights (--quick: 256 MiB and fewer rounds), or a shape of shapes.py (default on GPUs: 1.5b, in bfloat16). On GPUs each rank
has one of its own, over NCCL: the layouts that there are enough GPUs for. Colocated: from one model to another in the same
process; the bare send is one copy.

Pairs: 4 trainer cells refit 4 rollout cells through the driver's `WeightSync`, as in a run, with a second of delay in each
transport.

The last line of stdout is one JSON object:
- `reshard_ratio`: time of the bare send / time of the refit, medians over the rounds; the worst of the layouts
- `colocated_ratio`: the same inside one process
- `bytes_ratio`: bytes handed to the backend / bytes of the destinations' weights; the worst of the layouts
- `pairs_4_seconds`: the longest of 3 syncs of 4 pairs; `pairs_4_cpu_seconds`: processor time of all cells in it
- `pairs_1_seconds`: the same with one pair
- and the figures of each layout: `seconds`, `bare_seconds`, `gb_per_s`, `first_s` (with planning), `bytes`
Without GPUs for them the pairs are left out.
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

from result_file import commit, machine  # noqa: E402
from shapes import SHAPES, write_config  # noqa: E402

DEADLINE_S = 600.0
DELAY_S = 1.0
PAIRS = 4


@dataclass(frozen=True)
class Case:
    """(TP, PP) of the trainer cell and of the rollout cells, of which there are `cells`. colocated: both in one rank."""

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
    """A config of a Llama shape with about `mib` MiB of float32 weights, two thirds of them in its layers."""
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
    """The figures of one layout. Raises RuntimeError with what a rank raised, or TimeoutError."""
    from megatron_rollout.device import on_gpu

    # a process that was forked cannot use CUDA if its parent has looked at it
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
    except BaseException:  # whatever it is, the parent has to hear of it
        pipe.send({"error": traceback.format_exc()})
    pipe.recv()  # nobody leaves while others may still read from it; ended by the parent


def _measure_on(case: Case, rank: int, checkpoint: str, meeting: str, rounds: int) -> dict[str, Any]:
    """One rank's part: trainer ranks first, then the rollout cells', whose cells share one world here."""
    import torch.distributed as dist

    from megatron_rollout import device
    from megatron_rollout.distributed.parallel import init_megatron, init_world
    from megatron_rollout.refit.reshard import ReshardTransfer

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
    """A model with random weights and nothing around it."""

    def __init__(self, checkpoint: str, tp: int, pp: int) -> None:
        import torch
        from megatron.core.process_groups_config import ProcessGroupCollection

        from megatron_rollout.device import on_gpu
        from megatron_rollout.model.build import build_model, randomize, transformer_config
        from megatron_rollout.model.hf_config import read_architecture
        from megatron_rollout.model.weights import WeightMap

        architecture = read_architecture(checkpoint)
        config = transformer_config(architecture, tp=tp, pp=pp, dtype=torch.bfloat16 if on_gpu() else torch.float32)
        self.groups = ProcessGroupCollection.use_mpu_process_groups()
        self.weight_map = WeightMap.of(architecture, config, self.groups)
        self.model = build_model(architecture, config, max_sequence_length=128)
        randomize(self.model, seed=1)


class _Bare:
    """As many bytes between the same ranks as a refit moved, each pair as one contiguous buffer that is there.

    moved: {(sender, receiver): bytes}.
    """

    def __init__(self, link: Any, moved: Mapping[tuple[int, int], int]) -> None:
        import torch

        from megatron_rollout.device import device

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
    """Wall clock and processor time of a sync of one and of `count` pairs, each transport delayed."""
    from trainer_hooks.trainer.options import parse_args
    from trainer_hooks.trainer.runtime import Runtime
    from trainer_hooks.trainer.setup import prepare

    with tempfile.TemporaryDirectory() as directory:
        options = ["--rollout-backend", "megatron", "--num-trainer-cells", str(count), "--output-dir", directory]
        args = parse_args(options)
        with prepare(args).open as started:
            runtime = Runtime(args, started)
            runtime.refit()  # forms the groups
            one = max(_delayed_sync(runtime, [0])[0] for _ in range(syncs))
            wall, cpu = max(_delayed_sync(runtime, None) for _ in range(syncs))
            return {"pairs_1_seconds": one, f"pairs_{count}_seconds": wall, f"pairs_{count}_cpu_seconds": cpu}


def _delayed_sync(runtime: Any, only: list[int] | None) -> tuple[float, float]:
    """(seconds, processor seconds of all cells). Raises RuntimeError if a pair fails."""
    from megatron_rollout.ray_utils import get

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


# -- the whole --------------------------------------------------------------------------------------------------------


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="under a minute")
    parser.add_argument("--mib", type=int, default=None, help="weights of the model (default 512, --quick 256)")
    parser.add_argument("--model", choices=SHAPES, help="instead of --mib: a shape by name")
    parser.add_argument("--rounds", type=int, default=None)
    parser.add_argument("--only", choices=("transfers", "pairs"), help="one half")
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
