"""Turn on Miles' own trainer cells, replacement of servers and fused logprobs for our options, before it validates."""

from __future__ import annotations

import logging
import math
from argparse import Namespace
from collections.abc import Iterator
from pathlib import Path

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.checkpoints.directories import tracked
from trainer_hooks.frameworks.miles_0_2.rules import NEEDS_OUR_CELLS, SEVERAL_CELLS
from trainer_hooks.frameworks.option_view import view
from trainer_hooks.frameworks.options.args import RUN_DIR, raise_if
from trainer_hooks.frameworks.options.rules import CELLS, LOW_MEMORY, rule_problems
from trainer_hooks.frameworks.servers.port_claims import hold_free_port
from trainer_hooks.samples.zero_advantages import LEAN, SKIP

logger = logging.getLogger(__name__)

_PROTOCOLS = {"broadcast": "BroadcastToLiveServers", "broadcast_packed": "PackedBroadcastToLiveServers"}
_OF_SERVERS = ["rollout", "weight_update"]
_FORMER_POSITION = "rollout/global_dataset_state_dict_{}.pt"


def select_features(args: Namespace) -> None:
    """Change the options that Miles is about to validate. Raise ConfigError for what it would refuse only later."""
    _refuse_former_checkpoint(args)
    if args.skip_zero_advantages:
        raise_if([f"Miles v0.2.1 omits those samples itself where that is safe; use {LEAN}, or leave it out"], SKIP)
    if args.control_port == 0:  # A rule would take that for "off".
        raise ConfigError([f"--control-port: {NEEDS_OUR_CELLS}"])
    if args.low_memory_logprobs and not args.no_low_memory_logprobs:
        raise_if(rule_problems(args, LOW_MEMORY), LOW_MEMORY)
        args.log_probs_backend = "fused" if args.log_probs_backend == "torch" else args.log_probs_backend
    given = list(args.ft_components or _OF_SERVERS) if args.use_fault_tolerance else []
    components = dict.fromkeys(given)
    if "train" in components and args.num_trainer_cells == 1:  # That count may come from --run-dir.
        args.num_trainer_cells = max(1, args.actor_num_nodes * args.actor_num_gpus_per_node // _replica_size(args))
    if (args.num_trainer_cells or 1) > 1 and not args.debug_rollout_only:
        if problems := list(cell_problems(args)):
            problems[-1] += (
                f". With {RUN_DIR} alone, a failure restarts the run. Miles v0.1.0 has our more general cells"
            )
        raise_if(problems, f"{CELLS} {args.num_trainer_cells}")
        components["train"] = None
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


def _replica_size(args: Namespace) -> int:
    return int(args.tensor_model_parallel_size * args.pipeline_model_parallel_size * args.context_parallel_size)


def cell_problems(args: Namespace) -> Iterator[str]:
    """Yield what Miles' own cells cannot train."""
    yield from rule_problems(args, SEVERAL_CELLS)
    gpus, size = args.actor_num_nodes * args.actor_num_gpus_per_node, _replica_size(args)
    if gpus != size * args.num_trainer_cells:
        yield f"each of Miles' cells has TP x PP x CP = {size} GPUs, so the trainer's {gpus} make {gpus // size} cells"
    samples = args.rollout_batch_size * args.n_samples_per_prompt
    if args.num_steps_per_rollout not in (None, 1) or args.global_batch_size not in (None, samples):
        yield f"Miles' cells take one optimizer step per rollout; use --global-batch-size {samples}"
    if not args.use_dynamic_batch_size:
        yield "the live cells must be able to divide any batch; add --use-dynamic-batch-size and --max-tokens-per-gpu"


def _refuse_former_checkpoint(args: Namespace) -> None:
    """Raise ConfigError for a resume from a checkpoint of Miles v0.1.0, whose dataset position v0.2.1 cannot read."""
    resumes = not view(args).finetune and args.start_rollout_id != 0
    for directory in filter(None, [args.load] * resumes + [args.save] * bool(args.num_trainer_cells)):
        rollout = view(args).ckpt_step or tracked(directory)
        if (
            Path(directory, _FORMER_POSITION.format(rollout)).exists()
            and not Path(directory, f"rollout/{rollout}").exists()
        ):
            problem = f"Miles v0.1.0 has saved {directory}, and v0.2.1 cannot read its dataset position"
            remedy = "To continue the run, run the same command with Miles v0.1.0 (`git checkout v0.1.0`, or its image)"
            raise ConfigError([f"{problem}. {remedy}"])
