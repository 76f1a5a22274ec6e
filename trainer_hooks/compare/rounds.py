"""Let the engines take turns: start one, warm it up, check it, time a rollout, and stop it."""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

from trainer_hooks.compare.budget import Budget, cost
from trainer_hooks.compare.client import Client, Replay, ServerError
from trainer_hooks.compare.engines import Engine
from trainer_hooks.compare.episode import Episode, Group, Turn
from trainer_hooks.compare.recording import SCORED_SAMPLES, Recording
from trainer_hooks.compare.scoring import has_another_tokenizer, logprob_difference
from trainer_hooks.compare.servers import Servers, describe_server

_PROGRESS_S = 15.0
#: A warm-up has the first turns of the episodes, cut to various lengths, so that it reaches batches of all sizes.
_WARM_UP_TURNS = 2
_WARM_UP_TOKENS = (8, 16, 24, 32)
#: Mean logprob differences beyond rounding, and beyond anything that training does, at temperature 1.
_OTHER_WEIGHTS = 0.1
_WRONG_WEIGHTS = 1.0


@dataclass(frozen=True)
class Settings:
    """What is the same for all engines. `share` is the part of a recording's groups that falls to the GPUs here."""

    sampling: Mapping[str, Any]
    rounds: int
    seconds: float
    share: float = 1.0
    checkpoint: str | None = None
    api_key: str = ""
    routed_experts: bool = False
    flush_running: bool = False
    verbose: bool = False


@dataclass
class Findings:
    """What is known about one engine besides its times.

    Attributes:
        difference: Of its logprobs from the recorded ones.
        own_difference: Of its logprobs from those that it gave while it generated, which is the effect of rounding.
    """

    server_info: Mapping[str, Any] = field(default_factory=dict)
    is_scored: bool = False
    difference: float | None = None
    own_difference: float | None = None
    other_text: bool = False


@dataclass(frozen=True)
class Round:
    """One rollout of `groups` groups on each engine, by its name."""

    groups: int
    replays: Mapping[str, Replay]


class Comparison:
    """Runs the rounds. `rounds` and `findings` keep what has finished if `run` is interrupted."""

    def __init__(self, engines: Sequence[Engine], recordings: Sequence[Recording], settings: Settings) -> None:
        self.engines = engines
        self.recording = recordings[0]
        self.settings = settings
        self.rounds: list[Round] = []
        self.findings = {engine.name: Findings() for engine in engines}
        self.whole = max(1, round(len(self.recording.groups) * settings.share))
        self._groups = [group for recording in recordings for group in recording.groups]
        self._first_group = 0
        self._largest_token = max(int(episode.tokens.max()) for group in self._groups for episode in group)
        self._budget = Budget(settings.seconds, self.whole, settings.rounds, len(engines), time.monotonic)
        self._warm_up_groups = 0
        # Running servers may still have the marks of an earlier command.
        self._marks = itertools.count(random.randrange(2**40))
        self._activity = "it checked the servers"

    @property
    def has_repeated_groups(self) -> bool:
        return self._first_group > len(self._groups)

    async def run(self) -> None:
        """Raises ValueError if the recording or the budget does not fit the engines, and ServerError if one fails."""
        try:
            async with asyncio.timeout(self._budget.left_s):
                self._check_vocabulary("--hf-checkpoint", _vocabulary_size(self.settings.checkpoint))
                for engine in self.engines:
                    if engine.url:
                        await self._greet(engine)
                while len(self.rounds) < self._budget.rounds:
                    await self._round()
        except TimeoutError:
            problem = f"--time-budget {self.settings.seconds:g} has run out while {self._activity}"
            if not self.rounds:
                raise ValueError(f"{problem}; give more time, or see the servers' output with --verbose") from None
            _say(problem)

    async def _greet(self, engine: Engine) -> None:
        """Check all running servers before any gets a token. One outside its vocabulary can crash SGLang."""
        try:
            async with Client(engine.url, api_key=self.settings.api_key) as client:
                info = self.findings[engine.name].server_info = await describe_server(client)
        except ServerError as error:
            raise ServerError(f"{engine.name}: {error}") from error
        self._check_vocabulary(engine.name, info.get("vocab_size") or _vocabulary_size(info.get("model_path")))

    def _check_vocabulary(self, owner: str, size: Any) -> None:
        if size and self._largest_token >= size:
            raise ValueError(
                f"the recording has the token {self._largest_token}, but the vocabulary of {owner} has only {size}, "
                "so it was made with another tokenizer; use the model that made it"
            )

    async def _round(self) -> None:
        # Every other round is reversed, which cancels a steady drift. Ours begin, because they reject options soonest.
        order = self.engines if len(self.rounds) % 2 else self.engines[::-1]
        replays = {}
        for turn, engine in enumerate(order):
            try:
                with Servers(engine, self.settings.verbose) as servers:
                    replay = await servers.watch(self._turn(engine, servers, turn))
            except ServerError as error:
                raise ServerError(f"{engine.name}: {error}") from error
            if replay is None:
                return
            replays[engine.name] = replay
        self.rounds.append(Round(self._budget.groups, replays))
        self._first_group += self._budget.groups
        self._budget.after_round(len(self.rounds), fmean(replay.seconds for replay in replays.values()))

    async def _turn(self, engine: Engine, servers: Servers, turn: int) -> Replay | None:
        """Return None if the rollout took too long, so that the round must begin again with fewer groups."""
        began = time.monotonic()
        findings = self.findings[engine.name]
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
            estimates = None
            if not (engine.url and self.rounds):  # A running server stays warm.
                self._tell(engine, "warms up")
                estimates = await self._warm_up(engine, client)
            self._budget.note_overhead(time.monotonic() - began - scoring_s)
            if estimates:
                self._budget.plan(*estimates)
            episodes = await self._uncached(servers, api_key)
            replay = await self._timed(engine, client, episodes, None if self.rounds else self._budget.limit_s(turn))
            if replay and findings.difference is not None and findings.own_difference is None:
                own = list(replay.answered.values())
                findings.own_difference = await logprob_difference(client, own, self.settings.sampling)
            return replay

    async def _check(self, engine: Engine, client: Client) -> float:
        """Compare an engine with the recording, once. Return the seconds that this took."""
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
                f"{engine.name} reads the recorded tokens as another text, so the recording was made with another "
                "tokenizer; use the model that made it"
            )
        if not plain <= _WRONG_WEIGHTS:
            raise ValueError(
                f"{engine.name} has the wrong weights: its logprobs differ from the recorded ones by "
                f"{findings.difference:.2g} on average; use the model and the --rollout-temperature that made them"
            )
        return time.monotonic() - began

    async def _warm_up(self, engine: Engine, client: Client) -> tuple[float, float] | None:
        """Send short rollouts. In the first turn they grow as far as time allows, and give the times for `Budget.plan`."""

        async def seconds_of(groups: Sequence[Group]) -> float:
            replay = await client.replay(self._marked(groups), self.settings.sampling, concurrency=engine.concurrency)
            return replay.seconds

        whole = self._next_groups()
        short = [_shortened(group) for group in whole]
        seconds = await seconds_of(short[:1])
        if self._warm_up_groups:
            await seconds_of(short[: self._warm_up_groups])
            return None
        size = 1
        seconds = min(seconds, await seconds_of(short[:1]))  # The first time may have compiled kernels.
        while size < len(short) and 4 * seconds < self._budget.warm_up_s:
            size = min(len(short), 4 * size)
            seconds = await seconds_of(short[:size])
            if 4 * seconds >= self._budget.warm_up_s or size == len(short):
                seconds = min(seconds, await seconds_of(short[:size]))
        self._warm_up_groups = size
        longest = max(whole[0], key=lambda episode: episode.generated)
        alone = _alone(longest.shortened(1, max(_WARM_UP_TOKENS)))
        token_s = min([await seconds_of([[alone]]) for _ in range(2)]) / alone.generated
        return seconds * cost(whole) / cost(short[:size]), token_s * longest.generated

    async def _uncached(self, servers: Servers, api_key: str) -> list[Episode]:
        """Return the round's episodes, of which no server has a prefix, as after a weight update."""
        groups = self._next_groups()
        if any(engine.url for engine in self.engines) and not self.settings.flush_running:
            return self._marked(groups)
        for url in servers.urls:
            async with Client(url, api_key=api_key) as client:
                await client.call("/flush_cache?timeout=10", {})
        return [episode for group in groups for episode in group]

    async def _timed(
        self, engine: Engine, client: Client, episodes: Sequence[Episode], limit_s: float | None
    ) -> Replay | None:
        replay = Replay()
        self._tell(engine, f"generates {self._budget.groups} of {self.whole} groups")

        async def show_progress() -> None:
            while True:
                await asyncio.sleep(_PROGRESS_S)
                self._tell(engine, f"has finished {replay.finished} of {len(episodes)} samples")

        progress = asyncio.create_task(show_progress())
        try:
            async with asyncio.timeout(limit_s):
                await client.replay(
                    episodes, self.settings.sampling, concurrency=engine.concurrency, keep=SCORED_SAMPLES, into=replay
                )
        except TimeoutError:
            self._budget.after_overrun(limit_s or 0.0)
            self._tell(
                engine, f"is too slow for the budget, so the round begins again with {self._budget.groups} groups"
            )
            return None
        finally:
            progress.cancel()
        self._tell(engine, f"took {replay.seconds:.1f} s for {replay.tokens:,} tokens")
        return replay

    def _next_groups(self) -> list[Group]:
        """Return the round's groups. Each round goes on in the recordings, because drafts remember earlier answers."""
        return [self._groups[(self._first_group + i) % len(self._groups)] for i in range(self._budget.groups)]

    def _marked(self, groups: Sequence[Group]) -> list[Episode]:
        """Change two tokens of all prompts alike, so that they share their prefixes only with each other."""
        # Special tokens, which may stand for images, are at the start or the end of a vocabulary.
        tokens = range(self._largest_token // 4, self._largest_token // 2 + 1)
        # Marks are counted and not drawn, so that none comes twice before all have been used.
        second, first = divmod(next(self._marks), len(tokens))
        mark = np.array([tokens[first], tokens[second % len(tokens)]])
        return [episode.marked(mark) for group in groups for episode in group]

    def _tell(self, engine: Engine, activity: str) -> None:
        self._activity = f"{engine.name} {activity}"
        left = f"{self._budget.left_s:.0f} s left"
        _say(f"round {len(self.rounds) + 1} of {self._budget.rounds}, {left}: {self._activity}")


def _say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def _shortened(group: Group) -> Group:
    lengths = _WARM_UP_TOKENS
    return [episode.shortened(_WARM_UP_TURNS, lengths[i % len(lengths)]) for i, episode in enumerate(group)]


def _alone(episode: Episode) -> Episode:
    """Return an answer with almost no prompt, whose time is that of its decoding steps."""
    start, end = episode.turns[0]
    tokens = episode.tokens[max(0, start - 4) : end]
    return Episode(tokens, [Turn(len(tokens) - (end - start), len(tokens))])


def _vocabulary_size(checkpoint: Any) -> int | None:
    """Read it from a checkpoint's config, if that is on this machine."""
    with suppress(OSError, ValueError, TypeError, KeyError):
        config = json.loads(Path(checkpoint, "config.json").read_text())
        return int((config.get("text_config") or config)["vocab_size"])
    return None
