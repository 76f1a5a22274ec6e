"""Check the numbers that the loss reads from a batch, once, before any cell trains on it.

A NaN among them would make every cell's gradient non-finite, which looks like a fault of the GPUs. The process that
stores the batch finds them (`find_bad_numbers`), and the driver decides (`check_numbers`).
"""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from trainer_hooks.cells.supervision.diagnosis import Cause, DiagnosedError, Diagnosis
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.protocols import Batch
from trainer_hooks.frameworks.seam.settings import Settings

logger = logging.getLogger(__name__)

#: The entry of a stored batch that lists its `BadNumber`s, the likeliest origin first.
BAD_NUMBERS = "bad_numbers"
_OF_TOKENS = "rollout_log_probs", "teacher_log_probs", "opd_reverse_kl"
_FLOAT32_MAX = 3.4028234e38


class BadSample(DiagnosedError):
    """The loss would read a number that is not finite. The weights are intact, and a new generation may be sound."""


class BadNumber(NamedTuple):
    """A number that is not finite, in the column `field` of a batch.

    Attributes:
        sample_index: The framework's `Sample.index`, if the batch has it.
        only_in_advantages: Whether the loss reads it only through the advantages or the policy's log-ratio.
    """

    row: int
    sample_index: int | None
    field: str
    value: float
    only_in_advantages: bool


def find_bad_numbers(args: object, batch: Batch) -> list[BadNumber]:
    """Return the numbers that are not finite in the columns that this run's loss reads.

    The rewards are those after the user's post-processing. A custom loss, advantage or TIS function may expect any value,
    so what only such a function reads is not checked.
    """
    options = view(args)
    if options.loss_type != "policy_loss":
        return []
    fields = {
        "rewards": not options.custom_advantage_function_path,
        "rollout_log_probs": options.use_rollout_logprobs,
        "teacher_log_probs": options.use_opd,
        "opd_reverse_kl": options.use_opd,
    }
    found = [(field, *bad, True) for field in filter(fields.get, fields) for bad in _not_finite(batch, field)]
    # The normalization spreads one bad reward over its group. Only the raw rewards show whose it was.
    raw = dict(_not_finite(batch, "raw_reward"))
    found.sort(key=lambda bad: bad[1] not in raw)
    weights_tokens = options.use_tis or options.get_mismatch_metrics
    tis = Settings(args).given_tis_function_path or options.custom_tis_function_path  # Ours only wraps it.
    if weights_tokens and (not tis or tis.endswith(".vanilla_tis_function")):  # TIS clamps an infinite ratio.
        logprobs = _not_finite(batch, "rollout_log_probs")
        found += [("rollout_log_probs", row, value, False) for row, value in logprobs if math.isnan(value)]
    indices = dict(enumerate(batch.get("sample_indices", ())))
    return [BadNumber(row, indices.get(row), field, value, only) for field, row, value, only in found]


def have_bad_numbers(args: object, samples: Sequence[Any]) -> bool:
    """Return whether one of the framework's samples, which may be unfinished, already has a `BadNumber`."""
    key = view(args).reward_key
    batch = {field: [getattr(sample, field, None) for sample in samples] for field in _OF_TOKENS}
    batch["rewards"] = [one.reward.get(key) if isinstance(one.reward, dict) else one.reward for one in samples]
    return bool(find_bad_numbers(args, batch))


def _not_finite(batch: Batch, field: str) -> list[tuple[int, float]]:
    """Return the rows of a column whose number, or sum of numbers, is not finite in float32, each with that value."""
    found = []
    for row, entry in enumerate(batch.get(field, ())):
        with contextlib.suppress(TypeError, ValueError):  # The framework reports what is no number.
            if not abs(total := _total(entry)) <= _FLOAT32_MAX:
                found.append((row, total))
    return found


def _total(entry: Any) -> float:
    if hasattr(entry, "sum"):
        return float(entry.sum())
    return float(sum(entry) if isinstance(entry, list | tuple) else entry)


def check_numbers(args: object, rollout_id: int, batch: Batch, rows: Collection[int], *, zeroes_bad: bool) -> None:
    """Raise BadSample if one of the trained `rows` of a stored batch has a `BadNumber`.

    If the framework alone would train on, this only warns.

    Args:
        zeroes_bad: Whether the framework's policy loss replaces advantages and log-ratios that are not finite by zero.
    """
    found: list[BadNumber] = [bad for bad in batch.get(BAD_NUMBERS, ()) if bad.row in rows]
    if not found:
        return
    options = view(args)
    # A critic would train on them, and whitening would spread them to all samples.
    zeroes_bad &= not (options.use_critic or options.normalize_advantages)
    harmful = [bad for bad in found if not (zeroes_bad and bad.only_in_advantages)]
    first = (harmful or found)[0]
    index = "" if first.sample_index is None else f" (Sample.index {first.sample_index})"
    source = "reward function and its post-processing" if first.field == "rewards" else "rollout function"
    problem = (
        f"sample {rollout_id}.{first.row}{index} has {first.value} in `{first.field}`, but the loss needs finite "
        f"numbers; check the {source}"
    )
    if not harmful:
        what = "%d samples" if first.field == "rewards" else "Some tokens of %d samples"
        logger.warning(f"{what} of this rollout get no gradient, because %s.", len({bad.row for bad in found}), problem)
    elif options.check_for_nan_in_loss_and_grad is False:
        logger.warning("The framework will skip a step of this rollout, because %s.", problem)
    else:
        raise BadSample(problem, Diagnosis(cause=Cause.DATA, signature="a number that is not finite"))
