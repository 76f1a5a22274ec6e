"""Decide whether our servers use n-gram speculative decoding by default, and enable the frameworks' metrics for it."""

from __future__ import annotations

import sys
from argparse import Namespace

from trainer_hooks.frameworks.seam.option_view import view

#: A placeholder algorithm name. The frameworks log acceptance metrics whenever an algorithm is set. It is not passed on
#: to the servers.
OUR_DRAFTS = "MEGATRON_NGRAM"


def makes_ngram_drafts(args: Namespace) -> bool:
    """Return whether our servers use n-gram speculative decoding without any SGLang option."""
    options = view(args)
    return not (options.no_rollout_drafts or options.deterministic or options.sglang_enable_deterministic_inference)


def option_dropping_late_groups(args: Namespace) -> str:
    """Return the option with which a run drops the groups that finish late, or "" if it has none."""
    options = view(args)
    if options.fully_async:  # Miles queues the groups beyond a batch, until they are too old.
        return "--max-weight-staleness" if options.max_weight_staleness is not None else ""
    if options.partial_rollout or options.max_rollouts_ahead:  # These carry them into the next rollout.
        return ""
    if (options.over_sampling_batch_size or 0) > (options.rollout_batch_size or 0):
        return "--over-sampling-batch-size"
    # These two draw further groups during a rollout, which ends with the first full batch.
    if options.dynamic_sampling_filter_path:
        return "--dynamic-sampling-filter-path"
    return "--rollout-submission-granularity" if options.rollout_submission_granularity == "sample" else ""


def choose_speculation(args: Namespace) -> None:
    """Say whether the default speculative decoding is on. Turn it off where it would choose the trained samples.

    N-gram drafts finish repetitive responses first, so a run that drops late groups would train more of those.
    """
    if not _has_only_our_drafts(args):
        return
    notice = "Speculative decoding with n-gram drafts is on. --no-rollout-drafts turns it off."
    if (cause := option_dropping_late_groups(args)) and not view(args).rollout_drafts:
        args.no_rollout_drafts = True
        notice = (
            f"Speculative decoding is off, because {cause} drops the groups that finish late, and n-gram drafts would "
            "favor repetitive responses. --rollout-drafts turns it on."
        )
    print(notice, file=sys.stderr)


def log_acceptance(args: Namespace) -> None:
    """Turn on the framework's `spec_accept_length` and `spec_accept_rate` metrics for our default speculative decoding."""
    if _has_only_our_drafts(args):
        args.sglang_speculative_algorithm = OUR_DRAFTS


def _has_only_our_drafts(args: Namespace) -> bool:
    is_untouched = not (view(args).sglang_speculative_algorithm or view(args).rollout_external)
    return is_untouched and makes_ngram_drafts(args)
