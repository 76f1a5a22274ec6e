"""The engine's counters. A field with a description is also exported as a series of `/metrics`."""

from __future__ import annotations

from dataclasses import dataclass, field, fields

from megatron_rollout.types import DraftCounts, PrefillCounts


def _series(description: str) -> int:
    """Declare a total that `/metrics` serves as `megatron_rollout_NAME_total`."""
    return field(default=0, metadata={"description": description})


@dataclass
class Counters:
    """The counts of an engine since its start. The step loop writes them, and any thread may read them.

    The records of attention DP groups are added up.

    Attributes:
        generated_tokens, drafts: Those of the finished requests.
        sampled_tokens: The tokens of all steps, including those of unfinished requests.
        held_requests, returned_turns, overdue_turns, episodes_that_fit: As in `PrefillCounts`.
    """

    prefill_tokens: int = _series("Tokens prefilled, without those from the prefix cache")
    repeated_prefill_tokens: int = _series("Prefilled tokens that were computed before")
    preemptions: int = _series("Times that a running sample went back to the queue because the cache was full")
    generated_tokens: int = 0
    drafts: DraftCounts = DraftCounts()
    sampled_tokens: int = 0
    held_requests: int = 0
    returned_turns: int = 0
    overdue_turns: int = 0
    episodes_that_fit: int = 0

    def __add__(self, other: Counters) -> Counters:
        return Counters(**{name: count + vars(other)[name] for name, count in vars(self).items()})

    @classmethod
    def descriptions(cls) -> dict[str, str]:
        """Return the description of each counter that `/metrics` exports, by its name."""
        return {counter.name: counter.metadata["description"] for counter in fields(cls) if counter.metadata}

    @property
    def prefill(self) -> PrefillCounts:
        """The counters of prefilled tokens and of held and returned turns, which show whether the prefix cache thrashes."""
        return PrefillCounts(
            tokens=self.prefill_tokens,
            repeated_tokens=self.repeated_prefill_tokens,
            held_requests=self.held_requests,
            returned_turns=self.returned_turns,
            overdue_turns=self.overdue_turns,
            episodes_that_fit=self.episodes_that_fit,
        )
