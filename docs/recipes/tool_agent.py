"""An agent for slime: the model answers, a tool grades the answer, and the model tries again.

    --custom-generate-function-path tool_agent.generate --custom-rm-path tool_agent.reward

Put this directory on PYTHONPATH. Each prompt needs a label. Replace `call_tool` and `reward` with your own.
"""

from __future__ import annotations

import difflib
from argparse import Namespace
from typing import Any

from slime.rollout import sglang_rollout
from slime.utils.types import Sample

TURNS = 3
TOOL_START, TOOL_END = "\n<tool>", "</tool>\n"


async def call_tool(answer: str, label: str) -> str | None:
    """Return what the tool tells the model, or None if the episode is over. It must not block the event loop."""
    return None if answer.strip() == label else f"{_similarity(answer, label):.0%} right"


async def reward(args: Namespace, sample: Sample) -> float:
    """Grade the last answer."""
    return _similarity(_last_answer(sample), sample.label)


async def generate(args: Namespace, sample: Sample, sampling_params: dict[str, Any]) -> Sample:
    """Run one episode. Its tokens are never tokenized again, so each turn finds the earlier ones in the prefix cache."""
    tokenizer = sglang_rollout.GenerateState(args).tokenizer
    budget = sampling_params["max_new_tokens"]
    # By default, slime keeps the end token in the text, where it would be graded as a part of the answer.
    sampling_params = sampling_params | {"skip_special_tokens": True}
    while True:
        # slime's own function continues the sample, also on another server if its server dies.
        sample.status = Sample.Status.PENDING
        limit = min(budget, sample.response_length + max(1, budget // (2 * TURNS)))
        sample = await sglang_rollout.generate(args, sample, sampling_params | {"max_new_tokens": limit})
        calls = sample.metadata.get("tool_calls", 0)  # A partial rollout may bring the sample back later.
        if sample.status == Sample.Status.ABORTED or calls == TURNS - 1:
            return sample
        if (result := await call_tool(_last_answer(sample), sample.label)) is None:
            return sample
        text = f"{TOOL_START}{result}{TOOL_END}"
        tokens = tokenizer.encode(text, add_special_tokens=False)
        if sample.response_length + len(tokens) >= budget:
            sample.status = Sample.Status.TRUNCATED
            return sample
        sample.append_response_tokens(args, tokens=tokens, text=text, trainable=False)
        sample.metadata["tool_calls"] = calls + 1


def _last_answer(sample: Sample) -> str:
    return sample.response.rpartition(TOOL_END)[2]


def _similarity(answer: str, label: str) -> float:
    return difflib.SequenceMatcher(None, answer.strip(), label).ratio()
