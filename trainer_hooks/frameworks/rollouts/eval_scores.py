"""Get the scores of an evaluation from the framework's logging hook, for the dashboard. This runs in the rollout manager."""

from __future__ import annotations

import contextlib
import math
from argparse import Namespace
from collections.abc import Mapping
from statistics import fmean
from typing import Any

from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings, load_function

_HOOK = f"{__name__}.log_evaluation"
#: The latest evaluation's mean reward for each dataset, under the ID of its rollout.
_scores: dict[int, dict[str, float]] = {}


def keep_scores(args: Namespace) -> None:
    """Make the framework call `log_evaluation` after each evaluation."""
    if (script_path := view(args).custom_eval_rollout_log_function_path) != _HOOK:
        Settings(args).given_eval_log_function_path = script_path or ""
        args.custom_eval_rollout_log_function_path = _HOOK


def log_evaluation(rollout_id: int, args: Namespace, datasets: Mapping[str, Any], metrics: object) -> bool:
    """Store an evaluation's mean reward for each dataset, and call the script's own logging hook.

    Return whether that hook replaces the framework's logging.
    """
    _scores.clear()
    with contextlib.suppress(AttributeError, LookupError, TypeError, ValueError):  # A custom evaluation has any form.
        # As in Miles, a sample without a reward counts as 0.
        means = {name: fmean(float(reward or 0) for reward in data["rewards"]) for name, data in datasets.items()}
        _scores[rollout_id] = {str(name): mean for name, mean in means.items() if math.isfinite(mean)}
    path = Settings(args).given_eval_log_function_path
    return bool(path and load_function(path)(rollout_id, args, datasets, metrics))


def take_scores(rollout_id: int) -> dict[str, object]:
    """Return the field `scores` for the event `generation_ended`, or no field if the evaluation has given none."""
    return {"scores": scores} if (scores := _scores.pop(rollout_id, None)) else {}
