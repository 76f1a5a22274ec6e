"""Tell the user, and the metrics of slime and Miles, about speculative decoding that the script has not asked for."""

from __future__ import annotations

import sys
from argparse import Namespace

from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.serve.speculation_flags import drafts_by_default
from trainer_hooks.frameworks.settings import option

#: The frameworks record and log acceptance if they have any algorithm. This one is not passed on to the servers.
OUR_DRAFTS = "MEGATRON_NGRAM"


def makes_ngram_drafts(args: Namespace) -> bool:
    """Return whether our servers draft for --hf-checkpoint without an option of SGLang. False if it cannot be read."""
    given = vars(args).get  # A program may have built `args` itself, without the newer options.
    if given("no_rollout_drafts") or given("deterministic") or option(args, "sglang_enable_deterministic_inference"):
        return False
    try:
        return given("rollout_drafts") or drafts_by_default(read_architecture(given("hf_checkpoint") or ""))
    except (ValueError, OSError):
        return False


def announce_speculation(args: Namespace) -> None:
    """Say that our servers use speculative decoding, if they do although no option of SGLang has asked for it."""
    if _has_only_our_drafts(args):
        print("Speculative decoding with n-gram drafts is on. --no-rollout-drafts turns it off.", file=sys.stderr)


def log_acceptance(args: Namespace) -> None:
    """Turn on the framework's own `spec_accept_length` and `spec_accept_rate` if the servers draft."""
    if _has_only_our_drafts(args):
        args.sglang_speculative_algorithm = OUR_DRAFTS


def _has_only_our_drafts(args: Namespace) -> bool:
    is_untouched = not (option(args, "sglang_speculative_algorithm") or option(args, "rollout_external"))
    return is_untouched and makes_ngram_drafts(args)
