"""Migrations for the open samples that 5eb94af stored without a digest. They infer what the samples themselves show."""

from __future__ import annotations

import json
import pickle
from argparse import Namespace
from collections.abc import Iterable, Mapping
from itertools import chain
from typing import Any

#: The entry of a digest that equals no option's.
_OTHER = "other"


def migrate_open_rollouts(saved: Mapping[str, Any]) -> Mapping[str, Any]:
    """Convert the saved `vars` of `OpenRollouts`."""
    if not saved or "lengths" not in saved:
        return saved
    history = {}
    for groups, steps in zip(saved["groups"], saved["lengths"], strict=True):
        for sample, lengths in zip(chain(*groups), zip(*steps, strict=True), strict=True):
            history[str(sample.index)] = list(lengths)
    group_size, batch_size, _ = saved["sizes"]
    known = dict(
        n_samples_per_prompt=group_size, rollout_batch_size=batch_size, rollout_max_response_len=saved["limit"]
    )
    digest = {name: json.dumps(value) for name, value in known.items()}
    return {name: own for name, own in saved.items() if name != "lengths"} | {"digest": digest, "history": history}


def migrate_open_samples(state: dict[str, Any], args: Namespace, prompts: Iterable[Any] | None) -> dict[str, Any]:
    """Convert a file of format 1 for a run of slime or Miles with `args` and the dataset `prompts`."""
    rollouts = migrate_open_rollouts(state["rollouts"])
    digest = rollouts["digest"]
    _, batch_size, groups_per_draw = rollouts["sizes"]
    if rollouts["ahead"] and groups_per_draw != batch_size and not args.dynamic_sampling_filter_path:
        digest["dynamic_sampling_filter_path"] = _OTHER
    samples = [*chain(*state["groups"].values()), *chain(*chain(*rollouts["groups"]))]
    if prompts is not None and {_record(one) for one in samples} - {_record(one) for one in prompts}:
        digest["prompt_data"] = _OTHER
    for sample in (one for one in samples if one.response_length):
        records_top_p = hasattr(sample, "rollout_top_p_token_ids")  # Miles does not.
        if records_top_p and (sample.rollout_top_p_token_ids is None) != (args.rollout_top_p == 1):
            digest["rollout_top_p"] = _OTHER
        if (sample.rollout_routed_experts is None) == bool(args.use_rollout_routing_replay):
            digest["use_rollout_routing_replay"] = _OTHER
    places = {group[0].group_index: (group[0].index, len(group)) for group in state["groups"].values()}
    return {"places": places, "epoch_size": None, "samples": (pickle.dumps((state["groups"], rollouts, {})), [])}


def _record(sample: Any) -> str:
    return repr((sample.prompt, sample.label))
