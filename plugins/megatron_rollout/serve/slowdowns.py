"""Says why a server will probably be slower than SGLang with the same flags, and what to use instead.

The reasons follow from the two designs. None of them has been measured on several GPUs.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path

from megatron_rollout.model.architecture import Architecture
from megatron_rollout.serve.memory import dividing_layouts, weight_bytes

#: In a suggested layout, the weights take at most this fraction of the memory budget. The rest is for the KV cache.
_MOST_FOR_WEIGHTS = 0.8
#: From this tensor-parallel size on, NCCL's latency outweighs our kernels' speed advantage over SGLang.
_LATENCY_BOUND_TP = 4
_NO_BETTER_LAYOUT = "more memory per GPU, since no better layout fits"


@dataclass(frozen=True)
class Server:
    """The options of a server from which `slowdowns` predicts whether it will be slower than SGLang.

    Attributes:
        tp: The TP size of one of the `architecture.attention_dp` groups that this server has.
        attention_dp: The groups into which SGLang would divide the GPUs for attention.
        budget: The bytes per GPU for weights and KV cache.
        groups_flag: The flag for the number of groups in the user's release of SGLang.
    """

    checkpoint: str
    architecture: Architecture
    tp: int
    pp: int
    gpus_per_node: int
    attention_dp: int
    budget: float
    groups_flag: str = "--sglang-dp-size"


def slowdowns(server: Server) -> tuple[list[str], list[str]]:
    """Return the reasons why a server will probably be slower than SGLang, and the changes that would help."""
    reasons, remedies = [], []
    ranks = server.tp * server.architecture.attention_dp
    sglang_tp = max(1, ranks // server.attention_dp)
    if server.tp > server.gpus_per_node >= sglang_tp:
        reasons.append(f"TP {server.tp} spans nodes")
    if (factor := _kv_copies(server.architecture, server.tp) / _kv_copies(server.architecture, sglang_tp)) > 1:
        reasons.append(f"without attention DP, the KV cache holds 1/{factor:g} of the tokens")
    if server.pp > 1:
        reasons.append(f"its {server.pp} pipeline stages do not overlap")
    if reasons:
        without_copies = 1 if server.architecture.latent else min(server.tp, server.architecture.num_kv_heads)
        least_gpus = max(sglang_tp, without_copies)
        remedies.append(_smaller_layout(server, min(least_gpus, server.gpus_per_node)))
    has_good_layout = not reasons
    if server.architecture.attention_dp > 1 and ranks > server.gpus_per_node:
        reasons.append("each token is sent to all nodes for its experts")
        remedies.append(_fewer_nodes(server))
    if _is_int4(server.checkpoint):
        reasons.append("INT4 weights run in bfloat16")
        remedies.append("an FP8 checkpoint")
    if has_good_layout and _LATENCY_BOUND_TP <= server.tp <= server.gpus_per_node:
        reasons.append("small all-reduces use NCCL")
        remedies.append("megatron-rollout compare, to measure what NCCL costs")
    return reasons, remedies


def _kv_copies(architecture: Architecture, tp: int) -> float:
    """Return how many of the `tp` ranks hold a copy of each KV cache entry."""
    return tp if architecture.latent else max(1, tp / architecture.num_kv_heads)


def _smaller_layout(server: Server, least_gpus: int) -> str:
    for tp, pp in dividing_layouts(server.architecture):
        fits = weight_bytes(server.architecture, tp, pp) <= _MOST_FOR_WEIGHTS * server.budget
        if fits and tp <= server.gpus_per_node and tp * pp >= least_gpus:
            if (tp, pp) == (server.tp, server.pp) or tp * pp > server.tp * server.pp:
                break
            stages = f" --rollout-pipeline-model-parallel-size {pp}" if pp > 1 else ""
            return f"--rollout-num-gpus-per-engine {tp * pp}{stages}"
    return _NO_BETTER_LAYOUT


def _fewer_nodes(server: Server) -> str:
    """Suggest the fewest attention DP groups of the same size that fill whole nodes and hold the weights."""
    for groups in range(1, server.architecture.attention_dp):
        architecture, gpus = server.architecture.with_attention_dp(groups), groups * server.tp
        divides = gpus % server.gpus_per_node == 0 and server.architecture.attention_dp % groups == 0
        if divides and weight_bytes(architecture, server.tp, 1) <= _MOST_FOR_WEIGHTS * server.budget:
            return f"--rollout-num-gpus-per-engine {gpus} {server.groups_flag} {groups}"
    return _NO_BETTER_LAYOUT


def _is_int4(checkpoint: str) -> bool:
    config = json.loads(Path(checkpoint, "config.json").read_text())
    levels = config, config.get("text_config") or {}
    return any((level.get("quantization_config") or {}).get("format") == "pack-quantized" for level in levels)
