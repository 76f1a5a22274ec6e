"""Run reporting: the progress bar, metrics.jsonl, stored samples, and the final table and plot."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Column, Table

from megatron_rollout.runtime.tracing import span
from trainer_hooks.events.metrics_file import MetricsReader, MetricsWriter, is_evaluation, supersede
from trainer_hooks.events.stored_samples import store_samples
from trainer_hooks.failures import optional_file
from trainer_hooks.samples.zero_advantages import OF_TRAINED, named_of_trained
from trainer_hooks.trainer.advice import SignalWatch
from trainer_hooks.trainer.data import Sample

_CRITIC_METRICS = ("train/critic-value_loss", "rollout/explained_variance")
_MISMATCH_METRICS = ("train_rollout_logprob_abs_diff", "train_rollout_kl")
_PHASES = ("generate", "convert", "freeze", "train", "refit")
#: The event log has the same phases for every trainer. Those of slime and Miles are coarser than this loop's.
_LOGGED_PHASES = {
    "generate": "generate",
    "convert": "generate",
    "freeze": "train",
    "train": "train",
    "refit": "update",
    "save": "save",
    "eval": "evaluate",
    "warm-up": "warm_up",
}


class _Console(Console):
    def on_broken_pipe(self) -> None:
        """Fall silent when the reader has gone, as `tee` does at Ctrl-C. rich would end the process before its save."""
        self.quiet = True


class Report:
    """Write one line of metrics.jsonl per rollout and per evaluation. A resumed run appends to the existing file.

    Use the attribute `bar` as a context manager to show the progress through `total` rollouts.
    """

    def __init__(self, output_dir: str, total: int) -> None:
        self.directory = Path(output_dir)
        self.directory.mkdir(parents=True, exist_ok=True)
        self._metrics = MetricsWriter(self.directory)
        self.path = self._metrics.path
        #: Appends an event to the run's log, once that is open.
        self.log_event: Callable[..., object] = lambda kind, **fields: None
        self.console = _Console(stderr=True)
        self.rows: list[dict[str, Any]] = []
        self.evaluations: list[dict[str, Any]] = []
        self.signal = SignalWatch(total)
        for row in MetricsReader(self.directory).read():
            self._keep(row)
        self._row: dict[str, Any] = {}
        self._started = time.monotonic()
        self.bar = Progress(
            TextColumn("{task.description}"),
            BarColumn(),
            TextColumn("{task.completed}/{task.total}"),
            TextColumn("{task.fields[info]}"),
            TimeElapsedColumn(),
            console=self.console,
            disable=not sys.stderr.isatty(),
            transient=True,
        )
        self._task = self.bar.add_task(
            "start", total=total, completed=self.rows[-1]["rollout_id"] + 1 if self.rows else 0, info=""
        )

    def begin(self, rollout_id: int, *, live_cells: tuple[int, int]) -> None:
        """Start the metrics row of a rollout. `live_cells` counts the (trainer, rollout) cells."""
        self._row = {"rollout_id": rollout_id, "cells/trainer": live_cells[0], "cells/rollout": live_cells[1]}
        self._started = time.monotonic()
        self.bar.update(self._task, completed=rollout_id)

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Record a phase's duration as `seconds/<name>` and in the event log, and show its name in the progress bar."""
        self.bar.update(self._task, description=name)
        start = time.monotonic()
        with span("loop", name):
            yield
        seconds = self._row[f"seconds/{name}"] = time.monotonic() - start
        self.log_event("phase", phase=_LOGGED_PHASES[name], seconds=seconds, at=time.time())

    def add(self, metrics: Mapping[str, float]) -> None:
        """Add metrics to the current rollout's row."""
        self._row.update(metrics)

    def add_steps(
        self, steps: Sequence[Mapping[str, float]], *, mismatch_moves: bool = False, omits_samples: bool = False
    ) -> None:
        """Add the mean of each metric over the rollout's optimizer steps that have it, under `train/`.

        With `mismatch_moves`, the train-rollout logprob mismatch is taken from the first step alone, because in later
        steps it also includes the effect of the optimizer's updates. With `omits_samples`, the means that cover only
        the trained samples get their own names.
        """
        means = {}
        for name in dict.fromkeys(chain(*steps)):
            counted_steps = steps[:1] if mismatch_moves and name in _MISMATCH_METRICS else steps
            if values := [step[name] for step in counted_steps if name in step]:
                means[name] = sum(values) / len(values)
        count, first, second = (means.pop(f"ess_moment_{power}", 0.0) for power in range(3))
        if second:
            means["ess"] = first**2 / (count * second)
        if omits_samples:
            means = named_of_trained(means)
        self._row |= {f"train/{name}": value for name, value in means.items()}

    def samples(self, rollout_id: int, samples: Sequence[Sample], data: Mapping[str, Any]) -> None:
        """Write samples/ROLLOUT.jsonl for the dashboard. `data` is the training batch, including advantages."""
        rows = {index: row for row, index in enumerate(data["sample_indices"])}
        lines = [
            {
                "index": sample.index,
                "prompt": sample.prompt,
                "response": sample.response,
                "label": sample.label,
                "reward": data["raw_reward"][rows[sample.index]],
                "advantage": _mean(data["advantages"][rows[sample.index]]),
                "length": sample.response_length,
                "versions": list(dict.fromkeys(version for _, version in sample.weight_versions)),
                "cell": sample.cell if sample.cell >= 0 else None,
                "status": sample.status.value,
            }
            for sample in samples
        ]
        with optional_file(directory := self.directory / "samples"):
            store_samples(directory, rollout_id, lines)

    def end(self, *, tokens: int, version: int) -> float:
        """Write the row, and return the generation throughput in tokens/s, given the `tokens` generated."""
        row = self._row
        seconds = time.monotonic() - self._started
        row |= {"weight_version": version, "seconds/total": seconds}
        row["tokens_per_s"] = tokens / max(row.get("seconds/generate", seconds), 1e-9)
        self._write(row)
        info = f"reward {row.get('rollout/reward', 0):.3f}  length {row.get('rollout/response_length', 0):.1f}"
        if tokens:  # A rollout that was kept from before a restart generates nothing.
            info += f"  {row['tokens_per_s']:.0f} tokens/s"
        info += f"  cells {row['cells/trainer']}+{row['cells/rollout']}"
        self.note(f"rollout {row['rollout_id']}: {info}  {seconds:.1f} s")
        self.bar.update(self._task, completed=row["rollout_id"] + 1, info=info)
        self._row = {}
        return float(row["tokens_per_s"])

    def evaluation(self, rollout_id: int, metrics: dict[str, float]) -> None:
        """Record and print the evaluation that precedes `rollout_id`."""
        self._write({"rollout_id": rollout_id, **metrics})
        self.note(f"evaluation before rollout {rollout_id}: reward {metrics['eval/reward']:.3f} on held-out prompts")

    def note(self, text: str) -> None:
        """Print a line to stderr without disturbing the progress bar."""
        with suppress(OSError):  # It may be a file on a full disk.
            self.console.print(text, highlight=False, markup=False, soft_wrap=True)

    def _keep(self, row: dict[str, Any]) -> None:
        """Keep a row for the summary."""
        supersede(self.evaluations if is_evaluation(row) else self.rows, row)

    def _write(self, row: dict[str, Any]) -> None:
        self._keep(row)
        with optional_file(self.path):
            self._metrics.append(row)

    # -- final summary -------------------------------------------------------------------------------------------------

    def summary(self) -> None:
        """Print the table and write the plot."""
        if not self.rows:
            return
        table = Table("", *(Column(f"{which} rollout", justify="right") for which in ("first", "last")), title="run")
        shown = ["rollout/reward", "train/loss", "train/train_rollout_logprob_abs_diff", "tokens_per_s"]
        shown += [name for name in _CRITIC_METRICS if name in self.rows[-1]]
        for name in map(self._logged_name, shown):
            table.add_row(name, *(f"{_value(self.rows[i], name):.4g}" for i in (0, -1)))
        if self.evaluations:
            table.add_row("eval/reward", *(f"{self.evaluations[i]['eval/reward']:.3f}" for i in (0, -1)))
        total = sum(r["seconds/total"] for r in self.rows)
        for phase in _PHASES:
            spent = sum(r.get(f"seconds/{phase}", 0.0) for r in self.rows)
            table.add_row(f"time in {phase}", "", f"{spent / total:.1%}")
        files = f"metrics: {self.path}"
        with optional_file(self.directory / "run.png"):
            files += f"\nplot:    {self.plot()}"
        with suppress(OSError):
            _Console().print(table, files, highlight=False, markup=False, soft_wrap=True)

    def _logged_name(self, name: str) -> str:
        """Return a metric's name, with its suffix if it covers only the trained samples in some rollouts."""
        return name + OF_TRAINED if any(name + OF_TRAINED in row for row in self.rows) else name

    def plot(self) -> Path:
        """Plot reward, loss, logprob mismatch and phase times to a PNG file, and return its path."""
        from matplotlib.figure import Figure

        figure = Figure(figsize=(11, 7), layout="constrained")
        axes = figure.subplots(2, 2)
        x = [r["rollout_id"] for r in self.rows]
        panels = [
            (axes[0, 0], "rollout/reward", "mean reward of the rollout"),
            (axes[0, 1], "train/loss", "loss"),
            (axes[1, 0], "train/train_rollout_logprob_abs_diff", "mean |train - rollout logprob|"),
        ]
        for axis, name, title in panels:
            axis.plot(x, [_value(r, name) for r in self.rows], marker=".")
            remark = "" if self._logged_name(name) == name else ", of the trained samples"
            axis.set(title=title + remark, xlabel="rollout")
            axis.grid(alpha=0.3)
        if self.evaluations:
            before = [e["rollout_id"] - 0.5 for e in self.evaluations]
            axes[0, 0].plot(before, [e["eval/reward"] for e in self.evaluations], "o--", label="held-out, greedy")
            axes[0, 0].legend()
        seconds = [[r.get(f"seconds/{p}", 0.0) for r in self.rows] for p in _PHASES]
        axes[1, 1].stackplot(x, seconds, labels=_PHASES)
        axes[1, 1].set(title="seconds by phase", xlabel="rollout")
        axes[1, 1].legend(loc="upper right", fontsize="small")
        path = self.directory / "run.png"
        figure.savefig(path, dpi=110)
        return path


def _value(row: Mapping[str, float], name: str) -> float:
    """Return a row's metric under either of its two names, or NaN."""
    usual = name.removesuffix(OF_TRAINED)
    return row.get(usual, row.get(usual + OF_TRAINED, math.nan))


def _mean(values: Sequence[float]) -> float | None:
    """Return the mean, or None if `values` is empty or not finite."""
    mean = float(np.mean(values)) if len(values) else math.nan
    return mean if math.isfinite(mean) else None
