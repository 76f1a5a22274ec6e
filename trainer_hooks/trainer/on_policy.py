"""What `--true-on-policy` does with routing replay in the built-in trainer."""

from __future__ import annotations

import argparse

REPLAY_NOTICE = (
    "--true-on-policy turns off routing replay, because the trainer chooses the rollout's experts without it."
)


def drop_routing_replay(args: argparse.Namespace) -> bool:
    """Turn off routing replay under --true-on-policy, and return whether it was on. The steps must have been counted.

    Raises:
        ValueError: The replay is not redundant, because some tokens are trained with other weights than generated them.
    """
    if not (args.true_on_policy and args.use_rollout_routing_replay):
        return False
    if args.max_rollouts_ahead > 0 or args.num_steps_per_rollout > 1:
        raise ValueError(
            "--use-rollout-routing-replay: --true-on-policy cannot replay experts for other weights than the rollout's; "
            "leave it out, or use --num-steps-per-rollout 1 without --max-rollouts-ahead"
        )
    args.use_rollout_routing_replay = False
    return True
