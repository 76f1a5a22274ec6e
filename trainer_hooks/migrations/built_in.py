"""Migrations for runs that earlier releases stored. They convert data as it is read and never rewrite a file.

Commits b584427 and e1b3eb7 both wrote files without a format version, so the migrations tell them apart by their fields.
"""

from __future__ import annotations

import ast
import hashlib
import json
import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any

_TASK_FILES = {"prompt_data": "train.jsonl", "warmup_data": "warmup.jsonl", "eval_prompt_data": "evaluation.jsonl"}
#: The defaults of the built-in task up to 5eb94af, whose checkpoints do not record them.
_RECIPE: dict[str, Any] = dict(
    num_rollout=70, rollout_batch_size=32, n_samples_per_prompt=8, num_steps_per_rollout=2, rollout_max_response_len=6,
    micro_batch_size=64, lr=1e-3, warmup_steps=80, warmup_batch_size=64, warmup_lr=3e-3, lr_warmup_iters=5,
    eps_clip_high=0.28, num_trainer_cells=2, rollout_max_requests=128,
)  # fmt: skip
_PPO_CHANGES = dict(
    rollout_batch_size=256, n_samples_per_prompt=1, num_rollout=80, rollout_temperature=0.5, num_steps_per_rollout=8,
    lr=8e-5, lr_decay_style="linear", critic_lr=1e-3,
)  # fmt: skip


def migrate_event(kind: str, fields: dict[str, Any]) -> dict[str, Any]:
    """Convert an event of format 1. b584427 logged votes as "commit" or "discard", with one cause per decision."""
    if kind != "decision" or "cause" not in fields:
        return fields
    cause = fields["cause"] or "discard"
    votes = [[cell, "" if vote == "commit" else cause.removeprefix(f"cell {cell}: ")] for cell, vote in fields["votes"]]
    return {**fields, "votes": votes}


def migrate_run_state(state: dict[str, Any], path: Path) -> None:
    """Add what earlier releases did not store to the contents of the `run.json` at `path`."""
    state["data"].setdefault("legacy_reading", True)  # Up to 31bfec3. The prompts of a run must not change.
    if isinstance(count := state["data"].get("prompts"), str):  # Up to 0.8.0.
        state["data"]["prompts"] = int(count.removesuffix(" prompts"))
    state.setdefault("kl_loss_type", "k1")  # The default up to 5eb94af.
    state.setdefault("task_defaults", {"grpo": _RECIPE, "ppo": _RECIPE | _PPO_CHANGES})
    # 0.7.0 recorded only the optimizer's options, and earlier releases none.
    state.setdefault("options", state.get("optimizer", {}))
    if "day" in state["data"]:
        return
    state["tool_key"] = ""  # That release ignored the tools column, and the prompts must not change.
    started = path.stat().st_mtime
    with suppress(OSError, ValueError, LookupError), open(path.parents[2] / "events.jsonl") as log:
        if (first := json.loads(log.readline()))["run"] == state["run"]:
            started = first["time"]  # Unlike the modification time, this survives copying.
    state["data"]["day"] = datetime.fromtimestamp(started).isoformat()


def migrate_data_position(position: dict[str, Any], prompts: Any) -> dict[str, Any]:
    """Convert a saved position in `prompts`. b584427 hashed the prompts after the chat template, not before it."""
    if "epoch" not in position:
        return position
    digest = hashlib.sha256()
    for prompt in prompts.prompts:
        record = {"prompt": prompt.prompt, "label": prompt.label, "metadata": prompt.metadata}
        digest.update(json.dumps(record, sort_keys=True).encode())
    if position["content"] != digest.hexdigest()[:16]:
        return position
    return {**position, "content": prompts.state_dict()["content"]}


def legacy_conversation(cell: str) -> object:
    """Return the prompt that 31bfec3 read from a cell of a table. Messages as NumPy prints them remained text."""
    if re.match(r"\s*\[\s*\{", cell):
        for parse in (json.loads, ast.literal_eval):
            with suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
                messages = json.loads(json.dumps(parse(cell.strip())))
                if all(isinstance(message, dict) and "role" in message for message in messages):
                    return messages
    return cell


def migrate_task_files(directory: Path) -> dict[str, str]:
    """Return the data options for a built-in task that b584427 wrote, which used other file names."""
    return {option: str(directory / name) for option, name in _TASK_FILES.items() if (directory / name).exists()}


def migrate_rank_state(saved: Any) -> Any:
    """Convert the contents of a rank file. b584427 stored a JSON tree whose tensors are views of raw storages."""
    if not isinstance(saved, dict) or saved.keys() != {"header", "storages"}:
        return saved
    state = _decode(json.loads(saved["header"])["tree"], saved["storages"])
    applied = state["guard"]["applied"]
    return None if applied is None else tuple(applied), state["trainer"]


def _decode(node: Any, storages: Sequence[Any]) -> Any:
    import torch

    if not isinstance(node, dict):
        return node
    match node["t"]:
        case "dict":
            return {key: _decode(value, storages) for key, value in node["v"]}
        case "list":
            return [_decode(value, storages) for value in node["v"]]
        case "tuple" | "size":
            return tuple(_decode(value, storages) for value in node["v"])
        case "dtype":
            return getattr(torch, node["v"])
        case "tensor":
            dtype = getattr(torch, node["d"])
            if node["s"] is None:
                return torch.empty(node["shape"], dtype=dtype)
            storage, offset = storages[node["s"]].untyped_storage(), node["o"] // dtype.itemsize
            return torch.empty(0, dtype=dtype).set_(storage, offset, node["shape"], node["stride"])
    raise ValueError(f"the rank file contains a value of the unknown type {node['t']!r}")
