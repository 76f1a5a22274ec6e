"""RL-shaped workloads, sent to any server with SGLang's /generate API as slime sends them.

Each sample is one request with logprobs, and all samples are sent at once. Prompts are random tokens.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

import aiohttp
import orjson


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


async def measure(
    http: aiohttp.ClientSession, work: Workload, *, vocab: int, seed: str, scale: float, routing: bool, limit_s: float
) -> tuple[dict[str, Any], list[Answer]]:
    """Run a workload with all lengths multiplied by `scale`. Return its figures and each conversation's last answer.

    Raises:
        RuntimeError: The server rejected a request or gave an incomplete answer.
        TimeoutError: The workload took more than `limit_s` seconds.
    """
    totals: Counter[str] = Counter()

    def scaled(tokens: float) -> int:
        return max(1, round(tokens * scale))

    async def conversation(history: list[int], rng: random.Random) -> Answer:
        for _ in range(work.turns):
            prompt, wanted = history, scaled(work.answer_length(rng))
            sampling = {"max_new_tokens": wanted, "ignore_eos": True, "temperature": 1.0, **work.sampling}
            body = dict(input_ids=prompt, sampling_params=sampling, return_logprob=True, return_routed_experts=routing)
            async with http.post("/generate", json=body) as response:
                if response.status != 200:
                    raise RuntimeError(f"HTTP {response.status}: {(await response.text())[:300]}")
                meta = orjson.loads(await response.read())["meta_info"]
            logprobs, answer = ([entry[i] for entry in meta["output_token_logprobs"]] for i in (0, 1))
            if len(answer) != wanted:
                raise RuntimeError(f"{len(answer)} tokens instead of {wanted}: {meta['finish_reason']}")
            if routing and not meta.get("routed_experts"):
                raise RuntimeError("the answer has no routed experts")
            totals.update(tokens=wanted, prompt_tokens=len(prompt), cached_tokens=meta.get("cached_tokens", 0))
            history = prompt + answer + rng.choices(range(3, vocab), k=scaled(work.tool_tokens))
        return prompt, answer, logprobs

    calls = [conversation(*start) for start in conversations(work, vocab=vocab, seed=seed, scale=scale)]
    start = time.perf_counter()
    answers = await asyncio.wait_for(asyncio.gather(*calls), limit_s)
    seconds = time.perf_counter() - start
    return {"tokens_per_s": round(totals["tokens"] / seconds, 1), "seconds": round(seconds, 2), **totals}, answers
