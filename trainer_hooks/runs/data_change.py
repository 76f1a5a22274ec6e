"""Compare the training data with that of the loaded checkpoint, whose position in other data would repeat or skip prompts.

Data is known by its identity, which is a dictionary with the number of `prompts`, the digest `content` of the selected
rows, `shuffle`, and with that the `seed`. Its path does not count.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.arguments import KEEP_POSITION, ON_DATA_CHANGE, START_ANEW
from trainer_hooks.events.log import EventLog

_COMPARED = {
    "prompts": "the number of prompts",
    "content": "the digest of their rows",
    "shuffle": "--rollout-shuffle",
    "seed": "--rollout-seed",
}


def data_identity(prompts: int, content: str, *, shuffle: bool, seed: int) -> dict[str, Any]:
    """Return the values that determine the sequence of prompts, apart from the chat template."""
    return {"prompts": prompts, "content": content[:16], "shuffle": shuffle} | ({"seed": seed} if shuffle else {})


@dataclass(frozen=True)
class DataChange:
    """How the data differs from a checkpoint's. It is false if nothing does.

    Attributes:
        choice: The value of --on-data-change.
    """

    differences: list[str] = field(default_factory=list)
    choice: str | None = None

    @classmethod
    def between(cls, saved: Mapping[str, Any], present: Mapping[str, Any], choice: str | None) -> DataChange:
        """Compare two identities. A checkpoint of a release that stored none has no difference."""
        keys = [key for key in _COMPARED if key in saved and key in present and saved[key] != present[key]]
        return cls([f"{_COMPARED[key]} was {saved[key]} (now {present[key]})" for key in keys], choice)

    def __bool__(self) -> bool:
        return bool(self.differences)

    @property
    def starts_anew(self) -> bool:
        """Whether the launch goes on with the first prompt of the first epoch."""
        return bool(self) and self.choice == START_ANEW

    def require_choice(self, path: str) -> None:
        """Raise ConfigError if the data in `path` has changed, and the user has not said how to go on."""
        if self and not self.choice:
            problem = f"--prompt-data {path} has changed since the checkpoint: {', '.join(self.differences)}"
            raise ConfigError(
                [
                    f"{problem}. The saved position may now repeat or skip prompts. Restore the data, or add "
                    f"{ON_DATA_CHANGE} {KEEP_POSITION} to accept that, or {ON_DATA_CHANGE} {START_ANEW} to go on with "
                    "its first prompt."
                ]
            )

    def describe(self) -> str:
        """Return a sentence for the plan."""
        effect = "starts anew" if self.starts_anew else "goes on at the saved position"
        return f"The data has changed, and {effect}: {', '.join(self.differences)}"

    def log(self, log: EventLog, *, is_intended: bool) -> None:
        """Log the change. The audit fails for one that is not intended, as in an automatic restart without a choice."""
        log.append("data_changed", changes=self.differences, starts_anew=self.starts_anew, intended=is_intended)
