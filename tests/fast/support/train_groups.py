"""Helpers that run a real `TrainGroup` on ranks that are threads."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from cells_threads import Threads, gradient_of, split, stepped

from megatron_rollout.runtime.ray_utils import get
from trainer_hooks.cells.quorum import Arbiter, Step
from trainer_hooks.cells.supervision.fleet import RestartPolicy
from trainer_hooks.cells.supervision.health import CellTimeouts
from trainer_hooks.cells.train_group import TrainGroup
from trainer_hooks.events.log import EventLog, read_events

QUICK = CellTimeouts(heartbeat_s=0.02, heartbeat_misses=15, transfer_stall_s=5.0, attempt_s=60.0)
# Tests that stop no process allow for missed heartbeats on a busy machine.
PATIENT = replace(QUICK, heartbeat_misses=1000)


@contextmanager
def group_of(
    cells: int,
    path: Path,
    *,
    wait: bool = False,
    ranks: int = 1,
    timeouts: CellTimeouts = PATIENT,
    nodes: Any = None,
    **options: Any,
) -> Iterator[tuple[TrainGroup, EventLog]]:
    with EventLog(path) as log, Threads() as threads:
        log.append("run_started", run="r", trainer_cells=cells, rollout_cells=0, checksums=False)

        def start(cell: int) -> list[Any]:
            actors = threads.actors(ranks)
            get([a.join_cells.remote("actor", cell, i, timeouts, host="nowhere") for i, a in enumerate(actors)], 120.0)
            return actors

        if nodes is not None:
            options |= nodes.options(log)
        group = TrainGroup(
            "actor",
            start,
            num_cells=cells,
            arbiter=Arbiter(log),
            store="nowhere:1",
            timeouts=timeouts,
            log=log,
            wait=wait,
            **{"split": split, "restarts": RestartPolicy(max_restarts=99, backoff_s=0.0), **options},
        )
        try:
            yield group, log
        finally:
            group.shutdown()


def train(group: TrainGroup, log: EventLog, rollout_id: int, data: Sequence[Sequence[int]]) -> dict[int, list[Any]]:
    """Take one optimizer step per list of samples in `data`, all in one call."""
    samples = [sample for step in data for sample in step]
    log.append("generated", rollout_id=rollout_id, cell=0, samples=samples)
    log.append("accepted", rollout_id=rollout_id, samples=samples, roles=["actor"])
    steps = [Step("actor", rollout_id, index) for index in range(len(data))]
    return group.train(steps, data, lambda actor, shard, number: actor.train.remote(number, steps, shard))


def weights(group: TrainGroup) -> dict[int, int]:
    """Return each live cell's weights, and assert that its ranks agree."""
    found = {cell.index: {actor.worker.weights for actor in cell.actors} for cell in group.live}
    assert all(len(ranks) == 1 for ranks in found.values())
    return {cell: ranks.pop() for cell, ranks in found.items()}


def after(data: Sequence[Sequence[int]], start: int = 1) -> int:
    """Return the expected weights after one step on each list of samples."""
    for samples in data:
        start = stepped(start, gradient_of(samples))
    return start


def whole(group: TrainGroup) -> None:
    wait, group.wait = group.wait, True
    group.gather()
    group.wait = wait


def fail_with(text):
    def fail(*_):
        raise RuntimeError(text)

    return fail


def logged(log, kind, *fields):
    return [tuple(event[name] for name in fields) for event in read_events(log.path) if event.kind == kind]


def amend_votes(worker, fields):
    """Override fields of the worker's votes with `fields(samples of the step)`."""
    step, next_vote, samples = worker._step, worker.next_vote, []

    def recording_step(at, given):
        samples[:] = given
        step(at, given)

    def amended(*args):
        vote = next_vote(*args)
        return vote if vote.position is None else replace(vote, **fields(samples))

    worker._step, worker.next_vote = recording_step, amended
