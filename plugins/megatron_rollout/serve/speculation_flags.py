"""Translates SGLang's `--speculative-*` flags. What has no counterpart gets a warning, since it cannot change a sample."""

from __future__ import annotations

import argparse
import logging
from pathlib import Path
from typing import Any

from megatron_rollout.config import MAX_DRAFT_TOKENS

logger = logging.getLogger(__name__)

_ALGORITHMS = {"EAGLE": "mtp", "NEXTN": "mtp", "MTP": "mtp", "NGRAM": "ngram"}
_NO_EFFECT = "speculative-%s %s has no effect on Megatron rollout cells: %s"


def add_speculation_flags(parser: argparse.ArgumentParser) -> None:
    """Add the flags that `speculation_settings` reads."""
    add = parser.add_argument
    add(
        "--rollout-drafts",
        action="store_true",
        help="speculative decoding that needs no draft model: make NGRAM and gumbel the defaults of the options below",
    )
    add(
        "--speculative-algorithm",
        help="EAGLE or NEXTN drafts with the checkpoint's MTP head, NGRAM with suffix matches",
    )
    add(
        "--speculative-num-steps",
        type=int,
        help=f"maximum draft tokens per step, up to {MAX_DRAFT_TOKENS} (default: 3)",
    )
    add(
        "--speculative-num-draft-tokens",
        type=int,
        help="maximum verified tokens per step, which is one more than the drafts",
    )
    add("--speculative-eagle-topk", type=int, default=1, help="ignored; drafts form one chain instead of a tree")
    add(
        "--speculative-draft-model-path",
        "--speculative-draft-model",
        help="ignored; only the served checkpoint's own MTP head is used",
    )
    add(
        "--rollout-sampling-noise",
        choices=("uniform", "gumbel"),
        help="with gumbel, more drafts are accepted, but a seed gives other tokens (default: uniform)",
    )


def speculation_settings(args: argparse.Namespace) -> dict[str, Any]:
    """Return the fields of `EngineConfig` that the flags set."""
    settings = {"sampling_noise": args.rollout_sampling_noise}
    name = args.speculative_algorithm
    if getattr(args, "rollout_drafts", False):
        settings["sampling_noise"] = args.rollout_sampling_noise or "gumbel"
        name = name or "NGRAM"
    if not name:
        return settings
    if name.upper() not in _ALGORITHMS:
        logger.warning(_NO_EFFECT, "algorithm", name, f"they have {', '.join(_ALGORITHMS)}")
        return settings
    if (path := args.speculative_draft_model_path) and Path(path).resolve() != Path(args.model_path).resolve():
        logger.warning(_NO_EFFECT, "draft-model-path", path, "only the checkpoint's own MTP head can draft")
    if args.speculative_eagle_topk > 1:
        logger.warning(_NO_EFFECT, "eagle-topk", args.speculative_eagle_topk, "drafts form one chain")
    steps, verified = args.speculative_num_steps, args.speculative_num_draft_tokens
    limits = [limit for limit in (steps, verified and verified - 1) if limit is not None]
    if (drafts := min(*limits, MAX_DRAFT_TOKENS) if limits else None) == 0:
        return settings
    return settings | {"speculative_algorithm": _ALGORITHMS[name.upper()], "speculative_num_steps": drafts}
