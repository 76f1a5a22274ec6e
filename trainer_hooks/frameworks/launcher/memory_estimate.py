"""Estimate the actor's memory from its options, for the plan. `cells/memory.py` measures it once the model is built."""

from __future__ import annotations

import math
from argparse import Namespace
from collections import defaultdict
from typing import Any

from megatron_rollout.model.families import FAMILIES
from trainer_hooks.frameworks.options.args import model_of


def describe_memory(args: Namespace) -> str:
    """Return the plan's line about the memory of a run with cells, or "" if the options do not give the model's size."""
    if not (options := _known_sizes(args)):
        return ""
    cells = args.num_trainer_cells
    text = "about {:,} GB per GPU and {:,} GB of host memory per node".format(*_gigabytes(options, cells))
    text += " for the actor, without activations and servers"
    return text + (". One cell would need {:,} and {:,} GB".format(*_gigabytes(options, 1)) if cells > 1 else "")


def host_gigabytes(args: Namespace) -> int:
    """Return the GB of host memory that the actor needs per node, or 0 if the options do not give the model's size."""
    return _gigabytes(options, args.num_trainer_cells)[1] if (options := _known_sizes(args)) else 0


def _known_sizes(args: Namespace) -> dict[str, Any]:
    """Return the options with 0 for each missing one, or nothing if they do not describe the model."""
    options: dict[str, Any] = defaultdict(int, {name: value for name, value in vars(args).items() if value})
    if not (options["hidden_size"] and options["num_attention_heads"]):
        return {}
    has_single_blocks = (model := model_of(args)) and model.family == FAMILIES["nemotron_h"]
    return {} if has_single_blocks else options


def _gigabytes(options: dict[str, Any], cells: int) -> tuple[int, int]:
    """Return the GB per GPU and per node, with bfloat16 weights, float32 gradients and Adam."""
    dense, experts = _parameters(options)
    tp, pp, ep = (options[f"{kind}_model_parallel_size"] or 1 for kind in ("tensor", "pipeline", "expert"))
    weights = (dense / tp + experts / ep / (options["expert_tensor_parallel_size"] or tp)) / pp
    node_gpus = options["actor_num_gpus_per_node"]
    shard = 0 if options["lora_rank"] else (dense + experts) * cells / (options["actor_num_nodes"] * node_gpus)
    gpu = (2 if options["lora_rank"] else 6) * weights
    host = 2 * weights * (2 if options["use_kl_loss"] or options["kl_coef"] else 1)  # The backups of the weights
    if options["optimizer_cpu_offload"]:
        host += 16 * shard
    else:
        gpu += 12 * shard
        host += 12 * shard if options["offload_train"] else 0
    return math.ceil(gpu / 1e9), math.ceil(host * node_gpus / 1e9)


def _parameters(options: dict[str, Any]) -> tuple[int, int]:
    """Return the number of parameters outside the routed experts, and in them."""
    hidden, layers, heads = options["hidden_size"], options["num_layers"], options["num_attention_heads"]
    groups = options["num_query_groups"] if options["group_query_attention"] else heads
    attention = 2 * hidden * (options["kv_channels"] or hidden // heads) * (heads + groups)
    if options["multi_latent_attention"]:
        key, value, rank = options["qk_head_dim"], options["v_head_dim"], options["q_lora_rank"]
        queries = heads * (key + options["qk_pos_emb_head_dim"])
        attention = rank * (hidden + queries) if rank else hidden * queries
        attention += options["kv_lora_rank"] * (hidden + heads * (key + value)) + heads * value * hidden
    pattern = options["moe_layer_freq"] or 1
    sparse = (sum(pattern) if isinstance(pattern, list) else layers // pattern) if options["num_experts"] else 0
    widths = (layers - sparse) * options["ffn_hidden_size"] + sparse * options["moe_shared_expert_intermediate_size"]
    embeddings = options["vocab_size"] * hidden * (2 if options["untie_embeddings_and_output_weights"] else 1)
    expert = 3 * hidden * (options["moe_ffn_hidden_size"] or options["ffn_hidden_size"])
    return layers * attention + 3 * hidden * widths + embeddings, sparse * options["num_experts"] * expert
