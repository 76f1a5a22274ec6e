"""The clients of `bench_agents.py`: fixed coding agents, and workloads that are drawn from a seed. All sizes are assumed.

A client is a generator. It yields the seconds for which it sleeps, or a `Call`, and then receives the output.
Lengths are in simulated tokens, and the medians of distributions in real ones.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections import deque
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np
import torch

from benchmarks.agents.agent_model import BLOCK, CONTEXT, MODELS, NANO, SCALE, Hardware, ModelledServer, hardware, nano

#: The seconds after which OpenAI's client and slime's agent adapters give up on a turn.
TIMEOUTS = (600, 900)
#: The median seconds of a fixed agent's tool call, and the sigma of their log-normal distribution.
TOOLS = {"fast": (0.011, 4.1), "slow": (2.0, 1.0)}
_LONGEST_TOOL_S = 120.0
_LONGEST = 8192 // SCALE


class Turn(NamedTuple):
    answer_tokens: int
    tool_tokens: int
    tool_s: float


class Call(NamedTuple):
    """A request whose answer has `length` tokens. `episode` is None for a judge or an evaluation."""

    prompt: tuple[int, ...]
    length: int
    episode: int | None
    limit: int = _LONGEST


class Task(NamedTuple):
    """The prompt's length, and the median and sigma of the turns, the answers and the tools' outputs."""

    prompt: int
    turns: tuple[float, float]
    answer: tuple[float, float]
    tool: tuple[float, float]


TASKS = {
    "coding": Task(6176, (12, 0.5), (200, 0.8), (1200, 1.0)),
    "search": Task(640, (4.5, 0.3), (150, 0.6), (1500, 0.3)),
    "documents": Task(16384, (4, 0.5), (200, 0.6), (400, 0.8)),
    "math": Task(640, (3.5, 0.6), (1200, 0.8), (100, 0.8)),
    "long thoughts": Task(640, (2.5, 0.4), (3500, 0.6), (100, 0.8)),
}
SINGLE_TURNS = ("rollouts ahead", "partial rollouts")

Client = Generator[float | Call, Any, None]


def _tokens(rng: np.random.Generator, median: float, sigma: float, most: int = _LONGEST) -> int:
    return max(1, min(most, round(rng.lognormal(math.log(median), sigma) / SCALE)))


class World:
    """Runs clients against a server, and records how long their requests take.

    Args:
        limit: The most episodes that run at a time, as with a semaphore in the client.
        deadline: The virtual time at which the run is given up.

    Attributes:
        least: The tokens that a cache without a limit, which is never emptied, would prefill for the agents.
        final_tokens: The total length of the finished conversations.
    """

    def __init__(self, server: ModelledServer, limit: int | None = None, deadline: float = math.inf) -> None:
        self.server = server
        self._places = limit or math.inf
        self._episodes: deque[Client] = deque()
        self._deadline = deadline
        self.least = self.final_tokens = self.clients = 0
        self.open: dict[str, tuple[Client, float, int | None]] = {}
        self._due: list[tuple[float, int, Client, Any]] = []
        self._order = itertools.count()
        self._longest: dict[int | None, float] = {}
        self._rng = np.random.default_rng(1)

    def text(self, count: int) -> tuple[int, ...]:
        return tuple(self._rng.integers(300, 99_000, count).tolist())

    def start(self, client: Client, after: float = 0.0) -> None:
        self.clients += 1
        self._wake(client, after)

    def start_episode(self, episode: Client) -> None:
        """Start an episode, or queue it behind the limit. That wait is no part of a request."""
        self._episodes.append(episode)
        if self._places:
            self._places -= 1
            self.start(self._run_episodes())

    def _run_episodes(self) -> Client:
        while self._episodes:
            yield from self._episodes.popleft()
        self._places += 1

    def _wake(self, client: Client, after: float, value: Any = None) -> None:
        heapq.heappush(self._due, (self.server.now + float(after), next(self._order), client, value))

    def deliver(self, outputs: list[Any]) -> None:
        for output in outputs:
            client, sent, episode = self.open.pop(output.request_id)
            self._longest[episode] = max(self._longest.get(episode, 0.0), self.server.now - sent)
            self._wake(client, 0.0, output)

    @torch.inference_mode()
    def run(self, until: Callable[[], bool] = lambda: False) -> None:
        server = self.server
        while self.clients and server.now < self._deadline and not until():
            if not self.open:
                server.now = max(server.now, self._due[0][0])
            while self._due and self._due[0][0] <= server.now:
                sent, _, client, value = heapq.heappop(self._due)
                try:
                    wish = client.send(value)
                except StopIteration:
                    self.clients -= 1
                    continue
                if isinstance(wish, Call):
                    name = str(next(self._order))
                    self.open[name] = client, sent, wish.episode
                    server.add(name, wish.prompt, wish.length, wish.limit)
                else:
                    self._wake(client, wish)
            if self.open:
                self.deliver(server.step())

    @torch.inference_mode()
    def update_weights(self, mode: str) -> None:
        self.deliver(self.server.update_weights(mode))

    @torch.inference_mode()
    def abort(self, names: list[str]) -> None:
        self.deliver(self.server.abort(names))

    def figures(self) -> dict[str, float]:
        turns = [seconds for episode, seconds in self._longest.items() if episode is not None]
        return {
            "modelled_s": round(self.server.now, 2),
            "longest_request_modelled_s": round(max(turns, default=0)),
            "longest_side_request_modelled_s": round(self._longest.get(None, 0)),
            **{f"episodes_over_{limit}_s": sum(seconds > limit for seconds in turns) for limit in TIMEOUTS},
            "prefilled_tokens": self.server.prefilled * SCALE,
            "least_prefilled_tokens": self.least * SCALE,
            "final_tokens": self.final_tokens * SCALE,
            "steps_with_rule": self.server.steps_with_rule,
            "advised_limit": self.server.advised_limit,
            "schedule": self.server.schedule,
        }


def _answer(call: Call) -> Generator[Call, Any, tuple[int, ...]]:
    """Return the prompt with its answer. An aborted call is sent again, and goes on from its partial response."""
    while True:
        output = yield call
        tokens, done = call.prompt + output.output_ids, len(output.output_ids)
        if output.finish_reason != "abort":
            return tokens
        call = Call(tokens, call.length - done, call.episode, call.limit - done)


def _single(call: Call) -> Client:
    yield from _answer(call)


def _episode(
    world: World,
    number: int,
    prompt: tuple[int, ...],
    turns: list[Turn],
    *,
    rewrites: bool = False,
    judge: bool = False,
) -> Client:
    """Take the turns that fit into the context. A template that `rewrites` history drops the answers."""
    for turn, following in itertools.zip_longest(turns, turns[1:]):
        history = yield from _answer(Call(prompt, turn.answer_tokens, number))
        new = turn.tool_tokens + 2 * rewrites
        prompt = (prompt if rewrites else history) + world.text(new)
        if following is None or (len(prompt) + following.answer_tokens) * SCALE >= CONTEXT:
            break
        world.least += new
        yield turn.tool_s
    world.final_tokens += len(history)
    if judge:  # The same server grades the episode, from a new prompt.
        world.least += 2048 // SCALE
        yield from _answer(Call(world.text(2048 // SCALE), 8, None, 32))


def _aligned(prompt_tokens: int, turns: list[Turn]) -> Iterator[Turn]:
    """Round the tool outputs so that each later answer ends one token after a block, without adding up the errors.

    The next turn then computes 32 real tokens again, as it does with real blocks.
    """
    block = BLOCK // SCALE
    drawn = length = prompt_tokens + turns[0].answer_tokens
    for turn, following in itertools.pairwise(turns):
        drawn += turn.tool_tokens + following.answer_tokens
        end = max(round(drawn / block), math.ceil((length + following.answer_tokens) / block)) * block + 1
        yield turn._replace(tool_tokens=end - length - following.answer_tokens)
        length = end
    yield turns[-1]


def coding_agents(world: World, count: int, tools: str, seed: int) -> None:
    """Run agents in groups of 8. The median episode has 29 turns."""
    rng = np.random.default_rng(seed)
    median, sigma = TOOLS[tools]
    for number in range(count):
        if number % 8 == 0:
            prompt = tuple(rng.integers(300, 99_000, 6176 // SCALE).tolist())
            world.least += len(prompt)
        gaps = rng.lognormal(math.log(median), sigma, int(np.clip(rng.lognormal(math.log(29), 0.51), 5, 99)))
        turns = [Turn(_tokens(rng, 200, 0.8), _tokens(rng, 600, 1.0), min(gap, _LONGEST_TOOL_S)) for gap in gaps]
        world.start_episode(_episode(world, number, prompt, list(_aligned(len(prompt), turns))))
    world.run()


@dataclass(frozen=True)
class Workload:
    """A server and its clients.

    Attributes:
        task: A key of `TASKS`, or one of `SINGLE_TURNS`.
        tool_s: The median and the sigma of a tool call's seconds.
        updates: The mode of /pause_generation in which the weights are updated after `update_s` seconds, if any.
        aborts: Whether the client aborts a tenth of the open requests after 20 seconds, and sends them again.
            Both recur, each time after half as long again, so that they reach all phases of long runs too.
    """

    seed: int
    cache: str
    model: str
    cache_share: float
    task: str
    agents: int
    group: int
    rollouts: int
    tool_s: tuple[float, float]
    rewrites: bool
    updates: str | None
    update_s: int
    aborts: bool
    judge: bool
    evaluation: bool

    @classmethod
    def draw(cls, seed: int) -> Workload:
        """Draw a workload. Consecutive seeds go through the kinds of cache, and every seventh has single turns."""
        rng = np.random.default_rng([seed, 0])

        def between(low: float, high: float) -> float:
            return round(low * (high / low) ** rng.random(), 2)

        def pick(*choices: Any) -> Any:
            return choices[rng.integers(len(choices))]

        cache = list(MODELS)[seed % len(MODELS)]
        agents = min(512, 16 * round(between(2, 40)))
        return cls(
            seed,
            cache,
            model=pick(*MODELS[cache])[0],
            cache_share=between(0.2, 1),
            task=SINGLE_TURNS[seed % 2] if seed % 7 == 0 else pick(*TASKS, "coding", "coding", "search"),
            agents=agents,
            group=pick(1, 4, 8, 16),
            rollouts=pick(1, 1, 2) if agents <= 128 else 1,
            tool_s=(between(0.1, 30), between(0.5, 1.6)),
            rewrites=pick(False, False, True),
            updates=pick(*[None] * 5, "abort", "retract", "in_place"),
            update_s=round(between(30, 300)),
            aborts=pick(False, False, False, True),
            judge=pick(False, False, True),
            evaluation=pick(False, False, True),
        )

    def crowded(self) -> Workload:
        """Return the same with 96 coding agents, quicker tools and a smaller cache, where holding is likely to pay."""
        median_s, sigma = self.tool_s
        room = dict(agents=96, rollouts=1, cache_share=round(self.cache_share / 2.5, 2))
        return replace(self, task="coding", tool_s=(round(median_s / 10, 2), sigma), **room)

    def small(self) -> Workload:
        """Return the same with a cache of 150,000 to 290,000 tokens. Each attention DP group holds the whole context."""
        least = max(150_000, self.hardware.groups * 100_000)
        tokens = np.random.default_rng([self.seed, 3]).uniform(least, 290_000)
        workload = self
        for _ in range(5):  # The tokens are not quite proportional to the memory.
            workload = replace(workload, cache_share=workload.cache_share * tokens / workload.hardware.cache_tokens)
        return workload

    @property
    def hardware(self) -> Hardware:
        if self.model == NANO:
            return nano(self.cache_share)
        return hardware(*next(one for one in MODELS[self.cache] if one[0] == self.model), self.cache_share)

    def run(self, world: World) -> None:
        rng = np.random.default_rng([self.seed, 1])
        if self.task in SINGLE_TURNS:
            (self._ahead if self.task == SINGLE_TURNS[0] else self._partial)(world, rng)
            return
        for rollout in range(self.rollouts):
            self._start_agents(world, rng, first=rollout * self.agents)
            if self.evaluation:
                after = rng.uniform(20, 200)
                for prompt in self._prompts(world, 32, 640):
                    world.start(_single(Call(prompt, _tokens(rng, 1000, 0.6), None)), after)
            self._run_with_interruptions(world)
            world.update_weights("retract")

    def _prompts(self, world: World, count: int, length: int) -> Iterator[tuple[int, ...]]:
        for _ in range(count // self.group):
            world.least += length // SCALE
            yield from [world.text(length // SCALE)] * self.group

    def _start_agents(self, world: World, rng: np.random.Generator, first: int) -> None:
        task = TASKS[self.task]
        median_s, sigma = self.tool_s
        for number, prompt in enumerate(self._prompts(world, self.agents, task.prompt), first):
            count = np.clip(round(rng.lognormal(math.log(task.turns[0]), task.turns[1])), 1, 4 * round(task.turns[0]))
            gaps = rng.lognormal(math.log(median_s), sigma, count).clip(max=_LONGEST_TOOL_S).tolist()
            turns = [Turn(_tokens(rng, *task.answer), _tokens(rng, *task.tool), gap) for gap in gaps]
            world.start_episode(_episode(world, number, prompt, turns, rewrites=self.rewrites, judge=self.judge))

    def _run_with_interruptions(self, world: World) -> None:
        server, rng = world.server, np.random.default_rng([self.seed, 2])
        began = server.now
        events = [(self.update_s * (3 * 1.5**n - 2), self.updates) for n in range(20) if self.updates]
        events += [(20 * (3 * 1.5**n - 2), "") for n in range(20) if self.aborts]
        for after, mode in sorted(events):
            world.run(lambda due=began + after: server.now >= due)
            if not world.clients:
                return
            if mode:
                world.update_weights(mode)
            else:
                world.abort([name for name in world.open if rng.random() < 0.1])
        world.run()

    def _responses(self, world: World, rng: np.random.Generator, numbers: Iterator[int]) -> list[_Response]:
        prompts = self._prompts(world, self.agents, 640)
        return [_Response(next(numbers), prompt, _tokens(rng, 3500, 0.7, _Response.LIMIT)) for prompt in prompts]

    def _ahead(self, world: World, rng: np.random.Generator) -> None:
        """As with `--max-rollouts-ahead 2`, the due rollout runs to its end, and two later ones get a quota."""
        numbers = itertools.count()
        queue = deque(self._responses(world, rng, numbers) for _ in range(2))
        for _ in range(3):
            queue.append(self._responses(world, rng, numbers))
            for response in queue.popleft():
                world.start(response.part(_Response.LIMIT))
            for response in itertools.chain(*queue):
                world.start(response.part(_Response.LIMIT // 4))
            world.run()
            world.update_weights("retract")

    def _partial(self, world: World, rng: np.random.Generator) -> None:
        """As with `--partial-rollout`, the slowest third is aborted, and goes on in the next rollout."""
        numbers, responses = itertools.count(), []
        for _ in range(3):
            responses = [one for one in responses if one.done < one.length] + self._responses(world, rng, numbers)
            for response in responses:
                world.start(response.part(_Response.LIMIT))
            slowest = len(responses) // 3
            world.run(lambda left=slowest: world.clients <= left)
            world.update_weights("abort")
            world.run()


@dataclass
class _Response:
    """A single turn that is generated in parts."""

    LIMIT = 16384 // SCALE

    number: int
    tokens: tuple[int, ...]
    length: int
    done: int = 0

    def part(self, quota: int) -> Client:
        if self.done < self.length:
            output = yield Call(self.tokens, self.length - self.done, self.number, min(quota, self.LIMIT - self.done))
            self.tokens += output.output_ids
            self.done += len(output.output_ids)
