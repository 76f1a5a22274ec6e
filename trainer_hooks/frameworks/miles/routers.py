"""Choose Miles' own router for a run whose request fields the installed sglang-router drops.

sglang-router forwards only the fields that it knows. Its builds all have one version number, so a field counts as known if
the router's library holds its name. The build in Miles' image has all of these fields but that of distillation.
"""

from __future__ import annotations

import logging
import sys
from argparse import Namespace
from collections.abc import Callable

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.options.inherited_faults import Fault
from trainer_hooks.frameworks.rollouts.run_settings import by_name

logger = logging.getLogger(__name__)

#: With these, the user has asked for something that only sglang-router does.
_FOR_SGLANG_ROUTER = (
    *("--router", "--router-policy", "--sglang-router-policy"),
    *("--use-rollout-routing-replay-forcing", "--rollout-external-router-pd"),
)


def _dropped_field(options: str, field: str, upstream: str, is_needed: Callable[[Namespace], object]) -> Fault:
    def use_miles_router(args: Namespace) -> None:
        problem = f"{options}: the installed sglang-router drops the request field {field}"
        obstacles = [flag for flag in _FOR_SGLANG_ROUTER if flag in by_name(sys.argv[1:])]
        if any(model.has_pd_disaggregation for model in args.sglang.models):
            obstacles.append("prefill servers")
        if obstacles:
            raise ConfigError(
                [f"{problem}; leave out {' and '.join(obstacles)}, so that Miles' own router serves the run"]
            )
        logger.warning("%s, so this run uses Miles' own router, as with --use-miles-router.", problem)
        args.router = type(args.router)("miles")

    return Fault(
        options=options,
        effect=f"sglang-router drops the request field {field}, which Miles' own router forwards",
        upstream=upstream,
        applies=lambda args: args.starts_inference_engines and args.router == "sglang" and is_needed(args),
        file="sglang_router/sglang_router_rs.abi3.so",
        lacks=field,
        correction=use_miles_router,
    )


def _scores_teachers_tokens(args: Namespace) -> bool:
    """Return whether distillation asks our servers for other tokens' logprobs. Its teacher is called directly."""
    return bool(args.opd_log_prob_top_k) and args.opd_top_k_strategy in ("only-teacher", "union", "xor")


DROPPED_FIELDS = (
    _dropped_field("--use-session-server", "return_meta_info", "None", lambda args: args.use_session_server),
    _dropped_field(
        "--opd-topk-per-position",
        "token_ids_logprob_positions",
        "None",
        lambda args: args.opd_topk_per_position and _scores_teachers_tokens(args),
    ),
    _dropped_field(
        "--rollout-top-p or --rollout-top-k",
        "return_flat_raw_sampling_mask",
        "radixark/sgl-router-for-miles#32",
        lambda args: args.use_sampling_support_replay,
    ),
    _dropped_field(
        "--rollout-top-logprobs-num",
        "return_flat_raw_output_top_logprobs",
        "radixark/sgl-router-for-miles#32",
        lambda args: args.rollout_top_logprobs_num,
    ),
)
