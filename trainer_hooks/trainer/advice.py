"""Warnings about runs that are valid, but unlikely to learn what was intended."""

from __future__ import annotations

import argparse
import logging

logger = logging.getLogger(__name__)


def warn_about_options(args: argparse.Namespace) -> None:
    """Warn about options that work against their purpose."""
    if args.kl_loss_coef and args.kl_loss_type == "k1":
        logger.warning(
            "The KL loss uses k1%s. Its gradient does not depend on the reference, so it only adds noise. "
            "Pass --kl-loss-type low_var_kl.",
            "" if "kl_loss_type" in args.given else ", with which this run began",
        )
