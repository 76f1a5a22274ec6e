"""Announce the n-gram speculative decoding that our servers use by default, and enable the frameworks' metrics for it."""

from __future__ import annotations

import sys
from argparse import Namespace

from trainer_hooks.frameworks.settings import option

#: A placeholder algorithm name. The frameworks log acceptance metrics whenever an algorithm is set. It is not passed on
#: to the servers.
OUR_DRAFTS = "MEGATRON_NGRAM"


def makes_ngram_drafts(args: Namespace) -> bool:
    """Return whether our servers use n-gram speculative decoding without any SGLang option."""
    get_option = vars(args).get  # A program may have built `args` itself, without the newer options.
    return not (
        get_option("no_rollout_drafts")
        or get_option("deterministic")
        or option(args, "sglang_enable_deterministic_inference")
    )


def announce_speculation(args: Namespace) -> None:
    """Print a notice if our servers use speculative decoding although no SGLang option has asked for it."""
    if _has_only_our_drafts(args):
        print("Speculative decoding with n-gram drafts is on. --no-rollout-drafts turns it off.", file=sys.stderr)


def log_acceptance(args: Namespace) -> None:
    """Turn on the framework's `spec_accept_length` and `spec_accept_rate` metrics for our default speculative decoding."""
    if _has_only_our_drafts(args):
        args.sglang_speculative_algorithm = OUR_DRAFTS


def _has_only_our_drafts(args: Namespace) -> bool:
    is_untouched = not (option(args, "sglang_speculative_algorithm") or option(args, "rollout_external"))
    return is_untouched and makes_ngram_drafts(args)
