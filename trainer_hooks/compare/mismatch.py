"""Check a replay against the recorded run. This needs no knowledge of the options that may have caused a difference."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from statistics import fmean, median_low

from trainer_hooks.compare.client import Replay
from trainer_hooks.compare.recording import Recording

#: Times are far apart beyond both this factor and these seconds, which the framework itself may take.
_TIME_FACTOR = 1.5
_LEAST_S = 1.0
#: Cached shares are far apart beyond this difference, unless its prefills are few beside the generated tokens.
_SHARE = 0.1
_FEW_PREFILLS = 0.1


@dataclass(frozen=True)
class Recorded:
    """The recorded run's figures, or None where its dumps have none."""

    seconds: float | None
    cached_share: float | None


def recorded_figures(recordings: Sequence[Recording]) -> Recorded:
    """The time is the lower median, because a run's first rollout also warms up its servers."""
    times = [one.seconds for one in recordings if one.seconds]
    prompts = sum(one.prompt_tokens for one in recordings)
    cached = sum(one.cached_tokens for one in recordings)
    return Recorded(median_low(times) if times else None, cached / prompts if prompts else None)


def cached_share(replays: Sequence[Replay]) -> float:
    return sum(one.cached_tokens.total() for one in replays) / sum(one.prompt_tokens.total() for one in replays)


def mismatches(name: str, replays: Sequence[Replay], recorded: Recorded) -> Iterator[str]:
    """Yield each way in which the rollouts of the engine `name`, which stands for the recorded one, differ from its."""
    seconds = fmean(one.seconds for one in replays)
    if recorded.seconds is not None:
        shorter, longer = sorted((seconds, recorded.seconds))
        if longer > max(_TIME_FACTOR * shorter, shorter + _LEAST_S):
            cause = "has other GPUs or server options, or shares them with another job"
            if seconds < recorded.seconds:
                cause = "lacks samples that the run generated, or the run waited for tools or rewards"
            yield (
                f"a rollout of {name} took {seconds:.1f} s, and a recorded one {recorded.seconds:.1f} s, "
                f"perhaps because the replay {cause}"
            )
    if recorded.cached_share is not None:
        share = cached_share(replays)
        difference = abs(share - recorded.cached_share)
        prefills = difference * sum(one.prompt_tokens.total() for one in replays)
        if difference > _SHARE and prefills > _FEW_PREFILLS * sum(one.tokens for one in replays):
            yield (
                f"{name} found {share:.0%} of the prompt tokens in its cache, and the recorded run "
                f"{recorded.cached_share:.0%}, perhaps because the router or the size of the cache differs"
            )
