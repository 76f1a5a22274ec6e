"""A rollout cell as a server of its own: `megatron-rollout-server --model-path DIR`, or `python -m megatron_rollout.serve`.

It takes what `python -m sglang.launch_server` takes, and speaks its wire (and OpenAI's): a trainer that starts SGLang by a
command line starts this instead. Options of SGLang's that a cell has too are translated; those that only tune SGLang are
ignored with a warning; every other one is refused by name, all in one message. It prints its URL once it serves.
"""

from __future__ import annotations

import argparse
import logging
import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from megatron_rollout.config import KV_MODES, ConfigError, EngineConfig
from megatron_rollout.distributed.ports import TOKEN_VARIABLE, FrontendSettings
from megatron_rollout.http.tools import REASONING_PARSERS, TOOL_CALL_PARSERS
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.types import RolloutSpec

logger = logging.getLogger(__name__)
#: Of a weight on a GPU.
_BYTES = 2
#: Options of SGLang's that a cell has no use for: without them it does the same. They say how fast it is done, how attention
#: and experts are spread over its GPUs, what is logged; drafts change no sample, and adapters are merged into the weights.
HARMLESS = (
    "nccl-port", "gpu-id-step", "skip-server-warmup", "enable-draft-weights-cpu-backup",
    "enable-metrics", "enable-weights-cpu-backup", "engine-info-bootstrap-port", "device", "tokenizer-", "served-model-name",
    "cuda-graph-", "disable-cuda-graph", "attention-backend", "sampling-backend", "chunked-prefill-size", "grammar-backend",
    "max-prefill-tokens", "max-total-tokens", "page-size", "disable-radix-cache", "disable-overlap-schedule",
    "disable-custom-all-reduce", "watchdog-timeout", "decode-log-interval", "log-", "schedule-", "stream-interval",
    "load-balance-method", "moe-", "disable-piecewise-cuda-graph", "enable-nan-detection",
    "speculative-", "enable-dp-lm-head", "deepep-mode", "nsa-", "mamba-", "disable-shared-experts-fusion",
    "fp8-gemm-backend", "model-loader-extra-config", "enable-lora", "max-lora", "lora-backend", "lora-target-modules",
    "experts-shared-outer-loras", "attn-dp-size", "attn-cp-size", "no-enable-decoder-swa-bounded-replay",
    "kt-", "lora-use-virtual-experts",  # trainers name these two at their defaults
)  # fmt: skip


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> None:  # type: ignore[override]
        raise ConfigError([message])


def parser() -> argparse.ArgumentParser:
    """Options that a cell has under two names carry SGLang's and the trainers'."""
    made = _Parser(prog="megatron-rollout-server", description=__doc__.splitlines()[0], allow_abbrev=False)
    add = made.add_argument
    add("--model-path", "--model", "--hf-checkpoint", required=True, help="Hugging Face checkpoint directory")
    add("--host", default="127.0.0.1", help=f"who may call is up to --api-key or ${TOKEN_VARIABLE}")
    add("--port", type=int, default=0, help="default: any free one")
    add("--api-key", default=os.environ.get(TOKEN_VARIABLE), help="bearer token that callers must send")
    add("--admin-api-key", help="bearer token that changes of the cell need, instead of the other one")
    add("--tp-size", "--tp", "--tensor-parallel-size", "--tensor-model-parallel-size", type=int, default=1)
    add("--pp-size", "--pp", "--pipeline-parallel-size", "--pipeline-model-parallel-size", type=int, default=1)
    add("--context-length", "--max-context-length", type=int, help="default: the model's")
    add("--max-running-requests", "--rollout-max-requests", type=int, help="samples that are decoded at once")
    add("--mem-fraction-static", type=float, help="share of a GPU's memory for weights and KV cache")
    add("--rollout-kv-cache-gb", type=float, help="KV cache of one rank, in GB; instead of --mem-fraction-static")
    add("--rollout-kv-mode", choices=KV_MODES, default="persist", help="what becomes of the KV cache during a pause")
    add("--rollout-prefix-cache", action="store_true", help="share KV blocks of equal prompts")
    add("--rollout-attention-backend", default="auto", help="auto, flash, triton or torch")
    add("--deterministic", "--enable-deterministic-inference", action="store_true", help="exact repetition")
    add("--trust-remote-code", action="store_true", help="run a tokenizer that comes as code with the model")
    add("--enable-memory-saver", action="store_true", help="the memory of the weights can be released and taken back")
    add("--load-format", choices=("auto", "safetensors", "dummy"), default="auto", help="dummy: wait for an update")
    add(
        "--enable-return-routed-experts",
        "--use-rollout-routing-replay",
        action="store_true",
        help="answers may say which experts each token went through",
    )
    add("--chat-template", help="Jinja file that chats are rendered with (default: the model's own template)")
    add("--tool-call-parser", choices=("auto", *TOOL_CALL_PARSERS), help="no need: a response tells its own format")
    add("--reasoning-parser", choices=REASONING_PARSERS, help="chats have thoughts in `reasoning_content`")
    add("--random-seed", "--seed", type=int, default=1, help="not of samples: to repeat, a request brings its seed")
    add("--base-gpu-id", type=int, default=0, help="the first GPU of this node's ranks, among the visible ones")
    add("--nnodes", type=int, default=1, help="machines that the cell is spread over")
    add("--node-rank", type=int, default=0, help="which of them this is")
    add("--dist-init-addr", help="HOST:PORT at which they meet")
    add("--gated-launch-port", type=int, help="take no GPU memory before POST /gate/activate comes to this port")
    add("--end-with-parent", action="store_true", help="end when the process that started it does")
    add("--faults-from-stdin", action="store_true", help=argparse.SUPPRESS)
    add("--dtype", choices=("auto", "bfloat16"), help="no other, but float32 without GPUs")
    add("--kv-cache-dtype", choices=("auto", "bfloat16", "bf16"), help="no other")
    add("--dp-size", "--dp", "--data-parallel-size", type=int, default=1, help="1: start more servers instead")
    add("--enable-dp-attention", action="store_true", help="--dp-size has no effect: it says how attention is spread")
    add(
        "--ep-size",
        "--ep",
        "--expert-parallel-size",
        type=int,
        default=1,
        help="no need: experts are spread over all ranks",
    )
    return made


def parse(argv: Sequence[str]) -> argparse.Namespace:
    """Raises ConfigError with everything that a cell cannot do, an unsupported model among it."""
    args, rest = parser().parse_known_args(argv)
    names = [word.partition("=")[0].removeprefix("--").replace("_", "-") for word in rest if word.startswith("--")]
    problems = [f"--{line}" for line in option_problems(dict.fromkeys(names) | {"chat-template": args.chat_template})]
    if not 0 <= (args.mem_fraction_static or 0) <= 1:
        problems.append(f"--mem-fraction-static {args.mem_fraction_static:g}: a share is between 0 and 1")
    if args.dp_size != 1 and not args.enable_dp_attention:
        problems.append(f"--dp-size {args.dp_size}: a rollout cell is one replica; start more servers")
    if args.nnodes > 1 and not args.dist_init_addr:
        problems.append(f"--nnodes {args.nnodes}: --dist-init-addr must say where the machines meet")
    problems += model_problems(args.model_path, args.tp_size, args.pp_size, args.context_length)
    if problems:
        raise ConfigError(problems)
    asked = args.tp_size, args.pp_size
    args.tp_size, args.pp_size = found = layout(read_architecture(args.model_path), *asked)
    if asked != found:
        logger.warning("TP %d x PP %d does not divide this model: the cell has TP %d x PP %d", *asked, *found)
    return args


def option_problems(options: Mapping[str, Any]) -> list[str]:
    """What a cell neither has nor can ignore of SGLang's options, a line each. options: {name without dashes: its value, or
    None if that does not matter}."""
    known, found = parser()._option_string_actions, []
    for name, value in options.items():
        if name.startswith(HARMLESS):
            logger.warning("%s has no effect on Megatron rollout cells", name)
        elif (ours := known.get(f"--{name}")) is None:
            found.append(f"{name}: a rollout cell has no such setting; leave it out")
        elif ours.choices and value is not None and value not in ours.choices:
            found.append(f"{name} {value}: a rollout cell has {', '.join(ours.choices)}; leave it out")
        elif name == "chat-template" and value is not None and not (value.endswith(".jinja") and Path(value).is_file()):
            found.append(f"{name} {value}: a rollout cell has none of SGLang's own templates; give a .jinja file")
    return found


def layout(architecture: Architecture, tp: int, pp: int) -> tuple[int, int]:
    """TP and PP of a cell of tp x pp ranks: these, or more PP where TP does not divide the model.

    Raises ValueError if nothing fits, with the next smaller number of ranks that does.
    """
    for ranks in range(tp * pp, 0, -1):
        for stages in (n for n in range(pp, ranks + 1) if ranks % n == 0):
            if _fits(architecture, ranks // stages, stages):
                if ranks < tp * pp:
                    raise ValueError(f"{tp * pp} GPUs a cell do not divide this model; {ranks} would")
                return ranks // stages, stages
    raise ValueError(
        f"{pp} pipeline stages of this model's {architecture.num_layers} layers: one would have no attention"
    )


def _fits(architecture: Architecture, tp: int, pp: int) -> bool:
    try:
        architecture.over(tp).check_parallel(tp=tp, pp=pp)
    except ValueError:
        return False
    delta = architecture.delta  # megatron-core's engine needs a layer with a KV cache in every stage
    return delta is None or not any(delta.layers.issuperset(stage) for stage in architecture.stages(pp))


def model_problems(checkpoint: str, tp: int, pp: int, context_length: int | None) -> list[str]:
    """Why a cell of TP x PP ranks cannot generate with this model, a line each. Reads its config.json."""
    try:
        architecture = read_architecture(checkpoint)
        layout(architecture, tp, pp)
        architecture.check_context("--context-length", context_length)
    except (ValueError, OSError) as error:
        return [str(error)]
    return []


def make_spec(args: argparse.Namespace) -> RolloutSpec:
    """Raises ConfigError for sizes that do not fit together."""
    from megatron_rollout import device  # loads torch, which a mistake in the options need not wait for

    architecture = read_architecture(args.model_path)
    kv_cache_gb = args.rollout_kv_cache_gb
    if args.mem_fraction_static and not kv_cache_gb and device.on_gpu():
        kv_cache_gb = _kv_cache_gb(args, architecture, device.total_memory())
    engine = EngineConfig.for_device(
        "cuda" if device.on_gpu() else "cpu",
        max_sequence_length=args.context_length or architecture.max_positions,
        kv_cache_management_mode=args.rollout_kv_mode,
        enable_prefix_caching=args.rollout_prefix_cache,
        attention_backend=args.rollout_attention_backend,
        deterministic=args.deterministic,
        return_routed_experts=args.enable_return_routed_experts,
        max_requests=args.max_running_requests,
        buffer_size_gb=kv_cache_gb,
    )
    return RolloutSpec(
        hf_checkpoint=args.model_path,
        engine=replace(engine, max_requests=_max_requests(engine, architecture, args.tp_size, args.pp_size)),
        tp=args.tp_size,
        pp=args.pp_size,
        load_weights=args.load_format != "dummy",
        releasable_weights=args.enable_memory_saver,
        trust_remote_code=args.trust_remote_code,
    )


def _max_requests(engine: EngineConfig, architecture: Architecture, tp: int, pp: int) -> int:
    """So few that the states of gated delta layers leave half of the cache, and a multiple of TP for megatron-core."""
    requests = engine.max_requests
    if (delta := architecture.delta) is not None:
        each = max(delta.state_gb(stage, tp) for stage in architecture.stages(pp))
        while requests * each > engine.buffer_size_gb / 2:
            requests //= 2
    requests = max(1, requests // tp) * tp
    if requests != engine.max_requests:
        logger.warning("this cell decodes %d samples at once, not %d", requests, engine.max_requests)
    return requests


def _kv_cache_gb(args: argparse.Namespace, architecture: Architecture, total: int) -> float:
    """What --mem-fraction-static leaves for the KV cache of one rank on a GPU of `total` bytes, in megatron-core's GB
    of 2^30 bytes."""
    from megatron_rollout.model.weights import hf_shapes

    share = max(map(len, architecture.stages(args.pp_size))) / architecture.num_layers / args.tp_size
    weights = _BYTES * sum(map(math.prod, hf_shapes(architecture).values())) * share
    left = (args.mem_fraction_static * total - weights) / 2**30
    if left <= 0:
        given = f"--mem-fraction-static {args.mem_fraction_static:g} of {total / 1e9:.0f} GB"
        raise ConfigError([f"{given} leaves none for a KV cache beside {weights / 1e9:.0f} GB of weights"])
    return left


def make_settings(args: argparse.Namespace) -> FrontendSettings:
    return FrontendSettings(
        host=args.host,
        token=args.api_key or None,
        admin_token=args.admin_api_key,
        separate_reasoning=args.reasoning_parser is not None,
        chat_template=Path(args.chat_template).read_text() if args.chat_template else None,
    )
