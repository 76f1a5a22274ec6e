"""Verify from a run's event log that no sample was lost or trained twice and that no cell diverged.

`python -m trainer_hooks.audit LOG` exits with 0 for a clean log, 1 for problems or damage, and 2 if it cannot read the
log. It streams the log and checks four groups of rules:

1. Samples and steps. Every accepted sample was generated, is accepted once and is committed once per role. Commits that
a restore has voided must be repeated. Each step has one commit, which all members voted for, and their shards partition
its samples.
2. Membership. A cell leaves a quorum only when it is dead or suspended, and joins only after a heal. Quorum ids
increase.
3. Weights. All cells report the same checksum for the same model and version. Versions never decrease.
4. Faults. Every injected fault was observed and had its effect. In a run with injected faults, no other cell died.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from trainer_hooks.cells.quorum import Attempt, Position, Step
from trainer_hooks.formats import UnsupportedFormat
from trainer_hooks.log import Event, LogCorrupt, iter_events
from trainer_hooks.sample_table import SampleLists, SampleTable, slot_of

__all__ = ["AuditReport", "audit"]

Problems = Iterator[str]

#: A position before all steps, including those of the warm-up.
_START: Position = (-sys.maxsize, 0)


@dataclass
class AuditReport:
    """The violated rules, one message each, and counts of events, committed samples, shrinks and heals."""

    problems: list[str]
    counts: dict[str, int]

    @property
    def clean(self) -> bool:
        return not self.problems


def audit(
    events: Iterable[Event], *, unfinished: bool = False, shrinks: int | None = None, heals: int | None = None
) -> AuditReport:
    """Check a whole log in one pass.

    Args:
        events: The log, from `iter_events` or `read_events`, which verify the checksum chain.
        unfinished: Accept a log without `run_finished`, and samples that have not been committed yet.
        shrinks: Require that exactly this many cells left a quorum.
        heals: Require that exactly this many cells were healed by a peer.
    """
    counts: Counter[str] = Counter()
    problems: list[str] = []
    groups = [rules(counts) for rules in (RunRules, StepRules, MembershipRules, WeightRules, FaultRules)]
    for event in events:
        counts[event.kind] += 1
        for rules in groups:
            problems += [f"{event}: {problem}" for problem in rules.see(event)]
    for rules in groups:
        problems += rules.end(unfinished)
    for name, expected in (("shrinks", shrinks), ("heals", heals)):
        if expected not in (None, counts[name]):
            problems.append(f"expected {expected} {name}, the log holds {counts[name]}")
    return AuditReport(problems, dict(sorted(counts.items())))


class Rules:
    """A group of rules. Its `on_<kind>` methods yield the problems of an event. `run` is the latest `run_started`."""

    def __init__(self, counts: Counter[str]) -> None:
        self.counts = counts
        self.run = Event(0, 0.0, "run_started", {})

    def see(self, event: Event) -> Iterable[str]:
        if event.kind == "run_started":
            self.run = event
        handler = getattr(self, f"on_{event.kind}", None)
        return (handler(event) or ()) if handler is not None else ()

    def end(self, unfinished: bool) -> Iterable[str]:
        """Return the problems that only show at the end of the log."""
        return ()


class RunRules(Rules):
    """A log begins with `run_started` and ends with `run_finished`. Every later start is a resume."""

    _last: Event | None = None

    def see(self, event: Event) -> Problems:
        before, self._last = self._last, event
        resumes = event.kind == "run_started" and event.get("resumed", False)
        if before is None:
            if event.kind != "run_started":
                yield "the log must begin with run_started"
        elif before.kind == "run_finished" and not resumes:
            yield "follows run_finished, and is no resume"
        elif event.kind == "run_started" and not resumes:
            yield "a second run_started that is not a resume"

    def end(self, unfinished: bool) -> Problems:
        if self._last is None:
            yield "the log is empty"
        elif not unfinished and self._last.kind != "run_finished":
            yield f"the log ends with {self._last.kind} (event {self._last.seq}), not with run_finished"


@dataclass
class _Tried:
    """One attempt: its cells, their shards, and what was decided."""

    cells: tuple[int, ...]
    shards: dict[int, list[Any]] = field(default_factory=dict)
    decision: str | None = None


@dataclass
class _Batch:
    """The samples of one `accepted` event. `uncommitted` counts, per role, those that it still has to train."""

    rollout_id: int
    samples: range
    uncommitted: dict[str, int]


class StepRules(Rules):
    """Samples and optimizer steps."""

    def __init__(self, counts: Counter[str]) -> None:
        super().__init__(counts)
        self._continues_another_log = False
        self._lists = SampleLists()
        self._generated = SampleTable("B")
        #: Each accepted sample has the key of its batch in `_batches`. Keys start at 1.
        self._accepted = SampleTable("I")
        self._batches: dict[int, _Batch] = {}
        #: How often each role has committed each sample.
        self._committed: dict[str, SampleTable] = defaultdict(lambda: SampleTable("B"))
        self._tries: dict[Attempt, _Tried] = {}
        #: Steps with a decision to commit that have not been committed yet.
        self._promised: dict[Step, Attempt] = {}
        #: The committed steps of each role, each with the handle of its samples in `_lists`.
        self._steps: dict[str, dict[Position, range]] = defaultdict(dict)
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
        self._tries[attempt] = _Tried(tuple(event["cells"]))

    def _tried(self, event: Event) -> tuple[Attempt, _Tried]:
        """Look up the event's attempt. An attempt that was never opened has no cells."""
        attempt = Attempt.from_dict(event.fields)
        return attempt, self._tries.get(attempt, _Tried(()))

    def on_trained(self, event: Event) -> Problems:
        attempt, tried = self._tried(event)
        cell = event["cell"]
        if cell not in tried.cells:
            yield f"cell {cell} is no member of {attempt}"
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
            if missing := [cell for cell in tried.cells if objections.get(cell) != ""]:
                yield f"{attempt} is decided commit without the vote of cells {missing}"
            if attempt.step in self._promised or self._stands(attempt.step):
                yield f"{attempt.step} is decided commit a second time"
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
        if twice := [repr(sample) for sample, count in trained.items() if count > 1]:
            yield f"{attempt}: trained in more than one shard: {', '.join(twice[:5])}"
        if trained.keys() != set(samples) or len(trained) != len(samples):
            yield f"{attempt}: {len(samples)} samples are committed, its shards held {len(trained)} distinct ones"
        for sample in samples:
            yield from self._commit(sample, step)
        self._steps[step.role][step.position] = self._lists.put(samples)
        tried.shards.clear()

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

    def _go_back(self, role: str, at: Sequence[int] | None) -> None:
        """Void the steps of `role` after `at`, including decisions that no cell survived to apply."""
        last = _START if at is None else (at[0], at[1])
        for position in [p for p in self._steps[role] if p > last]:
            self.counts["voided commits"] += 1
            committed = self._committed[role]
            for slot in map(slot_of, self._lists.get(self._steps[role].pop(position))):
                count, batch = committed[slot], self._batches.get(self._accepted[slot])
                committed[slot] = max(0, count - 1)
                if count == 1 and batch and role in batch.uncommitted:
                    batch.uncommitted[role] += 1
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
            yield f"{step} was decided commit ({attempt}) and never committed"
        missing = [
            f"{sample!r} for {role}"
            for batch in self._batches.values()
            if any(batch.uncommitted.values())
            for sample in self._lists.get(batch.samples)
            for role in batch.uncommitted
            if not self._committed[role][slot_of(sample)]
        ]
        if missing:
            yield f"accepted and not committed: {', '.join(missing[:5])} ({len(missing)} in all)"


#: The role of a cell ("actor", "critic" or "rollout") and its index.
_Cell = tuple[str, int]


def _cell(event: Event) -> _Cell:
    return "rollout" if event.get("side") == "rollout" else event.get("role", "actor"), event["cell"]


class MembershipRules(Rules):
    """The quorums of each role. A member is identified by its cell and incarnation."""

    def __init__(self, counts: Counter[str]) -> None:
        super().__init__(counts)
        self._quorums: dict[str, tuple[int, set[tuple[_Cell, int]]]] = {}
        self._restored: set[str] = set()
        self._dead: set[tuple[_Cell, int]] = set()
        self._gone: set[tuple[_Cell, int]] = set()  # dead or suspended
        self._healed: set[tuple[_Cell, int]] = set()

    def on_run_started(self, event: Event) -> None:
        """A new driver starts new processes, so incarnations may repeat. Quorum ids keep increasing."""
        for processes in (self._dead, self._gone, self._healed):
            processes.clear()
        self._quorums = {role: (quorum_id, set()) for role, (quorum_id, _) in self._quorums.items()}

    def on_quorum(self, event: Event) -> Problems:
        role, quorum_id = event["role"], event["quorum_id"]
        members = {((role, cell), incarnation) for cell, incarnation in event["members"]}
        before_id, before = self._quorums.get(role, (0, set()))
        if quorum_id <= before_id:
            yield f"quorum_id of {role} goes from {before_id} to {quorum_id}"
        if members == before and role not in self._restored:
            yield f"quorum {quorum_id} of {role} has the members of quorum {before_id}"
        for processes, problem in (
            (before - members - self._gone, "left the quorum; nothing happened to it"),
            (members & self._gone, "is in the quorum after its death"),
            (members - before - self._healed, "joined the quorum without a heal"),
        ):
            for (_, cell), incarnation in sorted(processes):
                yield f"{role} cell {cell} ({incarnation}) {problem}"
        if left := before - members:
            self.counts["shrinks"] += len(left)
        self._restored.discard(role)
        self._quorums[role] = quorum_id, members

    def on_attempt(self, event: Event) -> Problems:
        quorum_id, members = self._quorums.get(event["role"], (0, set()))
        cells, expected = list(event["cells"]), sorted(cell for (_, cell), _ in members)
        if (event["quorum_id"], cells) != (quorum_id, expected):
            yield f"{Attempt.from_dict(event.fields)} is opened to cells {cells}; quorum {quorum_id} is {expected}"

    def on_cell_dead(self, event: Event) -> Problems:
        process = _cell(event), event["incarnation"]
        if process in self._dead:
            yield f"{event['side']} cell {event['cell']} ({event['incarnation']}) dies a second time"
        self._dead.add(process)
        self._gone.add(process)

    def on_cell_suspended(self, event: Event) -> None:
        self._gone.add((_cell(event), event["incarnation"]))

    def on_heal(self, event: Event) -> Problems:
        process = _cell(event), event["incarnation"]
        if process in self._healed:
            yield f"cell {event['cell']} ({event['incarnation']}) is healed a second time"
        self._healed.add(process)
        if event["source"] is not None:
            self.counts["heals"] += 1

    def on_restored(self, event: Event) -> None:
        self._restored.update(event["steps"])


class WeightRules(Rules):
    """Weight checksums and versions of trainer cells and rollout cells."""

    def __init__(self, counts: Counter[str]) -> None:
        super().__init__(counts)
        #: Maps (model, version) to the first cell that reported it and its checksum.
        self._checksums: dict[tuple[str, int], tuple[str, str]] = {}
        #: The latest version that each cell reported, or None if the cell has died since.
        self._reported: dict[_Cell, int | None] = {}
        self._sent = -1
        self._unproven: dict[_Cell, str] = {}

    def on_weights(self, event: Event) -> Problems:
        model, version, checksum = event["model"], event["version"], event["checksum"]
        who = f"{event['side']} cell {event['cell']}"
        first, expected = self._checksums.setdefault((model, version), (who, checksum))
        if checksum != expected:
            yield f"{model} version {version}: {who} has checksum {checksum}, {first} has {expected}"
        self._reported["rollout" if event["side"] == "rollout" else model, event["cell"]] = version

    def on_refit(self, event: Event) -> Problems:
        version = event["version"]
        if version < self._sent:
            yield f"refit to version {version} after version {self._sent}"
        self._sent = max(self._sent, version)
        if event["ok"] and self.run.get("checksums", True):
            for cell in (("actor", event["trainer_cell"]), ("rollout", event["rollout_cell"])):
                if self._reported.get(cell, -1) not in (version, None):
                    self._unproven[cell] = f"{cell[0]} cell {cell[1]} did not report its weights of version {version}"

    def on_cell_dead(self, event: Event) -> None:
        """A dead cell no longer has to report its checksum."""
        self._reported[_cell(event)] = None
        self._unproven.pop(_cell(event), None)

    on_cell_suspended = on_cell_dead

    def on_restored(self, event: Event) -> None:
        version = event["version"]
        self._checksums = {key: value for key, value in self._checksums.items() if key[1] <= version}
        self._reported = {cell: None for cell, reported in self._reported.items() if reported is None}
        self._sent = version

    def end(self, unfinished: bool) -> Iterable[str]:
        return self._unproven.values()


class FaultRules(Rules):
    """Injected faults and cell deaths. These events are rare, so they are kept and matched at the end."""

    def __init__(self, counts: Counter[str]) -> None:
        super().__init__(counts)
        self._events: list[Event] = []

    def on_run_started(self, event: Event) -> None:
        self._events.append(event)

    on_fault_injected = on_fault_observed = on_cell_dead = on_run_started

    def end(self, unfinished: bool) -> Problems:
        return _faults_and_deaths(self._events)


def _faults_and_deaths(events: Sequence[Event]) -> Problems:
    """Match each injected fault with its observation and with the death that it caused."""
    faults: dict[str, Event] = {}
    for event in events:
        if event.kind == "fault_injected":
            if event["fault"] in faults:
                yield f"{event}: fault {event['fault']!r} is injected a second time"
            faults[event["fault"]] = event
        elif event.kind == "fault_observed" and event["fault"] not in faults:
            yield f"{event}: fault {event['fault']!r} is observed but was never injected"
    observed = {event["fault"] for event in events if event.kind == "fault_observed"}
    unexplained = [event for event in events if event.kind == "cell_dead"] if faults else []
    explained = []
    for name, fault in faults.items():
        if name not in observed:
            yield f"fault {name!r} was injected and not observed"
        if not fault["kills"]:
            continue
        death = next((d for d in unexplained if d.seq > fault.seq and _cell(d) == _cell(fault)), None)
        if death is None:
            yield f"fault {name!r} should have killed {fault['side']} cell {fault['cell']}, which did not die"
        else:
            unexplained.remove(death)
            explained.append(death)
    colocated = next((event.get("colocated") for event in reversed(events) if event.kind == "run_started"), False)
    for death in unexplained:
        other = next((d for d in explained if d["cell"] == death["cell"] and d["side"] != death["side"]), None)
        if colocated and other is not None:  # Both cells share their processes.
            explained.remove(other)
            continue
        yield f"event {death.seq}: {death['side']} cell {death['cell']} died ({death['cause']}) without a fault for it"


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m trainer_hooks.audit", description=__doc__.splitlines()[0])
    parser.add_argument("log", help="event log of a run (JSONL)")
    parser.add_argument("--unfinished", action="store_true", help="accept a run that is still running or was killed")
    parser.add_argument("--shrinks", type=int, help="require that exactly this many cells left a quorum")
    parser.add_argument("--heals", type=int, help="require that exactly this many cells were healed by a peer")
    options = parser.parse_args(argv)
    try:
        events = iter_events(options.log)
        report = audit(events, unfinished=options.unfinished, shrinks=options.shrinks, heals=options.heals)
        with open(options.log, "rb") as file:
            file.seek(max(0, os.path.getsize(options.log) - 1))
            torn = file.read(1) not in (b"", b"\n")
    except UnsupportedFormat as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    except LogCorrupt as damage:
        print(f"DAMAGED  {damage}")
        return 1
    except OSError as cause:
        print(f"{options.log}: {cause.strerror or cause}", file=sys.stderr)
        return 2
    for problem in report.problems:
        print(f"PROBLEM  {problem}")
    if torn:
        print("note: the last line was cut off while it was written, and was ignored")
    print("  ".join(f"{name}={count}" for name, count in report.counts.items()))
    print(f"{options.log}: {f'{len(report.problems)} problem(s)' if report.problems else 'clean'}")
    return int(bool(report.problems))


if __name__ == "__main__":
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Exit quietly when piped into `head`.
    sys.exit(main())
