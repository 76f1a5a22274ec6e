"""Refit test cases over transports, model families, dtypes and layouts.

After three refits, the rollout cells must hold the trainer's weights bitwise, generate the same greedy tokens as a
freshly loaded model, and match the logprobs of transformers.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dist_utils import RankPool
from refit_ranks import Job, Layout, on_both
from tiny_models import FAMILIES, load_reference, logprobs, random_prompts

TRANSPORTS = ("reshard", "broadcast", "disk", "colocated")
# (trainer dtype, rollout dtype)
DTYPES = (("float32", "float32"), ("bfloat16", "bfloat16"), ("float32", "bfloat16"))
TRAINERS = (Layout(), Layout(tp=2), Layout(pp=2), Layout(tp=2, pp=2), Layout(replicas=2), Layout(cp=2))
ROLLOUTS = (Layout(), Layout(tp=2), Layout(pp=2), Layout(replicas=2))

#: `pools(side, ranks)` returns the processes of one world. The two sides never share a pool.
Pools = Callable[[str, int], RankPool]


@dataclass(frozen=True)
class Case:
    transport: str
    family: str
    dtypes: tuple[str, str]
    source: Layout
    destination: Layout

    @property
    def shares_tensors(self) -> bool:
        """Whether the sides are colocated with equal layouts."""
        same = (self.source.tp, self.source.pp) == (self.destination.tp, self.destination.pp)
        return self.transport == "colocated" and same and self.source.cp == 1

    @property
    def possible(self) -> bool:
        if self.transport != "colocated":
            return True
        # Colocated sides use the same ranks, and shared tensors must have the same dtype.
        return self.source.world == self.destination.world and (
            not self.shares_tensors or self.dtypes[0] == self.dtypes[1]
        )

    def __str__(self) -> str:
        ours, theirs = (d.replace("float", "f") for d in self.dtypes)
        return f"{self.transport}-{self.family}-{ours}-{theirs}-{self.source}-{self.destination}"


def _pairs(case: Case) -> set[tuple[Any, ...]]:
    values = (case.transport, case.family, case.dtypes, ("from", case.source), ("to", case.destination))
    return set(itertools.combinations(values, 2))


def all_cases() -> list[Case]:
    every = itertools.product(TRANSPORTS, FAMILIES, DTYPES, TRAINERS, ROLLOUTS)
    return [case for values in every if (case := Case(*values)).possible]


def pairwise(cases: list[Case]) -> Iterator[Case]:
    """Greedily select cases until every pair of values that occurs in `cases` is covered."""
    left = set().union(*map(_pairs, cases))
    while left:
        best = max(cases, key=lambda case: len(_pairs(case) & left))
        left -= _pairs(best)
        yield best


def check(case: Case, pools: Pools, checkpoint: Path, store_port: int, directory: Path) -> None:
    """Run the case, and assert the properties in the module docstring."""
    saved = str(directory / "saved")
    if case.transport == "colocated":
        processes = pools("source", case.source.world)
        results = processes.run(_colocated, case, str(checkpoint), saved, str(directory.name))
        expected, sent = results[0][0], 0
        received = [r[1:] for r in results]
    else:
        sources, processes = pools("source", case.source.world), pools("destination", case.destination.world)
        job = Job(store_port, directory.name, sources.world, processes.world, case.transport, options=_options(case))
        if case.transport == "disk":
            job.options.update(directory=str(directory / "weights"), checkpoint=str(checkpoint))
        answers, received = on_both(sources, _send, processes, _receive, job, case, str(checkpoint), saved)
        expected, sent = answers[0][0], sum(bytes_ for _, bytes_ in answers)

    for checksums, _, landed, outputs in received:
        assert checksums == expected
        assert landed == [case.shares_tensors, *((True, version) for version in _versions(case))]
        assert outputs == received[0][3]
    outputs = received[0][3]
    fresh = processes.run(_fresh, saved, case)[0]
    assert {k: ids for k, (ids, _) in outputs.items()} == {k: ids for k, (ids, _) in fresh.items()}
    apart = [abs(a - b) for k in outputs for a, b in zip(outputs[k][1], fresh[k][1], strict=True)]
    assert max(apart) <= (1e-4 if case.dtypes[1] == "float32" else 1e-2)
    if case.dtypes == ("float32", "float32"):
        _assert_recomputed(outputs, saved)
    moved = sum(bytes_ for _, bytes_, _, _ in received)
    if case.shares_tensors:
        assert moved == 0
    elif case.transport == "colocated":
        assert moved < needed_bytes(checkpoint, case), "what a rank has already does not travel"
    elif case.transport == "reshard":
        assert sent == moved == needed_bytes(checkpoint, case), "each byte crosses once for each replica that needs it"


def _assert_recomputed(outputs: dict[str, Any], saved: str) -> None:
    model = load_reference(saved)
    prompts = random_prompts(len(outputs))
    for key, (ids, found) in outputs.items():
        wanted = logprobs(model, prompts[int(key)], list(ids))
        assert max(abs(a - b) for a, b in zip(found, wanted, strict=True)) <= 1e-4


def needed_bytes(checkpoint: Path, case: Case) -> int:
    """Return the bytes of the rollout cells' weights. Tied embeddings count twice across pipeline stages."""
    from megatron_rollout.model.hf_config import read_architecture
    from megatron_rollout.model.weights import hf_shapes

    a, layout = read_architecture(checkpoint), case.destination
    elements = sum(map(math.prod, hf_shapes(a).values()))
    if layout.pp > 1 and a.tied_embeddings:
        elements += a.vocab_size * a.hidden_size
    delta_layers = 0 if a.delta is None else len(a.delta.layers)
    replicated = (2 * a.num_layers + 1) * a.hidden_size
    if a.qk_norm:
        replicated += (a.num_layers - delta_layers) * 2 * a.head_dim
    if a.delta is not None:
        replicated += delta_layers * a.delta.value  # Their norms are replicated.
    if a.experts is not None:  # Routers and the shared expert's gate are replicated.
        replicated += (
            len(a.experts.layers) * (a.experts.num_experts + bool(a.experts.names.shared_gate)) * a.hidden_size
        )
    size = 4 if case.dtypes[1] == "float32" else 2
    return (elements + replicated * (layout.tp - 1)) * size * layout.replicas


def _options(case: Case) -> dict[str, Any]:
    """Return window and bucket sizes so small that a tiny model needs several."""
    if case.transport == "reshard":
        return {"window_bytes": 50_000}
    return {"stages": case.source.pp, "bucket_bytes": 50_000} if case.transport == "broadcast" else {}


def _versions(case: Case) -> range:
    """Return the versions to send. Disk gets only one, because no driver makes the writer wait for readers."""
    return range(3, 4) if case.transport == "disk" else range(1, 4)


# -- in the ranks -----------------------------------------------------------------------------------------------------


def _send(rank: int, world: int, job: Job, case: Case, checkpoint: str, saved: str) -> Any:
    """Send each version with different weights, and save the last one for the test to load."""
    from refit_ranks import Sender, checksums, load_scaled, moved_bytes, save, shard_of

    shard = shard_of(checkpoint, case.source, case.dtypes[0])
    sender = Sender(job, rank, shard)
    for version in _versions(case):
        load_scaled(shard, checkpoint, 1 + 0.1 * version)
        sender.send(version)
    sent, _ = moved_bytes(sender.member)
    sender.member.leave()
    save(shard, saved, checkpoint, writes=shard.groups.dp_cp.rank() == 0)
    return checksums(shard, case.dtypes[1]), sent


def _receive(rank: int, world: int, job: Job, case: Case, checkpoint: str, saved: str) -> Any:
    from refit_ranks import checksums, greedy, join_as_destination, moved_bytes, rollout_of

    rollout = rollout_of(checkpoint, case.destination, case.dtypes[1])
    landed = [rollout.has_weights]
    join_as_destination(job, rollout)
    for version in _versions(case):
        rollout.do_refit(version)
        landed.append((rollout.has_weights, rollout.engine.version))
    _, received = moved_bytes(rollout.refit_member)
    rollout.refit_member.leave()
    return checksums(rollout), received, landed, greedy(rollout)


def _colocated(rank: int, world: int, case: Case, checkpoint: str, saved: str, name: str) -> Any:
    """Refit within one process.

    A separate rollout model generates while the trainer's weights are offloaded, and those must return unchanged.
    """
    from refit_ranks import checksums, colocated_rollout, greedy, load_scaled, moved_bytes, save, shard_of

    from megatron_rollout.engine.cache.memory import WeightMemory

    trainer = shard_of(checkpoint, case.source, case.dtypes[0])
    rollout = colocated_rollout(checkpoint, trainer, case)
    landed = [rollout.has_weights]
    for version in _versions(case):
        load_scaled(trainer, checkpoint, 1 + 0.1 * version)
        rollout.do_refit_colocated(version, name)
        landed.append((rollout.has_weights, rollout.engine.version))
    _, received = moved_bytes(rollout.refit_member)
    save(trainer, saved, checkpoint, writes=trainer.groups.dp_cp.rank() == 0)
    expected = checksums(trainer, case.dtypes[1])
    if case.shares_tensors:
        assert rollout.model is trainer.model
        return expected, checksums(rollout), received, landed, greedy(rollout)
    before = checksums(trainer)
    away = WeightMemory(trainer.model)
    away.release()
    assert all(p.untyped_storage().nbytes() == 0 for p in trainer.model.parameters())
    found, outputs = checksums(rollout), greedy(rollout)
    away.restore()
    assert checksums(trainer) == before
    return expected, found, received, landed, outputs


def _fresh(rank: int, world: int, directory: str, case: Case) -> Any:
    from refit_ranks import greedy, rollout_of

    return greedy(rollout_of(directory, case.destination, case.dtypes[1], load=True))
