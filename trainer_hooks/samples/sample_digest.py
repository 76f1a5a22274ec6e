"""Fingerprint the options and prompts that determine how samples are generated.

A resumed run continues saved samples only if its fingerprint is the same.
"""

from __future__ import annotations

import hashlib
import json
from argparse import Namespace
from collections.abc import Iterable, Mapping
from typing import Any

#: The options of all trainers that decide which samples are drawn and what is recorded for their tokens.
_GENERATION = (
    "n_samples_per_prompt", "rollout_seed", "rollout_shuffle", "apply_chat_template", "apply_chat_template_kwargs",
    "chat_template_path", "rollout_temperature", "rollout_top_p", "rollout_top_k", "rollout_stop",
    "rollout_stop_token_ids", "rollout_skip_special_tokens", "rollout_max_response_len", "rollout_max_context_len",
    "sglang_context_length", "use_rollout_routing_replay", "use_rollout_indexer_replay", "use_opd",
    "opd_log_prob_top_k", "opd_top_k_strategy", "custom_generate_function_path", "partial_rollout",
    "mask_offpolicy_in_partial_rollout", "fully_async", "rollout_ignore_eos", "use_score_centering",
    "score_centering_top_k", "use_sampling_support_replay", "rollout_top_logprobs_num",
)  # fmt: skip
_REWARDS = ("rm_type", "custom_rm_path", "group_rm", "reward_key", "rollout_sample_hook_path")
#: The options that no sample can have had whose digest lacks them.
_ADDED_OFF = ("rollout_ignore_eos", "use_score_centering", "use_sampling_support_replay", "rollout_top_logprobs_num")
#: The values of an option that is off, as JSON text.
_OFF = ("false", "0", "[]")


def sample_digest(args: Namespace, prompts: Iterable[Any] | None = None) -> dict[str, str]:
    """Return the value of each option that affects samples, as JSON text. `prompt_data` gets a hash of `prompts`."""
    option = vars(args).get
    names: tuple[str, ...]
    if not option("max_rollouts_ahead"):
        names = (*_GENERATION, *_REWARDS, "rollout_function_path")
    else:  # Rewards are computed before a rollout is due only if a dynamic sampling filter needs them.
        rewards = _REWARDS if option("dynamic_sampling_filter_path") else ()
        names = (*_GENERATION, *rewards, "rollout_batch_size", "dynamic_sampling_filter_path")
    digest = {name: _text(option(name)) for name in names}
    if not option("opd_log_prob_top_k"):  # The strategy then has a default, but no effect.
        del digest["opd_top_k_strategy"]
    if not option("use_score_centering"):
        del digest["score_centering_top_k"]
    if prompts is not None:
        content = hashlib.sha256()
        for record in prompts:
            content.update(_text([record.prompt, record.label, record.metadata]).encode())
        digest["prompt_data"] = content.hexdigest()[:16]
    return digest


def changed_options(saved: Mapping[str, str], own: Mapping[str, str]) -> list[str]:
    """Return the flags whose values differ between two results of `sample_digest`.

    An option that `saved` lacks, because an earlier release did not record it, counts as unchanged. So does one that
    is off now and was None then, because the framework has gained it in an upgrade.
    """
    saved = dict.fromkeys(_ADDED_OFF, "null") | dict(saved)
    changed = [name for name, text in own.items() if saved.get(name, text) != text]
    return [f"--{name.replace('_', '-')}" for name in changed if not (saved[name] == "null" and own[name] in _OFF)]


def _text(value: object) -> str:
    """Serialize a value to text that is the same in every process. It avoids `repr`, which may contain an address."""
    return json.dumps(value, skipkeys=True, default=lambda item: getattr(item, "tolist", lambda: type(item).__name__)())
