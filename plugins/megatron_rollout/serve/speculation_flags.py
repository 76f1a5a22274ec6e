"""Translate SGLang's `--speculative-*` flags, and apply the frameworks' default for speculative decoding.

An unsupported setting only gets a warning, since speculative decoding cannot change the distribution of samples. Block
drafters are refused, because a run that has one is probably faster with SGLang.
"""

from __future__ import annotations

import argparse
import logging
from dataclasses import replace
from pathlib import Path
from typing import Any

from megatron_rollout.config.engine import ENGINE_FLAGS, MAX_DRAFT_TOKENS, EngineConfig
from megatron_rollout.config.flags import field_values, option_group

logger = logging.getLogger(__name__)

#: The launchers and the SGLang plugin give this flag to every server.
BY_DEFAULT = "--speculative-by-default"

_ALGORITHMS = {"EAGLE": "mtp", "NEXTN": "mtp", "MTP": "mtp", "NGRAM": "ngram"}
BLOCK_DRAFTERS = ("DFLASH", "DSPARK")
NO_BLOCK_DRAFTERS = (
    "the Megatron engine loads no block drafter; either generate with SGLang (in slime or Miles, --rollout-backend sglang), "
    "or leave out the speculative flags and use the engine's own n-gram drafts (--rollout-drafts)"
)
_NO_EFFECT = "speculative-%s %s has no effect on Megatron rollouts: %s"
_FIELDS = {"speculative_algorithm", "speculative_num_steps", "sampling_noise"}
_FLAGS = [flag for flag in ENGINE_FLAGS if _FIELDS & {flag.sets, *flag.implies}]


def add_speculation_flags(parser: argparse.ArgumentParser) -> None:
    """Add the flags that `speculation_settings` reads."""
    for flag in _FLAGS:
        flag.add_to(parser, "Speculative decoding", "server")
    add = option_group(parser, "Speculative decoding")
    add("--speculative-num-draft-tokens", int, "Maximum verified tokens per step: the draft tokens plus one.")
    add("--speculative-eagle-topk", int, "Ignored. Draft tokens form one chain instead of a tree.", 1)
    add("--speculative-draft-model-path --speculative-draft-model", str, "Ignored. Only the model's MTP head drafts.")
    add(BY_DEFAULT, None, "Default to n-gram speculative decoding with Gumbel noise, as in slime and Miles.")


def speculation_settings(args: argparse.Namespace) -> dict[str, Any]:
    """Return the `EngineConfig` fields for speculative decoding that the server's flags set explicitly."""
    asked = field_values(_FLAGS, args, "server")
    settings = {"sampling_noise": asked.get("sampling_noise")}
    name = asked.get("speculative_algorithm")
    if not name:
        return settings
    if name.upper() not in _ALGORITHMS:
        logger.warning(_NO_EFFECT, "algorithm", name, f"the supported values are {', '.join(_ALGORITHMS)}")
        return settings
    if (path := args.speculative_draft_model_path) and Path(path).resolve() != Path(args.model_path).resolve():
        logger.warning(_NO_EFFECT, "draft-model-path", path, "only the checkpoint's own MTP head can draft")
    if args.speculative_eagle_topk > 1:
        logger.warning(_NO_EFFECT, "eagle-topk", args.speculative_eagle_topk, "draft tokens form one chain")
    if (drafts := _most_drafts(args)) == 0:
        return settings
    return settings | {"speculative_algorithm": _ALGORITHMS[name.upper()], "speculative_num_steps": drafts}


def _most_drafts(args: argparse.Namespace) -> int | None:
    """Return the maximum number of draft tokens per step that the flags allow, or None if they set no limit."""
    steps, verified = args.speculative_num_steps, args.speculative_num_draft_tokens
    limits = [limit for limit in (steps, verified and verified - 1) if limit is not None]
    return min(*limits, MAX_DRAFT_TOKENS) if limits else None


def with_draft_defaults(engine: EngineConfig, args: argparse.Namespace) -> EngineConfig:
    """Apply --speculative-by-default: turn on n-gram speculative decoding and Gumbel noise, unless flags say otherwise."""
    if not args.speculative_by_default or args.no_rollout_drafts or engine.deterministic:
        return engine
    defaults: dict[str, Any] = {}
    if not engine.speculative_algorithm:
        max_drafts = _most_drafts(args)
        if max_drafts is not None and max_drafts < 1:
            return engine
        defaults = {
            "speculative_algorithm": "ngram",
            "speculative_num_steps": max_drafts or engine.speculative_num_steps,
        }
    if "sampling_noise" not in field_values(_FLAGS, args, "server"):
        defaults["sampling_noise"] = "gumbel"
    return replace(engine, draft_defaults=tuple(defaults), **defaults)
