"""Replay published responses of nine models through the engine's table of suffixes, and count the accepted drafts.

The data folder must hold these files, whose makers deserve the credit:

- `output_queries_{r17b,aime2023,minimax,qwennew,glm45,gptoss}.json` from `data/` of cpldcpu/LRMTokenEconomy (cpldcpu)
- `algorithmic_qwen_3b_500_to_algebra.json` from open-thought/reasoning-gym-eval (Stojanovski et al.)
- `gpt-4o-airline.json` from `historical_trajectories/` of sierra-research/tau-bench (Sierra)
- `qwen.tiktoken` from QwenLM/Qwen-Agent (the Qwen team), with which all texts are tokenized

The samples of a rollout advance side by side, the table starts empty, and no prompt recurs in a later rollout. Only the
texts are known, so the drafts cannot foresee the sampler's Gumbel noise, which would let more of them pass.

`group_splitting` replays the same samples on several servers, once with each group on one server and once with every sample
of a group on another. Each server has equally many samples in both cases.
"""

from __future__ import annotations

import base64
import difflib
import itertools
import json
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import tiktoken
import torch

from megatron_rollout.engine.speculation.ngram import _PROMPT, Groups
from megatron_rollout.engine.speculation.suffix_table import SUFFIX, SuffixTable

#: A conversation has (role, text) for each message, and a rollout has conversations.
type Conversation = list[tuple[str, str]]
DRAFTS = 3
_QWEN = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)
_BLOCK, _START, _END = 64, 200001, 200002
_THINKING = {
    "deepseek-r1-distill-qwen-7b": "r17b",
    "deepseek-r1-0528": "aime2023",
    "minimax-m1": "minimax",
    "qwen3-235b-a22b-thinking-2507": "qwennew",
    "qwen3-30b-a3b-think": "aime2023",
    "glm-4.5": "glm45",
    "gpt-oss-20b": "gptoss",
}
_MATH = "AIME", "Ice cream", "Integer pairs"
#: A thinking model has answered at most six questions five times.
_FEW = 30
#: The sets of `group_splitting`: the three smallest models.
_SPLIT = "deepseek-r1-distill-qwen-7b/math", "gpt-oss-20b/math", "qwen2.5-3b-rl/algebra"


def data_sets(data: Path) -> Iterator[tuple[str, str, list[list[Conversation]]]]:
    """Yield each set's name, its source and its rollouts."""
    for model, file in _THINKING.items():
        rows = json.loads((data / f"output_queries_{file}.json").read_text())["results"]
        answers = [
            [("user", row["prompt"]), ("assistant", f"{thinking}\n\n{output or ''}")]
            for row in rows
            if row["llm"] == model and (file == "aime2023" or row["prompt_id"].startswith(_MATH))
            for thinking, output in zip(row["thinking"], row["output"], strict=False)
            if thinking
        ]
        yield f"{model}/math", "cpldcpu/LRMTokenEconomy, by cpldcpu", [answers]

    sets = json.loads((data / "algorithmic_qwen_3b_500_to_algebra.json").read_text())["categories"][0]["datasets"]
    rows = random.Random(0).sample([row for one in sets for row in one["results"]], 128)
    rollouts = [
        [
            [("user", row["question"]), ("assistant", answer["full_model_response"])]
            for row in rows[first : first + 32]
            for answer in row["completions"]
        ]
        for first in range(0, len(rows), 32)
    ]
    yield "qwen2.5-3b-rl/algebra", "open-thought/reasoning-gym-eval, by Stojanovski et al.", rollouts

    rows = json.loads((data / "gpt-4o-airline.json").read_text())
    rollouts = [[list(map(_said, row["traj"])) for row in rows if row["task_id"] // 10 == tens] for tens in range(5)]
    yield "gpt-4o/agent", "sierra-research/tau-bench, by Sierra", rollouts


def _said(message: dict[str, Any]) -> tuple[str, str]:
    calls = [call["function"] for call in message.get("tool_calls") or ()]
    lines = [json.dumps({"name": call["name"], "arguments": json.loads(call["arguments"])}) for call in calls]
    return message["role"], (message["content"] or "") + "\n".join(lines)


@dataclass
class _Sample:
    """A conversation's tokens, the (start, end) of its answers that are left, and how far it has come."""

    tokens: list[int]
    turns: list[tuple[int, int]]
    done: int = 0

    @classmethod
    def of(cls, conversation: Conversation, encode: Callable[[str], list[int]]) -> _Sample:
        sample = cls([], [])
        for role, text in conversation:
            sample.tokens += [_START, *encode(role + "\n")]
            start = len(sample.tokens)
            sample.tokens += [*encode(text), _END]
            if role == "assistant":
                sample.turns.append((start, len(sample.tokens)))
            sample.tokens += encode("\n")
        return sample

    def begin_turn(self, slot: int, table: SuffixTable, groups: Groups) -> None:
        """Index the prompt as `NgramDrafter` does if all that came before is in the prefix cache."""
        start = self.turns[0][0]
        group, known = groups.find(self.tokens[:start])
        cached = ((self.done or start) - 1) // _BLOCK * _BLOCK
        text = ([0] * SUFFIX + self.tokens)[max(cached * known, start - _PROMPT) : SUFFIX + start]
        table.index([(group, text)])
        table.start(torch.tensor([slot]), [(group, *text[-SUFFIX:])])
        self.done = start


@torch.inference_mode()
def replay(rollouts: list[list[_Sample]]) -> np.ndarray:
    """Return how many steps of single requests gave 1, 2, ... tokens."""
    table, groups, steps = SuffixTable(max(map(len, rollouts)), 1), Groups(), np.zeros(DRAFTS + 2, int)
    for rollout in rollouts:
        while running := {slot: sample for slot, sample in enumerate(rollout) if sample.turns}:
            for slot, sample in running.items():
                if sample.done < sample.turns[0][0]:
                    sample.begin_turn(slot, table, groups)
            slots = torch.tensor(list(running))
            coming = [sample.tokens[sample.done : sample.done + DRAFTS + 1] for sample in running.values()]
            true = torch.tensor([tokens + [0] * (DRAFTS + 1 - len(tokens)) for tokens in coming])
            left = torch.tensor([sample.turns[0][1] - sample.done for sample in running.values()])
            counts = ((table.draft(slots, DRAFTS, None) == true[:, :-1]).cumprod(1).sum(1) + 1).minimum(left)
            table.learn(slots, counts, true[..., None], torch.zeros_like(true[..., None]))
            steps += np.bincount(counts.numpy(), minlength=len(steps))
            for sample, count in zip(running.values(), counts.tolist(), strict=True):
                sample.done += count
                if sample.done == sample.turns[0][1]:
                    del sample.turns[0]
    return steps[1:]


def _tokenizer(data: Path) -> Callable[[str], list[int]]:
    lines = map(str.split, (data / "qwen.tiktoken").read_text().splitlines())
    ranks = {base64.b64decode(token): int(rank) for token, rank in lines}
    return tiktoken.Encoding("qwen", pat_str=_QWEN, mergeable_ranks=ranks, special_tokens={}).encode_ordinary


def _groups(rollout: list[Conversation]) -> list[list[Conversation]]:
    """Return a rollout's groups. The thinking models' few questions include near copies, of which this keeps one."""
    groups: dict[str, list[Conversation]] = {}
    for question, group in itertools.groupby(rollout, lambda conversation: conversation[0][1]):
        if len(rollout) > _FEW or not difflib.get_close_matches(question, groups, cutoff=0.9):
            groups[question] = list(group)
    return list(groups.values())


def group_splitting(data: Path) -> dict[str, dict[str, Any]]:
    """Return the tokens per step of some sets, with whole groups and with groups that are split over the servers."""
    encode, figures = _tokenizer(data), {}
    for name, source, rollouts in itertools.islice(
        (part for part in data_sets(data) if part[0] in _SPLIT), len(_SPLIT)
    ):
        grouped = [_groups(rollout) for rollout in rollouts]
        servers = min(min(len(groups), *map(len, groups)) for groups in grouped)
        figures[name] = {"source": source, "servers": servers}
        for routing, stride in (("whole", 0), ("split", 1)):
            routed: list[list[_Sample]] = []
            for groups in grouped:
                routed.append([])
                for number, group in enumerate(groups[: len(groups) // servers * servers]):
                    for index, conversation in enumerate(group[:servers]):
                        # With disjoint token ids, the servers can share a table and still learn nothing from each other.
                        sample, server = _Sample.of(conversation, encode), (number + stride * index) % servers
                        sample.tokens = [token + (server << 18) for token in sample.tokens]
                        routed[-1].append(sample)
            reached = replay(routed)[::-1].cumsum()[::-1]
            figures[name] |= {"tokens": int(reached.sum()), routing: round(float(reached.sum() / reached[0]), 3)}
        print(name, figures[name], flush=True)
    return figures


def acceptance(data: Path) -> dict[str, dict[str, Any]]:
    """Return the figures of each set. `acceptance` has each draft's chance, given that all before it were accepted."""
    encode, found = _tokenizer(data), {}
    for name, source, rollouts in data_sets(data):
        steps = replay([[_Sample.of(conversation, encode) for conversation in rollout] for rollout in rollouts])
        reached = steps[::-1].cumsum()[::-1]
        found[name] = {
            "source": source,
            "tokens": int(reached.sum()),
            "tokens_per_step": round(float(reached.sum() / reached[0]), 3),
            "acceptance": (reached[1:] / reached[:-1]).round(3).tolist(),
        }
        print(name, found[name], flush=True)
    return found
