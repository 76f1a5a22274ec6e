"""Audit rules that every accepted sample is trained or skipped exactly once, and every step is committed exactly once."""

from __future__ import annotations

import sys
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Any

from trainer_hooks.audit.rules import Problems, Rules
from trainer_hooks.audit.sample_table import SampleLists, SampleTable, slot_of
from trainer_hooks.cells.quorum import Attempt, Position, Step
from trainer_hooks.events.log import Event

#: A position before all steps, including those of the warm-up.
_START: Position = (-sys.maxsize, 0)


@dataclass
class _AttemptRecord:
    """The audit's record of one attempt at a step: its cells, the samples of their shards, and the decision."""

    cells: tuple[int, ...]
    shards: dict[int, list[Any]] = field(default_factory=dict)
    decision: str | None = None


@dataclass
class _Batch:
    """The samples of one `accepted` event. `uncommitted` has the number of them that each role still has to train."""

    rollout_id: int
    samples: range
    uncommitted: dict[str, int]


class StepRules(Rules):
    """Checks that each role commits every accepted sample once, and that each optimizer step is voted and committed once."""

    def __init__(self, counts: Counter[str]) -> None:
        super().__init__(counts)
        self._continues_another_log = False
        self._lists = SampleLists()
        self._generated = SampleTable("B")
        #: Each accepted sample has the key of its batch in `_batches`. Keys start at 1.
        self._accepted = SampleTable("I")
        self._batches: dict[int, _Batch] = {}
        #: By role: the batches that it has not been checked to have trained in full.
        self._unchecked: dict[str, dict[int, _Batch]] = defaultdict(dict)
        #: How often each role has committed each sample.
        self._committed: dict[str, SampleTable] = defaultdict(lambda: SampleTable("B"))
        self._tries: dict[Attempt, _AttemptRecord] = {}
        #: Steps with a decision to commit that have not been committed yet.
        self._promised: dict[Step, Attempt] = {}
        #: The committed steps of each role, each with the handle of its samples in `_lists`.
        self._steps: dict[str, dict[Position, range]] = defaultdict(dict)
        #: How many samples each committed step has skipped, if any.
        self._skipped: dict[tuple[str, Position], int] = {}
        self._checkpoints: dict[str | None, dict[str, Any]] = {}

    def on_run_started(self, event: Event) -> None:
        if event.seq == 0:
            self._continues_another_log = event.get("resumed", False)

    def on_generated(self, event: Event) -> None:
        for sample in event["samples"]:
            self._generated[slot_of(sample)] = 1

    def on_accepted(self, event: Event) -> Problems:
        generates = self.run.get("generates", True) and not self._continues_another_log
        key, samples = self.counts["accepted"], event["samples"]
        uncommitted = dict.fromkeys(event["roles"], len(samples))
        self._batches[key] = _Batch(event["rollout_id"], self._lists.put(samples), uncommitted)
        for role in uncommitted:
            self._unchecked[role][key] = self._batches[key]
        for sample in samples:
            slot = slot_of(sample)
            if self._accepted[slot] in self._batches:
                yield f"sample {sample!r} is accepted a second time"
            if generates and not self._generated[slot]:
                yield f"sample {sample!r} is accepted but was never generated"
            self._accepted[slot] = key

    def on_attempt(self, event: Event) -> Problems:
        attempt = Attempt.from_dict(event.fields)
        if attempt in self._tries:
            yield f"{attempt} is opened a second time"
        if self._stands(attempt.step):
            yield f"{attempt} is opened after that step, or a later one, was committed"
        self._tries[attempt] = _AttemptRecord(tuple(event["cells"]))

    def _tried(self, event: Event) -> tuple[Attempt, _AttemptRecord]:
        """Return the step attempt that an event is about, and the audit's record of it.

        If the log never opened that attempt, the record has no cells.
        """
        attempt = Attempt.from_dict(event.fields)
        return attempt, self._tries.get(attempt, _AttemptRecord(()))

    def on_trained(self, event: Event) -> Problems:
        attempt, tried = self._tried(event)
        cell = event["cell"]
        if cell not in tried.cells:
            yield f"cell {cell} is not a member of {attempt}"
        elif cell in tried.shards:
            yield f"cell {cell} trains twice in {attempt}"
        else:
            tried.shards[cell] = event["samples"]

    def on_decision(self, event: Event) -> Problems:
        attempt, tried = self._tried(event)
        if not tried.cells or tried.decision is not None:
            yield f"{attempt} is decided {'a second time' if tried.cells else 'but was never opened'}"
            return
        tried.decision = event["decision"]
        if tried.decision == "commit":
            objections = dict(event["votes"])
            voters = tried.cells if self.run.get("votes", True) else ()
            if missing := [cell for cell in voters if objections.get(cell) != ""]:
                yield f"{attempt} has a decision to commit without the vote of cells {missing}"
            if attempt.step in self._promised or self._stands(attempt.step):
                yield f"{attempt.step} has a decision to commit a second time"
            self._promised[attempt.step] = attempt
        else:
            tried.shards.clear()

    def on_committed(self, event: Event) -> Problems:
        attempt, tried = self._tried(event)
        step, samples = attempt.step, event["samples"]
        if tried.decision != "commit":
            yield f"{attempt} is committed without the decision to commit"
            return
        if self._promised.pop(step, None) is None:
            yield f"{step} is committed a second time"
        trained = Counter(sample for shard in tried.shards.values() for sample in shard)
        if not self.run.get("votes", True):
            self.counts["steps of the framework"] += 1
            trained = Counter(samples)
        if twice := [repr(sample) for sample, count in trained.items() if count > 1]:
            yield f"{attempt}: trained in more than one shard: {', '.join(twice[:5])}"
        if trained.keys() != set(samples) or len(trained) != len(samples):
            yield f"{attempt}: {len(samples)} samples are committed, its shards held {len(trained)} distinct ones"
        if skipped := event.get("skipped"):
            self.counts["samples skipped"] += len(skipped)
            self._skipped[step.role, step.position] = len(skipped)
            samples = [*samples, *skipped]
        for sample in samples:
            yield from self._commit(sample, step)
        self._steps[step.role][step.position] = self._lists.put(samples)
        tried.shards.clear()
        yield from self._check_complete([step.role], step.rollout_id - 1)

    def on_launch_ended(self, event: Event) -> Problems:
        if (saved := event.get("saved")) is not None:
            yield from self._check_complete(list(self._unchecked), saved)

    def _check_complete(self, roles: Collection[str], last_rollout: int) -> Problems:
        """Check that these roles have trained all samples up to `last_rollout`, which the run has left behind."""
        passed = [
            (key, role)
            for role in roles
            for key, batch in self._unchecked[role].items()
            if batch.rollout_id <= last_rollout
        ]
        yield from self._report_missing([(self._unchecked[role].pop(key), role) for key, role in passed])

    def _report_missing(self, batches: Sequence[tuple[_Batch, str]]) -> Problems:
        missing = [
            f"{sample!r} for {role}"
            for batch, role in batches
            if batch.uncommitted[role]
            for sample in self._lists.get(batch.samples)
            if not self._committed[role][slot_of(sample)]
        ]
        if missing:
            yield f"accepted and not committed: {', '.join(missing[:5])} ({len(missing)} in all)"

    def _commit(self, sample: Any, step: Step) -> Problems:
        slot, committed = slot_of(sample), self._committed[step.role]
        batch = self._batches.get(self._accepted[slot])
        if batch is None:
            yield f"sample {sample!r} is committed but not accepted"
            return
        if step.role not in batch.uncommitted or step.rollout_id != batch.rollout_id:
            wanted = f"rollout {batch.rollout_id} for {', '.join(batch.uncommitted)}"
            yield f"sample {sample!r} of {wanted} is committed by {step}"
        committed[slot] = count = min(committed[slot] + 1, 255)
        if count > 1:
            yield f"sample {sample!r} is committed {count} times for {step.role}"
        elif step.role in batch.uncommitted:
            batch.uncommitted[step.role] -= 1

    def on_checkpoint(self, event: Event) -> Problems:
        self._checkpoints[event["checkpoint"]] = event["steps"]
        for role, at in event["steps"].items():
            if at is not None and not self._stands(Step(role, *at)):
                yield f"{event['checkpoint']} holds {role} step {at[0]}.{at[1]}, which was not committed"

    def on_restored(self, event: Event) -> Problems:
        steps, name = event["steps"], event["checkpoint"]
        if name is None:
            self._checkpoints[name] = dict.fromkeys(steps)
        elif self._continues_another_log and not self._tries:
            self._checkpoints.setdefault(name, steps)
        if name not in self._checkpoints:
            yield f"checkpoint {name!r} is not in the log"
        elif (known := self._checkpoints[name]) != steps:
            yield f"checkpoint {name!r} holds steps {known}, restored are {steps}"
        for role in set(self._steps) | set(steps):
            self._go_back(role, steps.get(role))
        for key, batch in list(self._batches.items()):
            if batch.rollout_id in event["lost_rollouts"]:
                for sample in self._lists.get(batch.samples):
                    if any(self._committed[role][slot_of(sample)] for role in batch.uncommitted):
                        yield f"rollout {batch.rollout_id} is lost, but its sample {sample!r} is committed"
                del self._batches[key]
                for unchecked in self._unchecked.values():
                    unchecked.pop(key, None)

    def _go_back(self, role: str, at: Sequence[int] | None) -> None:
        """Roll back the steps of `role` after position `at`, including commit decisions that no cell survived to apply."""
        last = _START if at is None else (at[0], at[1])
        for position in [p for p in self._steps[role] if p > last]:
            self.counts["voided commits"] += 1
            if skipped := self._skipped.pop((role, position), 0):
                self.counts["samples skipped"] -= skipped
            committed = self._committed[role]
            for slot in map(slot_of, self._lists.get(self._steps[role].pop(position))):
                count, batch = committed[slot], self._batches.get(key := self._accepted[slot])
                committed[slot] = max(0, count - 1)
                if count == 1 and batch and role in batch.uncommitted:
                    batch.uncommitted[role] += 1
                    self._unchecked[role][key] = batch
        if at is not None:
            self._steps[role].setdefault(last, self._lists.put([]))  # The run may have begun in another log.
        for step in [s for s in self._promised if s.role == role and s.position > last]:
            del self._promised[step]

    def _stands(self, step: Step) -> bool:
        """Return whether `step` or a later step of its role was committed."""
        return step.position <= next(reversed(self._steps[step.role]), _START)

    def end(self, unfinished: bool) -> Problems:
        self.counts["samples committed"] = sum(table.count_nonzero() for table in self._committed.values())
        if unfinished:
            return
        for step, attempt in self._promised.items():
            yield f"{step} had a decision to commit ({attempt}) but was never committed"
        yield from self._report_missing(
            [(batch, role) for role, batches in self._unchecked.items() for batch in batches.values()]
        )
