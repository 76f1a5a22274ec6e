"""Decide which engines have wrong logprobs. SGLang alone sets the tolerance, so that no engine can raise its own.

The figures are the engines' entries in the comparison's JSON report, which `megatron-rollout report` reads too.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

#: An engine's prefill against the recording, and its decoding against its own prefill. Both are mean absolute differences.
PREFILL, DECODING = "logprob_diff", "own_logprob_diff"
#: A difference is beyond rounding if it exceeds both this multiple of SGLang's decoding difference and the floor.
_ROUNDING_FACTOR = 3.0
_FLOOR = 1e-3
#: Deterministic SGLang rounds alike in decoding and prefill, so it shows no rounding. This floor covers that of bfloat16.
_DETERMINISTIC_FLOOR = 0.1

#: The report's entries, by the engine's name, with the baseline first.
type Entries = Mapping[str, Mapping[str, Any]]


@dataclass(frozen=True)
class Tolerance:
    """How far logprobs may differ.

    Attributes:
        reference: The engine that sets the tolerance.
        rounding: The largest difference that rounding explains.
        limits: The largest allowed difference, by `PREFILL` and `DECODING`. It is empty if the reference was not scored.
    """

    reference: str
    rounding: float
    limits: Mapping[str, float]

    def exceeded_by(self, entry: Mapping[str, Any]) -> list[str]:
        """Return the keys of an engine's differences that are too large, not a number, or missing."""
        return [key for key, limit in self.limits.items() if entry[key] is None or not entry[key] <= limit]

    def describe(self, entry: Mapping[str, Any], key: str) -> str:
        """Return one of an engine's differences for a table, with the limit if it exceeds that."""
        text = "not measured" if entry[key] is None else f"{entry[key]:.2g}"
        if key in self.exceeded_by(entry):
            text += f" (limit {self.limits[key]:.2g})"
        return text


def tolerance_of(entries: Entries) -> Tolerance:
    """Return the tolerance that the first SGLang sets, or the baseline if all engines are ours."""
    others = [name for name, entry in entries.items() if not _is_ours(name, entry)]
    reference = (others or list(entries))[0]
    entry = entries[reference]
    if entry[PREFILL] is None or entry[DECODING] is None:
        return Tolerance(reference, 0.0, {})
    floor = _DETERMINISTIC_FLOOR if entry["server"].get("enable_deterministic_inference") else _FLOOR
    rounding = max(_ROUNDING_FACTOR * entry[DECODING], floor)
    # If the recording was made with other weights, every correct engine differs from it by that much more.
    of_recording = max(0.0, entry[PREFILL] - entry[DECODING])
    return Tolerance(reference, rounding, {PREFILL: rounding + of_recording, DECODING: rounding})


def _is_ours(name: str, entry: Mapping[str, Any]) -> bool:
    return "megatron" in (name.partition(" ")[0], entry["server"].get("backend"))
