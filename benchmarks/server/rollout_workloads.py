"""RL-shaped workloads, sent to any server with SGLang's /generate API as slime sends them.

Each sample is one request with logprobs, and all samples are sent at once. Prompts are random tokens. The client
is that of `megatron-rollout compare`.
"""

from __future__ import annotations

import asyncio
import math
import random
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from trainer_hooks.compare.client import Client
from trainer_hooks.compare.episode import Episode, Turn


@dataclass(frozen=True)
class Workload:
    """`prompts` x `samples` conversations. Answer lengths are log-normal around `median`, cut at `longest`."""

    prompts: int
    samples: int
    prompt_tokens: int
    median: int
    longest: int
    turns: int = 1
    tool_tokens: int = 0
    sampling: dict[str, Any] = field(default_factory=dict)

    def answer_length(self, rng: random.Random) -> float:
        """Draw the length of one answer."""
        return min(
            self.longest, rng.lognormvariate(math.log(self.median), 0.6) if self.median < self.longest else self.median
        )


WORKLOADS = {
    "short": Workload(256, 1, 128, 256, 256),
    "top_p": Workload(256, 1, 128, 256, 256, sampling={"top_p": 0.95}),
    "stop": Workload(256, 1, 128, 256, 256, sampling={"stop": ["</answer>"]}),
    "single": Workload(1, 1, 6000, 512, 512),
    "tail3": Workload(3, 1, 16000, 512, 512),
    "document": Workload(8, 8, 4096, 256, 256),
    "agent": Workload(8, 8, 2000, 100, 256, turns=6, tool_tokens=300),
    # These conversations reach 1.1 million tokens, which is over three times the cache of Qwen3-4B.
    "agent_overflow": Workload(8, 8, 3000, 200, 1024, turns=10, tool_tokens=1300),
    "math": Workload(4, 8, 200, 3500, 8192),
    "overflow": Workload(32, 8, 200, 2800, 4096),
    "medium": Workload(32, 8, 200, 800, 1536),
    "gsm": Workload(64, 8, 120, 260, 1024),
    "few": Workload(2, 8, 300, 1500, 3000),
    "brief": Workload(2, 8, 300, 500, 800),
    "code": Workload(12, 8, 900, 700, 1400),
    "chat": Workload(16, 8, 600, 150, 500, turns=4, tool_tokens=60),
    "swe": Workload(4, 4, 9000, 180, 600, turns=8, tool_tokens=800),
}
#: Together these reach large and small batches, full prefill steps, prefix hits and mixed steps.
WARMUPS = (Workload(32, 8, 128, 12, 48), Workload(3, 4, 4000, 8, 24, turns=3, tool_tokens=300))

#: A prompt, its answer, and the answer's logprobs.
Answer = tuple[list[int], list[int], list[float]]


def conversations(work: Workload, *, vocab: int, seed: str, scale: float) -> list[tuple[list[int], random.Random]]:
    """Return each conversation's first prompt, and the generator for everything that follows it."""
    source, length = random.Random(seed), max(1, round(work.prompt_tokens * scale))
    prompts = [source.choices(range(3, vocab), k=length) for _ in range(work.prompts)]
    return [(prompt, random.Random(source.random())) for prompt in prompts for _ in range(work.samples)]


def episodes(work: Workload, *, vocab: int, seed: str, scale: float) -> list[Episode]:
    """Return the workload with all lengths multiplied by `scale`. The answers are zeros, which the server's replace."""

    def scaled(tokens: float) -> int:
        return max(1, round(tokens * scale))

    made = []
    for prompt, rng in conversations(work, vocab=vocab, seed=seed, scale=scale):
        tokens, turns = list(prompt), []
        for _ in range(work.turns):
            wanted = scaled(work.answer_length(rng))
            turns.append(Turn(len(tokens), len(tokens) + wanted))
            tokens += [0] * wanted + rng.choices(range(3, vocab), k=scaled(work.tool_tokens))
        made.append(Episode(np.array(tokens, np.int32), turns))
    return made


async def measure(
    client: Client, work: Workload, *, vocab: int, seed: str, scale: float, limit_s: float
) -> tuple[dict[str, Any], list[Answer]]:
    """Run a workload with all lengths multiplied by `scale`. Return its figures and each conversation's last answer.

    Raises:
        RuntimeError: The server rejected a request or gave an incomplete answer.
        TimeoutError: The workload took more than `limit_s` seconds.
    """
    played = episodes(work, vocab=vocab, seed=seed, scale=scale)
    sampling = {"ignore_eos": True, "temperature": 1.0, **work.sampling}
    replay = await asyncio.wait_for(client.replay(played, sampling, keep=len(played)), limit_s)
    if replay.continuations:
        raise RuntimeError(f"{replay.continuations} answers were shorter than asked for")
    answers = []
    for _, own in sorted(replay.answered.items()):
        start, end = own.turns[-1]
        answers.append((own.tokens[:start].tolist(), own.tokens[start:end].tolist(), own.logprobs[start:end].tolist()))
    return {
        "tokens_per_s": round(replay.tokens / replay.seconds, 1),
        "seconds": round(replay.seconds, 2),
        "tokens": replay.tokens,
        "prompt_tokens": replay.prompt_tokens.total(),
        "cached_tokens": replay.cached_tokens.total(),
    }, answers
