"""Chaos trials in slime's unmodified `train.py`, on the CPU testbed.

The engines generate and receive every weight version, but the trainer gets synthetic samples. Every run can
therefore be compared with a fault-free baseline on one rank.
"""

from __future__ import annotations

import math
import os
import shlex
import shutil
import subprocess
import sys
import time
import zlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from tests.chaos.proc_files import proc_file
from tests.chaos.trials import Chaos, SessionFailed, Setup, SoakResult, TrainerRun, Trial, Verdict, survived
from trainer_hooks.audit import audit
from trainer_hooks.cells.faults import Fault
from trainer_hooks.events.log import Event, read_events

#: The tolerated difference from the baseline's weights, and how far the baseline must move a weight to be meaningful.
DISTANCE, MOVED = 1e-5, 2e-3

#: The faults that a soak test cycles through.
_SOAK = (
    "before_vote:SIGKILL:trainer:0",
    "generate:SIGKILL:rollout:1",
    "refit:SIGKILL:trainer:1",
    "refit:SIGKILL:rollout:0",
    "after_step:SIGKILL:trainer:0",
)
_SOAK_EVERY = 3
#: The tolerated memory growth of long-lived processes over the last two thirds of a soak test.
_GROWTH = 0.05


@dataclass(frozen=True)
class Slime:
    """A checkout of slime and the Python interpreter of its environment."""

    root: Path
    python: str

    @staticmethod
    def find(root: str | None, python: str | None) -> Slime:
        """Locate slime from options or environment variables. Raises SystemExit listing what is missing."""
        root, python = root or os.environ.get("SLIME_ROOT"), python or os.environ.get("SLIME_PYTHON")
        problems = []
        if root is None or not (Path(root) / "train.py").is_file():
            problems.append(f"--host-root or $SLIME_ROOT must be a checkout of slime (now {root}: it has no train.py)")
        probe = "import importlib.util as u; assert u.find_spec('sglang') and u.find_spec('megatron.training')"
        interpreter = shutil.which(str(python))
        if interpreter is None or subprocess.run([interpreter, "-c", probe], capture_output=True).returncode:
            problems.append(
                f"--host-python or $SLIME_PYTHON must be the Python of an environment for slime (now {python}): "
                "see docs/design/contributing.md#tests"
            )
        if problems:
            raise SystemExit("\n".join(f"error: {problem}" for problem in problems))
        return Slime(Path(str(root)).resolve(), os.path.abspath(str(interpreter)))

    def start(self, job: Path, output: Path, options: Sequence[str], runner: str = "train_host") -> TrainerRun:
        """Start the testbed's program `runner` with these options."""
        return TrainerRun(output, options, self._program(job, runner), self._variables())

    def write_rollout_python(self, directory: Path) -> Path:
        """Write a script that runs this interpreter with the testbed on PYTHONPATH, and return its path.

        Rollout servers need it to find the testbed, because the launcher removes PYTHONPATH.
        """
        wrapper = directory / "python"
        command = shlex.join(["env", f"PYTHONPATH={self._variables()['PYTHONPATH']}", sys.executable])
        wrapper.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        wrapper.chmod(0o755)
        return wrapper

    def _program(self, job: Path, runner: str) -> list[str]:
        return [self.python, "-m", f"tests.chaos.testbed.{runner}", str(job), str(self.root)]

    def _variables(self) -> dict[str, str]:
        paths, root = [Path(__file__).with_name("testbed") / "site"], Path(__file__).parents[2]
        if (root / "plugins/megatron_rollout").is_dir():  # Without a checkout, slime's environment has its own copy.
            paths += [root / "plugins", root]
        return {
            "PYTHONPATH": os.pathsep.join(map(str, paths)),
            "GLOO_SOCKET_IFNAME": "lo",
            "SLIME_HOST_IP": "127.0.0.1",
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # Ray then listens only on the loopback interface.
            "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "0",  # Under `uv run`, Ray would start its workers outside slime's environment.
            "HF_HUB_OFFLINE": "1",
            "OMP_NUM_THREADS": "1",
        }


class SlimeChaos(Chaos):
    """Runs chaos trials in slime, and checks their results."""

    def __init__(self, slime: Slime, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.slime = slime
        self._undisturbed: Path | None = None

    def reference(self, setup: Setup) -> list[Event]:
        """Run the fault-free baseline, and return an empty list of events.

        The baseline needs no event log, because trials are compared with the weights that it saves.
        """
        self.baseline()
        return []

    def baseline(self) -> Path:
        """Run slime without faults or cells on one rank, and return the output directory. A baseline in --keep is reused."""
        kept = self.directory / f"baseline-{zlib.crc32(repr((self.slime, self.longest, self.extra)).encode()):08x}"
        if not kept.exists():
            output = self._run(["--num-rollout", str(self.longest + 1)])
            start, end = (weights(path) for path in (self.directory / "job" / "hf", output / f"weights-{self.longest}"))
            if (moved := distance(start, end)) < MOVED:
                raise SessionFailed(
                    f"the fault-free baseline is not a valid reference: training changed its weights by only {moved:.1e}"
                )
            output.rename(kept)
        self._undisturbed = kept
        return kept

    def run(self, setup: Setup, rollouts: int, faults: Sequence[str]) -> list[Event]:
        options = ["--enable-fault-injection", *setup.options, "--rollout-python", sys.executable]
        options += ["--rollout-function-path", "tests.chaos.testbed.replayed.generate_rollout"]
        options += [word for fault in faults for word in ("--inject-fault", fault)]
        return read_events(self._run([*options, "--num-rollout", str(rollouts)]) / "events.jsonl")

    def _run(self, options: Sequence[str], runner: str = "train_host", *, save_interval: int = 1) -> Path:
        """Run slime to its end, saving checkpoints and weights. Return the output directory. Raises SessionFailed."""
        output = self._next_output()
        saves = ["--save", str(output / "checkpoints"), "--save-hf", str(output / "weights-{rollout_id}")]
        all_options = ["--save-interval", str(save_interval), *saves, *options, *self.extra]
        with self.slime.start(self.directory / "job", output, all_options, runner) as run:
            run.finish(self.deadline_s)
        return output

    def judge(self, trial: Trial, rollout: int, events: Sequence[Event], reference: Sequence[Event]) -> Verdict:
        verdict = survived(trial, rollout, events)
        if not verdict.held or self._undisturbed is None:  # Without a fault-free baseline, the whole session fails.
            return verdict
        saved = self._output / f"weights-{rollout}"
        if not saved.exists():
            return replace(verdict, why=f"the weights of rollout {rollout} were not saved")
        try:
            gap = distance(weights(saved), weights(self._undisturbed / saved.name))
        except ValueError as error:
            return replace(verdict, why=str(error))
        return verdict if gap <= DISTANCE else replace(verdict, why=f"a weight differs from the baseline by {gap:.1e}")

    def soak(self, rollouts: int) -> SoakResult:
        """Run a soak test: generate and train, and kill a cell or server in every third rollout. Raises SessionFailed."""
        kills = [f"{_SOAK[n % len(_SOAK)]}@{r}" for n, r in enumerate(range(1, rollouts - 1, _SOAK_EVERY))]
        options = [*Setup(2, "continue", "slime").options, "--rollout-python", sys.executable]
        options += [
            "--enable-fault-injection",
            "--max-cell-restarts",
            "20",
            "--num-rollout",
            str(rollouts),
            *self.extra,
        ]
        options += [word for kill in kills for word in ("--inject-fault", kill)]
        output, began = self.directory / "soak", time.monotonic()
        log = output / "events.jsonl"
        memory: list[dict[int, int]] = [{}] * rollouts  # Entry i holds the MB per process after i rollouts.
        with self.slime.start(self.directory / "job", output, options) as run:
            while run.process.poll() is None and time.monotonic() < began + self.deadline_s:
                time.sleep(2.0)
                done = _rollouts(read_events(log)) if log.exists() else 0
                memory[done:] = [{pid: _resident_mb(pid) for pid in run.pids}] * (rollouts - done)
            run.finish(max(1.0, began + self.deadline_s - time.monotonic()))
        events = read_events(log)
        problems = list(audit(events).problems)
        trained, deaths = _rollouts(events), sum(e.kind == "cell_dead" for e in events)
        if (trained, deaths) != (rollouts, len(kills)):
            problems.append(f"{trained} of {rollouts} rollouts, {deaths} deaths after {len(kills)} kills")
        early, late = memory[rollouts // 3], memory[-1]
        lasting = early.keys() & late.keys()
        before, after = (sum(sample[pid] for pid in lasting) for sample in (early, late))
        if after > before * (1 + _GROWTH):
            problems.append(f"the {len(lasting)} long-lived processes grew from {before} to {after} MB")
        seconds = round(time.monotonic() - began)
        return problems, dict(rollouts=trained, kills=len(kills), memory_mb=[before, after], seconds=seconds)


# These trials kill a cell during a weight update and during training.
SERVER_TRIALS = [
    Trial(Setup(2, "continue", "servers"), (Fault(moment, "SIGKILL", "trainer", 0),))
    for moment in ("refit", "before_vote")
]


def framework_trials(trials: Iterable[Trial], policy: str | None = None) -> list[Trial]:
    """Return those of the built-in trainer's trials that apply to slime, converted for it. `policy` overrides theirs.

    Injected exceptions in a server or during a save would be raised to slime. So a server is only killed or stopped,
    and a cell that is saving is only killed.
    """
    return [
        replace(trial, setup=Setup(trial.setup.cells, policy or trial.setup.policy, "slime"))
        for trial in trials
        if trial.setup.kind == "plain"
        and all(fault.how == "SIGKILL" for fault in trial.breaks if fault.moment == "checkpoint")
        and all(fault.how != "exception" for fault in trial.breaks if fault.side == "rollout")
    ]


def weights(directory: Path) -> dict[str, Any]:
    """Load the tensors of a Hugging Face checkpoint."""
    from safetensors.torch import load_file

    return {
        name: tensor for path in sorted(directory.glob("*.safetensors")) for name, tensor in load_file(path).items()
    }


def distance(one: dict[str, Any], other: dict[str, Any]) -> float:
    """Return the largest absolute difference of any weight. Raises ValueError for a non-finite weight."""
    names = one.keys() | other.keys()
    gaps = {name: float((one[name].float() - other[name].float()).abs().max()) for name in names}
    if broken := sorted(name for name, gap in gaps.items() if not math.isfinite(gap)):
        raise ValueError(f"these weights are not finite: {', '.join(broken)}")
    return max(gaps.values())


def _rollouts(events: Iterable[Event]) -> int:
    """Count the trained rollouts."""
    return len({e["rollout_id"] for e in events if e.kind == "committed"})


def _resident_mb(pid: int) -> int:
    pages = proc_file(pid, "statm").split()
    return int(pages[1]) * os.sysconf("SC_PAGE_SIZE") >> 20 if pages else 0
