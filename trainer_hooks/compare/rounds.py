"""Let the engines take turns: start one, warm it up, check it, time its rollouts, and stop it."""

from __future__ import annotations

import asyncio
import json
import math
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any

from trainer_hooks.compare.budget import Budget
from trainer_hooks.compare.client import Client, Replay, ServerError
from trainer_hooks.compare.engines import Engine
from trainer_hooks.compare.load import Load, OverSampling, Rollout
from trainer_hooks.compare.recording import SCORED_SAMPLES, Recording
from trainer_hooks.compare.scoring import has_another_tokenizer, logprob_difference
from trainer_hooks.compare.servers import Servers, describe_server
from trainer_hooks.compare.verdict import Times, speed_ratio

_PROGRESS_S = 15.0
#: A character for private use, which makes a stop string one that no model writes.
_NEVER = "\U0010fffd"
#: Mean logprob differences beyond rounding, and beyond anything that training does, at temperature 1.
_OTHER_WEIGHTS = 0.1
_WRONG_WEIGHTS = 1.0
#: An interrupted turn counts as a hang if it has exceeded both this multiple of the engine's longest turn and the floor.
_HANG_FACTOR, _HANG_FLOOR_S = 3.0, 60.0


@dataclass(frozen=True)
class Settings:
    """The settings of a comparison that are the same for all engines.

    Attributes:
        share: The fraction of a recording's groups to replay, which is below 1 if this node has fewer GPUs than the run.
        rollouts: How many rollouts each engine generates in a round.
        recorded_kind: The kind of engine that made the recording.
        not_followed: The run's options that change its load, but that the replay does not reproduce.
        log_stem: The start of the paths for the output of failed servers.
    """

    sampling: Mapping[str, Any]
    rounds: int
    seconds: float
    share: float
    checkpoint: str | None
    api_key: str
    routed_experts: bool
    flush_running: bool
    verbose: bool
    rollouts: int
    over_sampling: OverSampling
    recorded_kind: str
    not_followed: Sequence[str]
    log_stem: Path


@dataclass
class Findings:
    """What is known about one engine besides its times.

    Attributes:
        difference: The mean absolute difference between its logprobs and the recorded ones.
        own_difference: The same between its prefill and its decode logprobs, which measures the effect of rounding.
        longest_turn_s: The seconds of its longest finished turn, including its start.
    """

    server_info: Mapping[str, Any] = field(default_factory=dict)
    is_scored: bool = False
    difference: float | None = None
    own_difference: float | None = None
    other_text: bool = False
    longest_turn_s: float = 0.0


@dataclass(frozen=True)
class Round:
    """One finished round, in which every engine has replayed the same rollouts.

    `replays` has them by engine name. Each rollout has `groups` prompt groups, and the first one starts at
    `first_group`.
    """

    groups: int
    replays: Mapping[str, Sequence[Replay]]
    first_group: int = 0


def times_of(rounds: Sequence[Round]) -> Times:
    return {
        name: [fmean(replay.seconds for replay in finished.replays[name]) for finished in rounds]
        for name in rounds[0].replays
    }


class Comparison:
    """Runs the rounds of a comparison. `rounds` and `findings` keep what has finished if `run` is interrupted.

    Attributes:
        forces_lengths: Whether EOS is ignored to reach the recorded lengths. Such text repeats itself, which would
            favor speculative decoding.
        failed: The engine whose failure or hang has ended the comparison, if there is one.
    """

    def __init__(self, engines: Sequence[Engine], recordings: Sequence[Recording], settings: Settings) -> None:
        self.engines = engines
        self.recordings = recordings
        self.recording = recordings[0]
        self.settings = settings
        self.rounds: list[Round] = []
        self.findings = {engine.name: Findings() for engine in engines}
        self.whole = max(1, round(len(self.recording.groups) * settings.share))
        self.forces_lengths = True
        self.failed: Engine | None = None
        self._load = Load([group for recording in recordings for group in recording.groups], settings.over_sampling)
        self._first_group = 0
        self._budget = Budget(
            settings.seconds, self.whole, settings.rounds, settings.rollouts, len(engines), time.monotonic
        )
        self._activity = "it checked the servers"
        if any(engine.drafts for engine in engines):
            self._allow_for_drafts()

    @property
    def has_repeated_groups(self) -> bool:
        return self._first_group > len(self._load.groups)

    @property
    def needed_dumps(self) -> int:
        """How many dumps, each as large as the first, would have been needed to replay all rounds so far without repeats."""
        return math.ceil(self._first_group / len(self.recording.groups))

    async def run(self) -> None:
        """Run rounds until all have finished or the time budget is used up.

        Raises ValueError if the recording or the budget does not fit the engines, and ServerError if a server fails.
        """
        try:
            async with asyncio.timeout(self._budget.left_s):
                self._check_vocabulary("--hf-checkpoint", _vocabulary_size(self.settings.checkpoint))
                for engine in self.engines:
                    if engine.url:
                        await self._greet(engine)
                round_s = 0.0
                while self._budget.has_round(len(self.rounds), round_s):
                    began = time.monotonic()
                    await self._round()
                    round_s = time.monotonic() - began
        except TimeoutError:
            problem = f"--time-budget {self.settings.seconds:g} has run out while {self._activity}"
            if not self.rounds:
                raise ValueError(f"{problem}; give more time, or see the servers' output with --verbose") from None
            _say(problem)

    def _allow_for_drafts(self) -> None:
        """Make the replay fair for speculative decoding, which would profit from repeated text.

        Answers may now end at EOS, and a server that we start gets no prompt twice.
        """
        self.forces_lengths = False
        self._budget.rollouts = max(1, min(self._budget.rollouts, len(self._load.groups) // self.whole))

    async def _greet(self, engine: Engine) -> None:
        """Check that a running server answers, and that its vocabulary covers the recording.

        This happens before any server gets a token, because a token outside the vocabulary can crash SGLang.
        """
        try:
            async with Client(engine.url, api_key=self.settings.api_key) as client:
                info = self.findings[engine.name].server_info = await describe_server(client)
        except ServerError as error:
            self.failed = engine
            raise ServerError(f"{engine.name}: {error}") from error
        self._check_vocabulary(engine.name, info.get("vocab_size") or _vocabulary_size(info.get("model_path")))

    def _check_vocabulary(self, owner: str, size: Any) -> None:
        if size and self._load.largest_token >= size:
            raise ValueError(
                f"the recording has the token {self._load.largest_token}, but the vocabulary of {owner} has only "
                f"{size}, so it was made with another tokenizer; use the model that made it"
            )

    async def _round(self) -> None:
        # Every other round is reversed, which cancels a steady drift. Ours begin, because they reject options soonest.
        order = self.engines if len(self.rounds) % 2 else self.engines[::-1]
        began = time.monotonic()
        replays = {}
        for turn, engine in enumerate(order):
            replays[engine.name] = await self._watched_turn(engine, turn)
            if not replays[engine.name]:
                return
        groups, rollouts = self._budget.groups, self._budget.rollouts
        kept = {name: engine_replays[:rollouts] for name, engine_replays in replays.items()}
        self.rounds.append(Round(groups, kept, self._first_group))
        self._first_group += groups * rollouts
        self._tell_standing(time.monotonic() - began)

    async def _watched_turn(self, engine: Engine, turn: int) -> list[Replay]:
        findings, began = self.findings[engine.name], time.monotonic()
        with Servers(engine, self.settings.verbose) as servers:
            try:
                replays = await servers.watch(self._turn(engine, servers, turn))
            except ServerError as error:
                self.failed = engine
                self._save_logs(servers)
                raise ServerError(f"{engine.name}: {error}") from error
            except asyncio.CancelledError:
                hang_s = max(_HANG_FLOOR_S, _HANG_FACTOR * findings.longest_turn_s)
                if self.rounds and time.monotonic() - began > hang_s:
                    self.failed = engine
                if self.failed or self._budget.left_s <= 0:  # A server may hang.
                    self._save_logs(servers)
                raise
            findings.longest_turn_s = max(findings.longest_turn_s, time.monotonic() - began)
            return replays

    def _save_logs(self, servers: Servers) -> None:
        try:
            for path in servers.save_logs(self.settings.log_stem):
                _say(f"The output of a process that may have failed is in {path}.")
        except OSError as error:
            _say(f"The servers' output cannot be saved ({error}); --verbose shows it.")

    async def _turn(self, engine: Engine, servers: Servers, turn: int) -> list[Replay]:
        """Start and warm up an engine, and return its timed rollouts, or [] if the round must begin again."""
        began = time.monotonic()
        findings, budget = self.findings[engine.name], self._budget
        if not engine.url:
            self._tell(engine, f"starts {engine.servers} x {engine.gpus_per_server} ranks")
        url = await servers.start(seed=1 + 1000 * len(self.rounds))
        api_key = self.settings.api_key if engine.url else ""
        options = dict(routed_experts=self.settings.routed_experts, seeded=engine.is_seeded)
        async with Client(url, api_key=api_key, **options) as client:
            if not engine.url and not findings.server_info:
                async with Client(servers.urls[0]) as first:
                    findings.server_info = await describe_server(first)
            scoring_s = await self._check(engine, client)
            if not (engine.url and self.rounds):  # A running server stays warm.
                self._tell(engine, "warms up")
                episodes = self._load.warm_up(self._first_group, budget.groups)
                await client.replay(episodes, self._sampling(), concurrency=engine.concurrency)
            start_s = time.monotonic() - began - scoring_s
            replays: list[Replay] = []
            while len(replays) < budget.rollouts:
                began = time.monotonic()
                is_first = not (self.rounds or replays)
                rollout = await self._uncached(servers, api_key, self._first_group + len(replays) * budget.groups)
                replay = await self._timed(engine, client, rollout, budget.limit_s(turn, start_s) if is_first else None)
                if replay is None:
                    return []
                replays.append(replay)
                if is_first:
                    budget.after_first_rollout(turn, start_s, time.monotonic() - began)
            if findings.difference is not None and findings.own_difference is None:
                answered = list(replays[0].answered.values())
                findings.own_difference = await logprob_difference(client, answered, self.settings.sampling)
            return replays

    async def _check(self, engine: Engine, client: Client) -> float:
        """Check, once per engine, that its tokenizer and weights match the recording. Return the seconds that this took."""
        findings = self.findings[engine.name]
        if findings.is_scored:
            return 0.0
        began = time.monotonic()
        self._tell(engine, "scores the recording")
        findings.is_scored = True
        findings.other_text = await has_another_tokenizer(client, *self.recording.excerpt)
        findings.difference = await logprob_difference(client, self.recording.episodes, self.settings.sampling)
        # A low temperature magnifies every difference.
        plain = (findings.difference or 0.0) * min(1.0, self.settings.sampling["temperature"] or 1.0)
        if findings.other_text and plain > _OTHER_WEIGHTS:
            raise ValueError(
                f"{engine.name} decodes the recorded tokens to other text, so the recording was made with another "
                "tokenizer; use the model that made it"
            )
        if not plain <= _WRONG_WEIGHTS:
            raise ValueError(
                f"{engine.name} has the wrong weights: its logprobs differ from the recorded ones by "
                f"{findings.difference:.2g} on average; use the model and the --rollout-temperature that made them"
            )
        return time.monotonic() - began

    def _sampling(self) -> Mapping[str, Any]:
        sampling = self.settings.sampling
        if not self.forces_lengths:
            return sampling
        # The search for stop strings costs time in every step, so they stay, in a form that never matches.
        stops = [text + _NEVER for text in sampling.get("stop") or ()]
        return {**sampling, "ignore_eos": True, "stop": stops or None, "stop_token_ids": None}

    async def _uncached(self, servers: Servers, api_key: str, first: int) -> Rollout:
        """Return the rollout that starts at group `first`, and ensure that it misses the prefix caches, as after an update.

        The caches are flushed if that is allowed. Otherwise the prompts are changed slightly.
        """
        may_flush = self.settings.flush_running or not any(engine.url for engine in self.engines)
        for url in servers.urls if may_flush else ():
            async with Client(url, api_key=api_key) as client:
                await client.call("/flush_cache?timeout=10", {})
        return self._load.rollout(first, self._budget.groups, marked=not may_flush)

    async def _timed(self, engine: Engine, client: Client, rollout: Rollout, limit_s: float | None) -> Replay | None:
        """Replay and time one rollout. Return None if the round must begin again.

        That happens if the rollout exceeds `limit_s`, or reveals that a running server uses speculative decoding.
        """
        replay, episodes = Replay(), rollout.episodes
        self._tell(engine, f"generates {self._budget.groups} of {self.whole} groups")

        async def show_progress() -> None:
            while True:
                await asyncio.sleep(_PROGRESS_S)
                self._tell(engine, f"has finished {replay.finished} of {len(episodes)} samples")

        progress = asyncio.create_task(show_progress())
        concurrency = min(engine.concurrency or rollout.at_once, rollout.at_once)
        try:
            async with asyncio.timeout(limit_s):
                await client.replay(
                    episodes,
                    self._sampling(),
                    concurrency=concurrency,
                    keep=0 if self.rounds else SCORED_SAMPLES,
                    into=replay,
                    surplus=rollout.surplus,
                )
        except TimeoutError:
            self._budget.after_overrun(replay.tokens / sum(episode.generated for episode in episodes))
            groups = self._budget.groups
            self._tell(engine, f"is too slow for --time-budget, so the round begins again with {groups} groups")
            return None
        finally:
            progress.cancel()
        if replay.has_drafts and self.forces_lengths:  # The options of a running server are not known.
            self._tell(engine, "uses speculative decoding, so the comparison begins again without forcing lengths")
            self._allow_for_drafts()
            self._first_group += self._budget.groups
            self.rounds.clear()
            return None
        self._tell(engine, f"took {replay.seconds:.1f} s for {replay.tokens:,} tokens")
        return replay

    def _tell(self, engine: Engine, activity: str) -> None:
        self._activity = f"{engine.name} {activity}"
        left = f"{self._budget.left_s:.0f} s of the budget left"
        _say(f"round {len(self.rounds) + 1} of {self.settings.rounds}, {left}: {self._activity}")

    def _tell_standing(self, round_s: float) -> None:
        times = times_of(self.rounds)
        baseline, *others = (engine.name for engine in self.engines)
        ratios = {name: speed_ratio(times[name], times[baseline]) for name in others}
        standing = ", ".join(f"{name} {ratio.value:.2f} ({ratio.spread})" for name, ratio in ratios.items())
        rest_s = max(0.0, min((self.settings.rounds - len(self.rounds)) * round_s, self._budget.left_s))
        _say(f"after round {len(self.rounds)}, about {rest_s / 60:.0f} min to go; speedup over {baseline}: {standing}")


def _say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def _vocabulary_size(checkpoint: Any) -> int | None:
    """Return the vocabulary size in a checkpoint's config.json, or None if that cannot be read on this machine."""
    with suppress(OSError, ValueError, TypeError, KeyError):
        config = json.loads(Path(checkpoint, "config.json").read_text())
        return int((config.get("text_config") or config)["vocab_size"])
    return None
