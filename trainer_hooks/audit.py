"""`python -m trainer_hooks.audit LOG`: proves a run's event log, or says what is wrong with it.

Exit status: 0 the log proves the run; 1 it does not, or it is damaged; 2 it cannot be read.

What is proved: that nothing was lost, nothing was counted twice, and nothing diverged (a broken rule is a problem that
names the event):
1. samples and steps: every accepted sample was generated, is accepted once, and is committed exactly once for each role
   it was accepted for; commits voided by a later `restored` do not count and must be made up for. A commit rests
   on one decision, to which every member has agreed; one commit a step; the cells' shards of the committed attempt are
   disjoint and add up to the committed samples;
2. membership: who leaves a quorum was declared dead or suspended, who enters it healed; a dead process does not return;
   quorum ids only grow;
3. weights: all cells of either side report the same checksum for the same model and version; versions only grow;
4. faults: every injected fault was observed and had its effect, and in a run with injected faults no other cell died.
"""

from __future__ import annotations

import argparse
import signal
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

from trainer_hooks.cells.quorum import Attempt, Position, Step
from trainer_hooks.log import Event, LogCorrupt, read_events

Problems = Iterator[str]

#: Before every step, those of a warm-up too.
_START: Position = (-sys.maxsize, 0)


@dataclass
class AuditReport:
    """problems: empty iff the log proves all of the above. counts: for people."""

    problems: list[str]
    counts: dict[str, int]


def audit(events: Sequence[Event], *, unfinished: bool = False) -> AuditReport:
    """Checks a whole log (as `read_events` returns it: the chain is already verified).

    unfinished: accept a log that does not end with `run_finished`; samples that are not committed yet are then fine.
    """
    counts = Counter(event.kind for event in events)
    problems = list(_begins_and_ends(events, unfinished))
    groups = [StepRules(counts), MembershipRules(counts), WeightRules(counts)]
    for event in events:
        for rules in groups:
            problems += [f"{event}: {problem}" for problem in rules.see(event)]
    for rules in groups:
        problems += rules.end(unfinished)
    problems += _faults_and_deaths(events)
    return AuditReport(problems, dict(sorted(counts.items())))


def _begins_and_ends(events: Sequence[Event], unfinished: bool) -> Problems:
    """A log begins with a run's start and ends with its end; what follows is a resumed run."""
    if not events:
        yield "the log is empty"
        return
    if events[0].kind != "run_started":
        yield f"{events[0]}: the log must begin with run_started"
    for before, event in pairwise(events):
        resumes = event.kind == "run_started" and event.get("resumed", False)
        if before.kind == "run_finished" and not resumes:
            yield f"{event}: follows run_finished, and is no resume"
        elif event.kind == "run_started" and not resumes:
            yield f"{event}: a second run_started that is not a resume"
    if not unfinished and events[-1].kind != "run_finished":
        yield f"the log ends with {events[-1].kind} (event {events[-1].seq}), not with run_finished"


class Rules:
    """A group of rules: a method `on_<kind>` for each kind of event that it looks at, which yields what is wrong.

    run: the newest `run_started`."""

    def __init__(self, counts: Counter[str]) -> None:
        self.counts = counts
        self.run = Event(0, 0.0, "run_started", {})

    def see(self, event: Event) -> Iterable[str]:
        if event.kind == "run_started":
            self.run = event
        handler = getattr(self, f"on_{event.kind}", None)
        return (handler(event) or ()) if handler is not None else ()

    def end(self, unfinished: bool) -> Iterable[str]:
        """The log is over."""
        return ()


@dataclass
class _Tried:
    """One attempt: its cells, their shards, and what was decided."""

    cells: tuple[int, ...]
    shards: dict[int, list[Any]] = field(default_factory=dict)
    decision: str | None = None


class StepRules(Rules):
    """Samples and optimizer steps."""

    def __init__(self, counts: Counter[str]) -> None:
        super().__init__(counts)
        self._continues_another_log = False
        self._generated: set[Any] = set()
        self._accepted: dict[Any, Event] = {}
        self._committed: Counter[tuple[Any, str]] = Counter()
        self._tries: dict[Attempt, _Tried] = {}
        #: decided commit, and not committed yet
        self._promised: dict[Step, Attempt] = {}
        #: of each role, the steps that stand and their samples
        self._steps: dict[str, dict[Position, Sequence[Any]]] = defaultdict(dict)
        self._checkpoints: dict[str | None, dict[str, Any]] = {}

    def on_run_started(self, event: Event) -> None:
        if event.seq == 0:
            self._continues_another_log = event.get("resumed", False)

    def on_generated(self, event: Event) -> None:
        self._generated.update(event["samples"])

    def on_accepted(self, event: Event) -> Problems:
        generates = self.run.get("generates", True)
        for sample in event["samples"]:
            if sample in self._accepted:
                yield f"sample {sample!r} is accepted a second time"
            if generates and sample not in self._generated and not self._continues_another_log:
                yield f"sample {sample!r} is accepted but was never generated"
            self._accepted[sample] = event

    def on_attempt(self, event: Event) -> Problems:
        attempt = Attempt.from_dict(event.fields)
        if attempt in self._tries:
            yield f"{attempt} is opened a second time"
        if self._stands(attempt.step):
            yield f"{attempt} is opened after that step, or a later one, was committed"
        self._tries[attempt] = _Tried(tuple(event["cells"]))

    def _tried(self, event: Event) -> tuple[Attempt, _Tried]:
        """The attempt that the event is about. One that was never opened has no cells."""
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
        self._steps[step.role][step.position] = samples

    def _commit(self, sample: Any, step: Step) -> Problems:
        accepted = self._accepted.get(sample)
        if accepted is None:
            yield f"sample {sample!r} is committed but not accepted"
            return
        if step.role not in accepted["roles"] or step.rollout_id != accepted["rollout_id"]:
            wanted = f"rollout {accepted['rollout_id']} for {', '.join(accepted['roles'])}"
            yield f"sample {sample!r} of {wanted} is committed by {step}"
        self._committed[sample, step.role] += 1
        if (count := self._committed[sample, step.role]) > 1:
            yield f"sample {sample!r} is committed {count} times for {step.role}"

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
        for sample, accepted in list(self._accepted.items()):
            if accepted["rollout_id"] in event["lost_rollouts"]:
                if any(self._committed[sample, role] > 0 for role in accepted["roles"]):
                    yield f"rollout {accepted['rollout_id']} is lost, but its sample {sample!r} is committed"
                del self._accepted[sample]

    def _go_back(self, role: str, at: Sequence[int] | None) -> None:
        """The steps of `role` after `at` are void, and so is a decision that no cell lived to carry out."""
        last = _START if at is None else (at[0], at[1])
        for position in [p for p in self._steps[role] if p > last]:
            self.counts["voided commits"] += 1
            self._committed.subtract((sample, role) for sample in self._steps[role].pop(position))
        if at is not None:
            self._steps[role].setdefault(last, ())  # where the run began in another log
        for step in [s for s in self._promised if s.role == role and s.position > last]:
            del self._promised[step]

    def _stands(self, step: Step) -> bool:
        """Whether that step, or a later one, was committed."""
        return step.position <= next(reversed(self._steps[step.role]), _START)

    def end(self, unfinished: bool) -> Problems:
        self.counts["samples committed"] = sum(count > 0 for count in self._committed.values())
        if unfinished:
            return
        for step, attempt in self._promised.items():
            yield f"{step} was decided commit ({attempt}) and never committed"
        missing = [
            f"{sample!r} for {role}"
            for sample, accepted in self._accepted.items()
            for role in accepted["roles"]
            if not self._committed[sample, role]
        ]
        if missing:
            yield f"accepted and not committed: {', '.join(missing[:5])} ({len(missing)} in all)"


#: Whose cell ("actor", "critic" or "rollout"), and its index.
_Cell = tuple[str, int]


def _cell(event: Event) -> _Cell:
    return "rollout" if event.get("side") == "rollout" else event.get("role", "actor"), event["cell"]


class MembershipRules(Rules):
    """Who trains: the quorums of each role. A process is a cell and its incarnation."""

    def __init__(self, counts: Counter[str]) -> None:
        super().__init__(counts)
        self._quorums: dict[str, tuple[int, set[tuple[_Cell, int]]]] = {}
        self._restored: set[str] = set()
        self._dead: set[tuple[_Cell, int]] = set()
        self._gone: set[tuple[_Cell, int]] = set()  # dead or suspended
        self._healed: set[tuple[_Cell, int]] = set()

    def on_run_started(self, event: Event) -> None:
        """No process outlives its driver: incarnations may begin again, quorum ids go on."""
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
    """What the cells of both sides hold."""

    def __init__(self, counts: Counter[str]) -> None:
        super().__init__(counts)
        #: (model, version) → who reported it first, and its checksum
        self._checksums: dict[tuple[str, int], tuple[str, str]] = {}
        #: the newest version that a cell reported; None: it has died since, and owes nothing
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
        """What it held is nobody's business any more; its replacement has to prove its weights anew."""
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


def _faults_and_deaths(events: Sequence[Event]) -> Problems:
    """What was broken on purpose, and who died."""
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
        if colocated and other is not None:  # the pair is one process
            explained.remove(other)
            continue
        yield f"event {death.seq}: {death['side']} cell {death['cell']} died ({death['cause']}) without a fault for it"


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m trainer_hooks.audit", description=__doc__.splitlines()[0])
    parser.add_argument("log", help="event log of a run (JSONL)")
    parser.add_argument("--unfinished", action="store_true", help="the run still goes on, or was killed")
    options = parser.parse_args(argv)
    try:
        events = read_events(options.log)
        torn = Path(options.log).read_bytes()[-1:] not in (b"", b"\n")
    except LogCorrupt as damage:
        print(f"DAMAGED  {damage}")
        return 1
    except OSError as cause:
        print(f"{options.log}: {cause.strerror or cause}", file=sys.stderr)
        return 2
    report = audit(events, unfinished=options.unfinished)
    for problem in report.problems:
        print(f"PROBLEM  {problem}")
    if torn:
        print("note: the last line was cut off while it was written, and was ignored")
    print("  ".join(f"{name}={count}" for name, count in report.counts.items()))
    print(f"{options.log}: {f'{len(report.problems)} problem(s)' if report.problems else 'clean'}")
    return int(bool(report.problems))


if __name__ == "__main__":
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # `| head` has read enough: end as other tools do
    sys.exit(main())
