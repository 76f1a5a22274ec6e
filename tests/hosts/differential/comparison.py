"""Compare a run in trainer cells, with a death, a heal and a restart, with the framework alone."""

from __future__ import annotations

import io
import pickletools
import re
import zipfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
from drawn_options import EPSILON, RESTART, ROLLOUTS, TOLERANCE, Trial
from torch.distributed.checkpoint import FileSystemReader
from trial_runs import Job, State

from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

#: The metrics that cover all samples even with --skip-zero-advantages, whose other means cover only the trained ones.
_OF_ALL_SAMPLES = re.compile(
    r"train/(loss|pg_loss|grad_norm|lr-pg.*)|rollout/(raw_reward|rewards|truncated|partition|(response|total)_lengths)"
)


@dataclass
class Comparison:
    """The differences beyond rounding. `closest` is the largest error, as a fraction of its limit, and its place."""

    trial: Trial
    differences: list[str] = field(default_factory=list)
    closest: tuple[float, str] = (0.0, "")

    def within(self, what: str, error: float, allowed: float) -> None:
        if not error <= allowed:
            self.differences.append(f"{what}: off by {error:.3g}, where rounding explains {allowed:.3g}")
        elif allowed:
            self.closest = max(self.closest, (float(error / allowed), what))

    def equal(self, what: str, found: State, expected: State) -> None:
        if wrong := [key for key in expected if not np.array_equal(found.get(key), expected[key])]:
            self.differences.append(f"{what}: {len(wrong)} tensors are not identical, such as {wrong[0]}")

    def close(self, when: str, found: State, expected: State, start: State) -> None:
        """Compare each tensor relative to how far training has moved it."""
        if found.keys() != expected.keys():
            self.differences.append(f"{when}: only one run has {sorted(found.keys() ^ expected.keys())}")
            return
        for (kind, name), right in expected.items():
            dtype = self.trial["dtype"]
            moved = right - start["master" if kind == "weight" else kind, name]
            # The moments of one step's gradient can cancel those of the others, while their errors add up.
            size = np.sqrt(expected["exp_avg_sq", name]) if kind == "exp_avg" else moved
            allowed = (
                TOLERANCE[dtype] * np.linalg.norm(size) * (2 if kind == "exp_avg_sq" else 1)
            )  # A square doubles it.
            allowed += EPSILON[dtype if kind == "weight" else "float32"] * np.linalg.norm(right)
            self.within(f"{when}, {kind} of {name}", np.linalg.norm(found[kind, name] - right), allowed)

    def logs(self, found: list[dict[str, float]], expected: list[dict[str, float]], step_key: str) -> None:
        """Compare what was logged for each role and value of `step_key`."""
        trial = self.trial

        def key(row: dict[str, float]) -> tuple[object, ...]:
            return (
                row["rollout"],
                row[step_key],
                *sorted(name for name in row if self._is_compared(name, row["rollout"])),
            )

        by_step = {key(row): row for row in found}
        for right in expected:
            step = right[step_key]
            if (step_key, step, trial["death"]) == ("train/step", 0, "after_step"):  # The cell died before it logged.
                continue
            row = by_step.get(key(right), {})
            for name in filter(lambda name: self._is_compared(name, right["rollout"]), right):
                allowed = 0.0 if "lr-pg" in name else TOLERANCE[trial["dtype"]] * (abs(right[name]) + 0.1)
                self.within(
                    f"{name} of rollout {right['rollout']}, step {step:g}",
                    abs(row.get(name, np.nan) - right[name]),
                    allowed,
                )

    def _is_compared(self, name: str, rollout: float) -> bool:
        trial = self.trial
        if rollout >= RESTART and trial["save"] == "no optimizer":
            return "lr-pg" in name
        if trial["samples"] == "some without advantage":
            return bool(_OF_ALL_SAMPLES.fullmatch(name))
        if "mtp" in name:  # It is logged as a mean over micro-batches.
            return trial["batching"] == "single"
        return "clipfrac" not in name or trial["dtype"] == "float32"  # It counts tokens on either side of a limit.


def _common_state(checkpoint: Path) -> bytes:
    """Return the saved options and scheduler. megatron-core 0.20 keeps them among the shards."""
    if (checkpoint / "common.pt").exists():
        return (checkpoint / "common.pt").read_bytes()
    places = FileSystemReader(checkpoint).read_metadata().storage_data
    (place,) = (place for index, place in places.items() if index.fqn.startswith("common_state"))
    return (checkpoint / place.relative_path).read_bytes()[place.offset : place.offset + place.length]


def classes_of_the_plugin(checkpoint: Path) -> Iterator[str]:
    """Yield the plugin's classes that loading a checkpoint's options would import."""
    with zipfile.ZipFile(io.BytesIO(_common_state(checkpoint))) as archive:
        pickled = archive.read(next(name for name in archive.namelist() if name.endswith("data.pkl")))
    named = [argument for operation, argument, _ in pickletools.genops(pickled) if operation.name == "GLOBAL"]
    assert "argparse Namespace" in named
    yield from (name for name in named if name.startswith(("trainer_hooks", "megatron_rollout")))


def compare(job: Job) -> Comparison:
    """Train the job alone and in cells, and load the cells' checkpoint with the framework alone."""
    trial = job.trial
    found = Comparison(trial)
    expected = []
    with job.alone() as alone:
        expected.append(alone.state())
        for rollout in range(ROLLOUTS):
            alone.train(rollout)
            expected.append(alone.state())

    def check(when: str, states: list[State], rollouts: int) -> None:
        found.within(f"{when}, the number of cells", abs(len(states) - int(trial["cells"])), 0)
        for state in states[1:]:
            found.equal(f"{when}, between cells", state, states[0])
        if rollouts <= RESTART or trial["save"] != "no optimizer":
            found.close(when, states[0], expected[rollouts], expected[0])

    with job.in_cells("--inject-fault", f"{trial['death']}:SIGKILL:trainer:{trial['victim']}@0") as cells:
        for rollout in range(RESTART):
            cells.train(rollout)
        cells.save(RESTART - 1)
        saved = cells.states()
    check("after the heal", saved, RESTART)

    with job.alone(loads_saved=True) as alone:
        kinds = ("weight", "bias") if trial["save"] == "no optimizer" else {kind for kind, _ in saved[0]}
        found.equal("loaded alone", alone.state(), {key: saved[0][key] for key in saved[0] if key[0] in kinds})
    checkpoint = job.directory / f"saved/iter_{RESTART - 1:07d}"
    found.differences += [f"the checkpoint needs {name}" for name in classes_of_the_plugin(checkpoint)]

    with job.in_cells() as cells:
        for rollout in range(RESTART, ROLLOUTS):
            cells.train(rollout)
        check("after the restart", cells.states(), ROLLOUTS)

    for step_key in ("train/step", "rollout/step"):
        found.logs(job.metrics("cells", step_key), job.metrics("alone", step_key), step_key)
    report = audit(read_events(job.directory / "run/events.jsonl"))
    found.differences += report.problems
    found.within("the number of dead cells", abs(report.counts.get("cell_dead", 0) - 1), 0)
    return found
