"""The prompts and responses of a run's latest rollouts, which the dashboard shows."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path

#: The number of recent rollouts that are kept, and the character budget of each. Long texts lose their middle.
_KEPT, _CHARACTERS = 10, 8_000_000


def store_samples(directory: Path, rollout_id: int, samples: Sequence[Mapping[str, object]]) -> None:
    """Write ROLLOUT.jsonl into `directory`, with one line per sample. Each has at least a prompt and a response."""
    directory.mkdir(exist_ok=True)
    longest = _CHARACTERS // (2 * max(1, len(samples)))
    file = directory / f"{rollout_id}.part"
    try:
        with open(file, "w") as out:
            for sample in samples:
                texts = {name: _shortened(str(sample[name]), longest) for name in ("prompt", "response")}
                out.write(json.dumps({**sample, **texts}, default=str) + "\n")
        file.replace(file.with_suffix(".jsonl"))
    finally:
        file.unlink(missing_ok=True)  # A partial file would use up the last blocks of a full disk.
    for stored in directory.glob("*.jsonl"):  # Remove old rollouts, and those discarded by a rollback.
        if not rollout_id - _KEPT < int(stored.stem) <= rollout_id:
            stored.unlink()


def _shortened(text: str, longest: int) -> str:
    return text if len(text) <= longest else f"{text[: longest // 2]}\n … \n{text[-(longest // 2) :]}"
