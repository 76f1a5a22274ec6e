"""Measure what a grammar's masks for draft tokens cost the host, with a copy of each matcher and with a rollback.

    python -m benchmarks.server.bench_grammar_drafts

Each of 256 responses has three draft tokens that its grammar allows, which is the most expensive case. A figure is the CPU
time of a step's masks, over that of the same step without draft tokens. `chosen` is the engine's own choice.
"""

from __future__ import annotations

import json
import math
import time
from statistics import median
from unittest import mock

import numpy as np
from transformers import AutoTokenizer

from benchmarks import RESULTS
from benchmarks.result_file import Results
from benchmarks.server.option_cases import SCHEMA
from megatron_rollout.engine.grammar import constraints, response
from megatron_rollout.engine.grammar.compiler import Grammars
from megatron_rollout.types import SamplingParams

REQUESTS, DRAFTS, ROUNDS = 256, 3, 7
LENGTHS = 100, 900, 2_000, 32_000
#: Each grammar, and the text after which it allows words.
GRAMMARS = {
    "json_schema": (SamplingParams(json_schema=json.dumps(SCHEMA)), '{"a":"'),
    "regex": (SamplingParams(regex=r"[\s\S]*\\boxed\{\d+\}"), ""),
}
_MAX_COPIED_TOKENS = {"chosen": response._MAX_COPIED_TOKENS, "copy": math.inf, "rollback": -1}


def step_s(responses: list[response.ConstrainedResponse], masks: np.ndarray, drafts: np.ndarray) -> float:
    """Return the CPU time of a step's masks. An untimed step before it leaves the matchers as every step finds them."""
    width, threads = drafts.shape[1] + 1, constraints._threads_for(responses)
    for _ in range(2):
        began = time.process_time()
        constraints._fill(masks, responses, list(range(0, REQUESTS * width, width)), threads)
        constraints._fill_after_drafts(masks, responses, drafts, threads)
    return time.process_time() - began


def measure(grammars: Grammars, params: SamplingParams, answer: list[int]) -> dict[str, float]:
    responses = [response.ConstrainedResponse(params, grammars.eos_token_ids, grammars) for _ in range(REQUESTS)]
    for one in responses:
        for token in answer:
            one.advance(token)
    masks = np.zeros((REQUESTS * (DRAFTS + 1), grammars.mask_bytes), np.uint8)
    drafts = np.full((REQUESTS, DRAFTS), answer[-1])
    ratios: dict[str, list[float]] = {name: [] for name in _MAX_COPIED_TOKENS}
    for _ in range(ROUNDS):
        plain_s = step_s(responses, masks, drafts[:, :0])
        for name, limit in _MAX_COPIED_TOKENS.items():
            with mock.patch.object(response, "_MAX_COPIED_TOKENS", limit):
                ratios[name].append(step_s(responses, masks, drafts) / plain_s)
    if errors := {one.error for one in responses} - {""}:
        raise RuntimeError(f"a grammar has failed: {errors}")
    return {"without_drafts_ms": round(plain_s * 1e3, 2)} | {name: round(median(r), 1) for name, r in ratios.items()}


def main() -> None:
    tokenizer = AutoTokenizer.from_pretrained("HuggingFaceTB/SmolLM3-3B")
    grammars = Grammars(tokenizer, len(tokenizer), [tokenizer.eos_token_id])
    results = Results(RESULTS / "host-grammar-drafts-cpu.json")
    for name, (params, start) in GRAMMARS.items():
        figures = {n: measure(grammars, params, tokenizer.encode(start + " word" * n)) for n in LENGTHS}
        print(name, figures, flush=True)
        results.add(name, figures)


if __name__ == "__main__":
    main()
