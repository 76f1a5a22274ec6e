"""Check that a replay's time and prefix cache hits resemble the recorded run's, whatever may cause a difference."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from statistics import fmean

from trainer_hooks.compare.client import Replay
from trainer_hooks.compare.recorded_time import RecordedTime
from trainer_hooks.compare.recording import Recording
from trainer_hooks.compare.rounds import Round

#: Two times disagree if they differ by both this factor and these seconds, which the framework itself may take.
_TIME_FACTOR = 1.5
_LEAST_S = 1.0
#: Two cache hit rates disagree if they differ by more than `_SHARE`, unless the prefill tokens that this adds are few
#: compared with the generated tokens.
_SHARE = 0.1
_FEW_PREFILLS = 0.1


@dataclass(frozen=True)
class _Pair:
    """One replayed rollout, paired with the dumps that its groups came from.

    Attributes:
        time: The recorded time of those dumps, or None if one of them has no time.
        has_longest: Whether the replay has a dump's longest sample. Without that, it may rightly end sooner.
        is_cold: Whether the dump is the first of several, whose time may include the warm-up of the run's servers.
    """

    replay: Replay
    dumps: Sequence[Recording]
    time: RecordedTime | None
    has_longest: bool
    is_cold: bool


class RecordedRun:
    """Compares the recorded run with its replays on the engine `name`, which represents the recorded engine."""

    def __init__(self, name: str, rounds: Sequence[Round], recordings: Sequence[Recording]) -> None:
        self._name = name
        self._pairs = list(_pairs(name, rounds, recordings))
        warm = [pair for pair in self._pairs if not pair.is_cold] or self._pairs
        self._timed = [(pair, pair.time) for pair in warm if pair.time]
        #: The replays that represent a whole rollout on warm servers. Only these can count as too fast.
        self._whole = [(pair, time) for pair, time in self._timed if pair.has_longest and not pair.is_cold]

    @property
    def rollout_s(self) -> float | None:
        """The mean upper bound on the generation time of a recorded rollout, or None if no time was recorded."""
        return fmean(time.most_s for _, time in self._timed) if self._timed else None

    @property
    def whole_rollout_s(self) -> float | None:
        """The mean time of a recorded rollout, with its tools and rewards."""
        return fmean(time.whole_s for _, time in self._timed) if self._timed else None

    @property
    def cached_share(self) -> float | None:
        dumps = [dump for pair in self._pairs for dump in pair.dumps]
        prompts = sum(dump.prompt_tokens for dump in dumps)
        return sum(dump.cached_tokens for dump in dumps) / prompts if prompts else None

    @property
    def generation_share(self) -> float | None:
        """The fraction of a recorded rollout's time that went to generation, or None if that is unknown.

        Generation is estimated as the replay's time, clamped to the bounds that the dump gives.
        """
        if not self._whole:
            return None
        generation_s = sum(min(max(pair.replay.seconds, time.least_s), time.most_s) for pair, time in self._whole)
        return min(1.0, generation_s / sum(time.whole_s for _, time in self._whole))

    def mismatches(self) -> Iterator[str]:
        """Yield a message for each way in which most replays differ from their dumps: slower, faster, or in cache hits."""
        slow = [(pair.replay.seconds, time.most_s) for pair, time in self._whole or self._timed]
        if far := _far_above(slow):
            yield (
                f"a rollout of {self._name} took {far[0]:.1f} s, and the recorded one at most {far[1]:.1f} s, "
                "perhaps because the replay has other GPUs or server options, or shares them with another job"
            )
        fast = [(time.least_s, pair.replay.seconds) for pair, time in self._whole]
        if far := _far_above(fast):
            yield (
                f"a rollout of {self._name} took {far[1]:.1f} s, and the recorded one {far[0]:.1f} s, perhaps "
                "because the replay lacks samples that the run generated, or has faster GPUs"
            )
        if (recorded := self.cached_share) is not None:
            replays = [pair.replay for pair in self._pairs]
            hit_rate = cached_share(replays)
            difference = abs(hit_rate - recorded)
            prefills = difference * sum(replay.prompt_tokens.total() for replay in replays)
            if difference > _SHARE and prefills > _FEW_PREFILLS * sum(replay.tokens for replay in replays):
                yield (
                    f"{self._name} found {hit_rate:.0%} of the prompt tokens in its cache, and the recorded run "
                    f"{recorded:.0%}, perhaps because the router or the size of the cache differs"
                )


def cached_share(replays: Sequence[Replay]) -> float:
    """Return the fraction of the replays' prompt tokens that hit the prefix cache."""
    cached_tokens = sum(replay.cached_tokens.total() for replay in replays)
    return cached_tokens / sum(replay.prompt_tokens.total() for replay in replays)


def _far_above(times: Sequence[tuple[float, float]]) -> tuple[float, float] | None:
    """If in most pairs the first time is far above the second, return the two means of those pairs, else None."""
    far = [(high, low) for high, low in times if high > max(_TIME_FACTOR * low, low + _LEAST_S)]
    if 2 * len(far) <= len(times):
        return None
    return fmean(high for high, _ in far), fmean(low for _, low in far)


def _pairs(name: str, rounds: Sequence[Round], recordings: Sequence[Recording]) -> Iterator[_Pair]:
    # As in `Load`, the groups of all dumps form a ring. Each entry is a dump's number, and whether the group is its longest.
    ring = []
    for number, recording in enumerate(recordings):
        lengths = [max(episode.generated for episode in group) for group in recording.groups]
        longest = max(lengths)
        ring += [(number, length == longest) for length in lengths]
    for finished_round in rounds:
        for rollout, replay in enumerate(finished_round.replays[name]):
            first = finished_round.first_group + rollout * finished_round.groups
            groups = [ring[index % len(ring)] for index in range(first, first + finished_round.groups)]
            numbers = {number for number, _ in groups}
            with_longest = {number for number, is_longest in groups if is_longest}
            times = {number: time for number in numbers if (time := recordings[number].time)}
            joint = None
            if len(times) == len(numbers):
                joint = RecordedTime(
                    whole_s=max(time.whole_s for time in times.values()),
                    least_s=max((times[number].least_s for number in with_longest), default=0.0),
                    most_s=max(time.most_s for time in times.values()),
                )
            is_cold = 0 in numbers and len(recordings) > 1
            yield _Pair(replay, [recordings[number] for number in numbers], joint, bool(with_longest), is_cold)
