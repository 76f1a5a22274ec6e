"""Read the steps of a run of `bench_steps.py`, and compute its figures."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from statistics import mean
from typing import Any

from benchmarks.image.jobs import Run

Figures = dict[str, Any]

TUNED = "-tuned"
#: With --lean-steps, this fraction of a long run's rollouts is complete.
_COMPLETE = 0.1
#: slime's timers, by our names. `wait_s` is all of a step outside `train_s`, which has the three passes.
_PHASES = {
    "rollout_s": "rollout",
    "step_s": "step",
    "train_s": "train",
    "wait_s": "train_wait",
    "wake_up_s": "wake_up",
    "data_s": "data_preprocess",
    "reference_s": "ref_log_probs",
    "old_logprobs_s": "log_probs",
    "training_pass_s": "actor_train",
    "sleep_s": "sleep",
    "update_s": "update_weights",
}
_OF_SAMPLES = "tokens tokens_per_step longest_tokens_per_step trainer_tokens zero_advantage_tokens reward"
#: By the name of each step's figure, the kind of line in which the run logs it, and its key there.
_LOGGED = {
    **{name: ("samples", name) for name in _OF_SAMPLES.split()},
    **{name: ("perf", f"perf/{timer}_time") for name, timer in _PHASES.items()},
    "logprob_diff": ("step", "train/train_rollout_logprob_abs_diff"),
}


def read_steps(run: Run) -> list[Figures]:
    """Return the figures of each step of a run."""
    steps: dict[int, Figures] = defaultdict(dict)
    for name, (kind, key) in _LOGGED.items():
        for step, logged in run.logged(kind):
            if key in logged:
                steps[step][name] = float(f"{logged[key]:.6g}")
    return [steps[step] for step in sorted(steps)]


def summary(steps: list[Figures]) -> Figures:
    """Return the figures of a run from those of its steps, without the first."""
    counted = steps[1:]
    figures: Figures = {"steps": len(counted)}
    for part in ("rollout", "step"):
        figures[f"{part}_tokens_per_s"] = round(_ratio(counted, "tokens", f"{part}_s"), 1)
    for name in ("logprob_diff", "tokens_per_step", "longest_tokens_per_step", "reward"):
        if values := [step[name] for step in counted if name in step]:
            figures[name] = float(f"{mean(values):.4g}")
    if "trainer_tokens" in counted[0]:
        figures["zero_advantage_share"] = round(_ratio(counted, "zero_advantage_tokens", "trainer_tokens"), 3)
    return figures | {"each_step": steps}


def _ratio(steps: Sequence[Figures], numerator: str, denominator: str, weights: Sequence[float] = ()) -> float:
    weighted = list(zip(weights or [1.0] * len(steps), steps, strict=True))
    above, below = (sum(weight * step[name] for weight, step in weighted) for name in (numerator, denominator))
    return above / below


def _lean_step_ratio(run: Figures, baseline: Figures) -> float:
    """Weight the last step, which is complete, by a tenth. The baseline's steps on the same prompts get the same weights."""
    lean_steps = run["steps"] - 1
    weights = [(1 - _COMPLETE) / lean_steps] * lean_steps + [_COMPLETE]
    speed, baseline_speed = (_ratio(one["each_step"][1:], "tokens", "step_s", weights) for one in (run, baseline))
    return speed / baseline_speed


def headline(runs: dict[str, Figures]) -> Figures:
    """Return the top-level figures. Those of `ours` have no prefix."""
    figures = {}
    for row, run in runs.items():
        prefix = f"{row}_".replace("-", "_").removeprefix("ours_")
        is_tuned = row.endswith(TUNED) and not row.startswith("sglang")
        if row != "sglang" and (baseline := runs.get("sglang" + TUNED * is_tuned)):
            for part in ("rollout", "step"):
                speed = f"{part}_tokens_per_s"
                figures[f"{prefix}{part}_ratio"] = round(run[speed] / baseline[speed], 2)
            if row.startswith("lean"):
                figures[f"{prefix}step_ratio"] = round(_lean_step_ratio(run, baseline), 2)
        for name in ("logprob_diff", "longest_tokens_per_step", "zero_advantage_share"):
            if name in run:
                figures[f"{prefix}{name}"] = run[name]
    return figures
