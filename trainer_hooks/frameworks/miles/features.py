"""Turn on Miles' own replacement of servers and fused logprobs for our options, before it validates them."""

from __future__ import annotations

import logging
import math
from argparse import Namespace
from collections.abc import Iterator

from miles.utils.megatron_args_utils import compute_megatron_world_size_except_dp

from trainer_hooks.arguments import START_ANEW
from trainer_hooks.frameworks.miles.rules import MILES_CELLS
from trainer_hooks.frameworks.options.args import raise_if, wants_megatron
from trainer_hooks.frameworks.options.rules import CELLS, LOW_MEMORY, rule_problems
from trainer_hooks.frameworks.servers.port_claims import hold_free_port
from trainer_hooks.samples.zero_advantages import LEAN, SKIP

logger = logging.getLogger(__name__)

_PROTOCOLS = {"broadcast": "BroadcastToLiveServers", "broadcast_packed": "PackedBroadcastToLiveServers"}
_OF_SERVERS = ["rollout", "weight_update"]


def wants_our_cells(given: Namespace) -> bool:
    """Return whether a command line needs our cells. Otherwise Miles' own trainer takes the steps."""
    steers_cells = given.control_port is not None or bool(given.inject_fault)
    return given.num_trainer_cells is not None and (given.num_trainer_cells > 1 or steers_cells)


def select_features(args: Namespace, has_our_cells: bool) -> None:
    """Change the options that Miles is about to validate. Raise ConfigError for what it would refuse only later."""
    if args.skip_zero_advantages:
        raise_if([f"Miles v0.2.1 omits those samples itself where that is safe; use {LEAN}, or leave it out"], SKIP)
    if args.low_memory_logprobs and not args.no_low_memory_logprobs:
        raise_if(rule_problems(args, LOW_MEMORY), LOW_MEMORY)
        args.log_probs_backend = "fused" if args.log_probs_backend == "torch" else args.log_probs_backend
    if wants_megatron(args) and args.update_weight_transfer_mode == "p2p" and not args.colocate:
        args.update_weight_transfer_mode = "broadcast"  # A peer-to-peer update writes into SGLang's memory.
    if args.num_trainer_cells is not None:  # Miles' own option would cover only a mix of datasets.
        args.on_data_change = args.on_data_change or (START_ANEW if args.rollout_data_reset_on_load else None)
        args.rollout_data_reset_on_load = args.on_data_change == START_ANEW
    given = list(args.ft_components or _OF_SERVERS) if args.use_fault_tolerance else []
    components = dict.fromkeys(given)
    if has_our_cells:
        components.pop("train", None)
    elif "train" in components and args.num_trainer_cells is not None and not args.debug_rollout_only:
        gpus = args.actor_num_nodes * args.actor_num_gpus_per_node
        args.num_trainer_cells = max(1, gpus // compute_megatron_world_size_except_dp(args))
        if args.num_trainer_cells > 1 and (problems := list(_problems_of_miles_cells(args))):
            raise_if([*problems, f"to train in our cells instead, add {CELLS} {args.num_trainer_cells}"], MILES_CELLS)
    if (args.num_trainer_cells is not None or "rollout" in components) and _can_replace_servers(args):
        components |= dict.fromkeys(_OF_SERVERS)
        protocol = _PROTOCOLS[args.update_weight_transfer_mode]
        args.update_weight_transfer_mode = "custom"
        args.custom_weight_transfer_protocol_path = f"{__package__}.broadcast.{protocol}"
        if not given:  # One slow answer must not cost a server that the script would have kept.
            misses = math.ceil(args.rollout_silence_timeout / args.rollout_health_check_timeout)
            args.rollout_health_check_failure_threshold = max(misses, args.rollout_health_check_failure_threshold)
    elif args.colocate and "rollout" in components and args.num_trainer_cells is not None:
        logger.warning("Miles cannot replace a colocated server, so the death of one restarts the run.")
        components = {name: None for name in components if name not in _OF_SERVERS}
    args.use_fault_tolerance, args.ft_components = bool(components), list(components) or None
    if components and not given and args.api_server_port is None:  # Another job on this node may have Miles' default.
        args.api_server_port = hold_free_port()


def _can_replace_servers(args: Namespace) -> bool:
    has_no_servers = args.debug_train_only or args.load_debug_rollout_data or args.debug_rollout_only
    is_external = args.rollout_external_engine_addrs or args.custom_inference_engine_provider_path
    is_excluded = args.colocate or args.eval_num_gpus or args.rollout_routed_expert_format or args.api_server_port == 0
    broadcasts = args.train_backend == "megatron" and args.update_weight_transfer_mode in _PROTOCOLS
    return broadcasts and args.max_cell_restarts > 0 and not (has_no_servers or is_external or is_excluded)


def _problems_of_miles_cells(args: Namespace) -> Iterator[str]:
    yield from rule_problems(args, MILES_CELLS)
    samples = args.rollout_batch_size * args.n_samples_per_prompt
    if args.num_steps_per_rollout not in (None, 1) or args.global_batch_size not in (None, samples):
        yield f"Miles' cells take one optimizer step per rollout; use --global-batch-size {samples}"
    if not args.use_dynamic_batch_size:
        yield "the live cells must be able to divide any batch; add --use-dynamic-batch-size and --max-tokens-per-gpu"
