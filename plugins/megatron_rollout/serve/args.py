"""Serve a model with Megatron behind the SGLang and OpenAI HTTP APIs.

This module parses the command line of `sglang.launch_server`. Flags with a counterpart are translated, tuning flags are
ignored with a warning, and all others are rejected in one error.
"""

from __future__ import annotations

import argparse
import difflib
import functools
import logging
import os
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from megatron_rollout import __version__
from megatron_rollout.config import FP8_MODES, KV_MODES, ConfigError, EngineConfig, prefix_caching_from_flags, raise_if
from megatron_rollout.distributed.ports import TOKEN_VARIABLE, FrontendSettings
from megatron_rollout.engine.cache.cache_size import default_max_requests
from megatron_rollout.http.tools import _INLINE_PARSER, REASONING_PARSERS, TOOL_CALL_PARSERS
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.exact.coverage import exact_problems
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.model.hub import is_hub_name, local_checkpoint
from megatron_rollout.serve import attention_dp
from megatron_rollout.serve.ignored_flags import _OTHER_NAMES, HARMLESS
from megatron_rollout.serve.memory import describe, room_for_cache, with_draft_layer
from megatron_rollout.serve.slowdowns import Server, slowdowns
from megatron_rollout.serve.speculation_flags import add_speculation_flags, speculation_settings
from megatron_rollout.types import RolloutSpec

logger = logging.getLogger(__name__)

#: This is about SGLang's default for --mem-fraction-static.
_SGLANG_FRACTION = 0.85


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> None:  # type: ignore[override]
        raise ConfigError([message])


def parser() -> argparse.ArgumentParser:
    """Build the parser. Many flags have both SGLang's name and the trainer's."""
    made = _Parser(prog="megatron-rollout-server", description=__doc__.splitlines()[0], allow_abbrev=False)
    add = made.add_argument
    add("--version", action="version", version=f"megatron-rollout {__version__}")
    add(
        "--model-path",
        "--model",
        "--hf-checkpoint",
        required=True,
        help="checkpoint directory, or name on the Hugging Face Hub",
    )
    add("--tokenizer-path", "--tokenizer", help="tokenizer directory or Hub name (default: the checkpoint's tokenizer)")
    add("--served-model-name", help="the model's name in responses (default: that of its directory)")
    add("--host", default="127.0.0.1", help=f"address to listen on; protect it with --api-key or ${TOKEN_VARIABLE}")
    add("--port", type=int, default=0, help="port to listen on (default: any free port)")
    add("--api-key", default=os.environ.get(TOKEN_VARIABLE), help="bearer token that callers must send")
    add("--admin-api-key", help="separate bearer token for control routes and weight updates")
    add(
        "--tp-size",
        "--tp",
        "--tensor-parallel-size",
        "--tensor-model-parallel-size",
        type=int,
        default=1,
        help="tensor-parallel size",
    )
    add(
        "--pp-size",
        "--pp",
        "--pipeline-parallel-size",
        "--pipeline-model-parallel-size",
        type=int,
        default=1,
        help="pipeline-parallel size",
    )
    add("--rollout-pipeline-model-parallel-size", type=int, help="rearrange the TP x PP ranks into this many stages")
    add("--context-length", "--max-context-length", type=int, help="maximum sequence length (default: the model's)")
    add(
        "--max-running-requests",
        "--rollout-max-requests",
        type=int,
        help="batch size limit (default: by memory)",
    )
    add("--mem-fraction-static", type=float, help="share of a GPU's memory for weights and KV cache")
    add("--rollout-kv-cache-gb", type=float, help="KV cache per rank in GB; overrides --mem-fraction-static")
    add(
        "--rollout-kv-mode",
        choices=KV_MODES,
        default="offload",
        help="what happens to the KV cache of running requests when memory is released (default: offload)",
    )
    add("--rollout-prefix-cache", action="store_true", help="use the prefix cache (the default unless --deterministic)")
    add("--disable-radix-cache", action="store_true", help="turn the prefix cache off")
    add("--chunked-prefill-size", type=int, help="token budget of a step (default: 8192; -1: the context, up to 65536)")
    add("--rollout-attention-backend", default="auto", help="attention kernels: auto, flash, triton or torch")
    add(
        "--rollout-fp8-weights",
        choices=FP8_MODES,
        default="auto",
        help="Whether an FP8 checkpoint stays in FP8 or is dequantized to bfloat16 (default: keep it on Hopper GPUs).",
    )
    add("--deterministic", "--enable-deterministic-inference", action="store_true", help="make runs reproducible")
    add("--true-on-policy", action="store_true", help="give the same logprobs, to the bit, as a trainer with this flag")
    add("--trust-remote-code", action="store_true", help="allow custom tokenizer code from the checkpoint")
    add("--enable-memory-saver", action="store_true", help="allow releasing and restoring the weights' memory")
    add(
        "--discard-weights-on-sleep",
        action="store_true",
        help="keep no host copy of released weights; every wake must then be followed by a full update",
    )
    add(
        "--load-format",
        choices=("auto", "safetensors", "dummy"),
        default="auto",
        help="with dummy, load no weights and wait for an update",
    )
    add(
        "--enable-return-routed-experts",
        "--use-rollout-routing-replay",
        action="store_true",
        help="return each token's MoE experts, for routing replay",
    )
    add(
        "--enable-return-indexer-topk",
        "--use-rollout-indexer-replay",
        action="store_true",
        help="return the keys that sparse attention selects for each token, for indexer replay",
    )
    add("--chat-template", help="Jinja file that chats are rendered with (default: the model's own template)")
    add(
        "--tool-call-parser",
        choices=("auto", *TOOL_CALL_PARSERS),
        help="Parse only this tool call format (default: detect it from each response).",
    )
    add(
        "--request-timeout",
        "--rollout-request-timeout",
        type=float,
        help="Seconds without a generated token after which waiting calls get status 504 (default: 3600).",
    )
    add(
        "--enable-return-top-p-token-ids",
        action="store_true",
        help="Answer /generate requests that have top_p < 1 with each token's nucleus, as slime expects.",
    )
    add(
        "--enable-score-centering",
        action="store_true",
        help="Answer /generate with binary top logprobs and the logprobs of each nucleus, as slime expects.",
    )
    add(
        "--scale-prompt-logprobs",
        action="store_true",
        help="Apply the sampling temperature to prompt logprobs too. SGLang does not.",
    )
    add("--reasoning-parser", choices=REASONING_PARSERS, help="return reasoning separately, in `reasoning_content`")
    add(
        "--random-seed",
        "--seed",
        type=int,
        default=1,
        help="process RNG seed; for reproducible sampling, set a seed per request",
    )
    add("--base-gpu-id", type=int, default=0, help="the first GPU of this node's ranks, among the visible ones")
    add("--nnodes", type=int, default=1, help="number of nodes that the server spans")
    add("--node-rank", type=int, default=0, help="rank of this node")
    add("--dist-init-addr", "--nccl-init-addr", help="HOST:PORT for the rendezvous of the nodes")
    add("--gated-launch-port", type=int, help="use no GPU memory until this port receives POST /gate/activate")
    add("--end-with-parent", action="store_true", help="exit when the parent process exits")
    add("--await-weights", action="store_true", help="answer generation calls with 503 until the first weight update")
    add("--faults-from-stdin", action="store_true", help=argparse.SUPPRESS)
    add("--dtype", choices=("auto", "bfloat16"), help="weight dtype: bfloat16 on GPUs, float32 on the CPU")
    add(
        "--kv-cache-dtype",
        choices=("auto", "bfloat16", "bf16", "fp8_e4m3"),
        help="fp8_e4m3 about halves the KV cache and changes samples; the others mean the weights' dtype",
    )
    add("--dp-size", "--dp", "--data-parallel-size", type=int, default=1, help="groups for --enable-dp-attention")
    add(
        "--enable-dp-attention",
        action="store_true",
        help="divide the TP ranks of an MoE model into --dp-size groups, each with its own requests and KV cache",
    )
    add(
        "--ep-size",
        "--ep",
        "--expert-parallel-size",
        type=int,
        default=1,
        help="ignored; MoE experts are sharded across the TP ranks",
    )
    add(
        "--enable-torch-symm-mem",
        action="store_true",
        help="use a one-shot all-reduce for small messages, if a check at the start finds it right and faster than NCCL",
    )
    add_speculation_flags(made)
    return made


def parse(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the command line. Raise ConfigError listing all unsupported flags and model features."""
    args, rest = parser().parse_known_args(argv)
    names = [word.partition("=")[0].removeprefix("--").replace("_", "-") for word in rest if word.startswith("--")]
    problems = [f"--{line}" for line in option_problems(dict.fromkeys(names) | {"chat-template": args.chat_template})]
    if not 0 <= (args.mem_fraction_static or 0) <= 1:
        problems.append(f"--mem-fraction-static {args.mem_fraction_static:g}: must be between 0 and 1")
    if args.dp_size != 1 and not args.enable_dp_attention:
        problems.append(f"--dp-size {args.dp_size}: a server is one replica; start more servers")
    if args.nnodes > 1 and not args.dist_init_addr:
        problems.append(f"--nnodes {args.nnodes}: --dist-init-addr is required for the rendezvous")
    if (stages := args.rollout_pipeline_model_parallel_size) is not None:
        ranks = args.tp_size * args.pp_size
        if stages < 1 or ranks % stages:
            problems.append(f"--rollout-pipeline-model-parallel-size {stages} must divide the {ranks} ranks")
        else:
            args.tp_size, args.pp_size = ranks // stages, stages
    if args.tokenizer_path == args.model_path:  # SGLang fills this in as its default.
        args.tokenizer_path = None
    if (path := args.tokenizer_path) and not (is_hub_name(path) or Path(path, "tokenizer_config.json").is_file()):
        problems.append(f"--tokenizer-path {path}: there is no tokenizer_config.json; give a tokenizer's directory")
    if not problems:  # Do not download a model for a command that cannot run.
        args.model_path = local_checkpoint(args.model_path)
    if not is_hub_name(args.model_path):
        problems += model_problems(args.model_path, args.tp_size, args.pp_size, args.context_length)
    if problems:
        raise ConfigError(problems)
    _settle_layout(args, read_architecture(args.model_path))
    return args


def _settle_layout(args: argparse.Namespace, architecture: Architecture) -> None:
    """Set `attention_dp` to the groups that the model allows, and TP and PP to the layout without groups."""
    asked = tp, pp = args.tp_size, args.pp_size
    args.attention_dp = groups = args.dp_size
    reason = attention_dp.obstacle(architecture, tp=tp, pp=pp, groups=groups, deterministic=args.deterministic)
    reason = reason or ("--true-on-policy does not cover it" if args.true_on_policy else None)
    if groups != 1 and reason:
        attention_dp.warn_ignored(groups, reason)
        args.attention_dp = 1
    args.tp_size, args.pp_size = found = layout(architecture, tp, pp)
    if asked != found and args.attention_dp == 1:
        logger.warning("TP %d x PP %d does not divide this model: the server has TP %d x PP %d", *asked, *found)


def option_problems(options: Mapping[str, Any]) -> list[str]:
    """Return one message per unsupported SGLang flag.

    Args:
        options: Maps flag names without leading dashes to their values, or to None to check only the name.
    """
    known, found = parser()._option_string_actions, []
    for name, value in options.items():
        if name.startswith(HARMLESS) and f"--{name}" not in known:
            logger.warning("%s has no effect on Megatron rollouts", name)
        elif (ours := known.get(f"--{name}")) is None:
            found.append(f"{name}: Megatron rollouts do not support this flag; {_remedy(name, known)}")
        elif ours.choices and value is not None and value not in ours.choices:
            found.append(f"{name} {value}: the supported values are {', '.join(ours.choices)}; leave it out")
        elif name == "chat-template" and value is not None and not (value.endswith(".jinja") and Path(value).is_file()):
            found.append(f"{name} {value}: SGLang's named templates are not supported; give a .jinja file")
    return found


def _remedy(name: str, known: Iterable[str]) -> str:
    """Suggest the flag that was probably meant."""
    names = [flag.removeprefix("--") for flag in known]
    close = difflib.get_close_matches(name, names, n=1, cutoff=0.87) or [
        one for one in names if sorted(one) == sorted(name)
    ]
    meant = _OTHER_NAMES.get(name) or next(iter(close), None)
    return f"did you mean --{meant}?" if meant else "leave it out"


def layout(architecture: Architecture, tp: int, pp: int) -> tuple[int, int]:
    """Return (TP, PP) for `tp * pp` ranks, trading TP for PP if `tp` does not divide the model.

    Raises:
        ValueError: No layout fits. The message names the next smaller rank count that does.
    """
    for ranks in range(tp * pp, 0, -1):
        for stages in (n for n in range(pp, ranks + 1) if ranks % n == 0):
            if _fits(architecture, ranks // stages, stages):
                if ranks < tp * pp:
                    raise ValueError(f"{tp * pp} GPUs per server do not divide this model; {ranks} would")
                return ranks // stages, stages
    raise ValueError(
        f"{pp} pipeline stages of this model's {architecture.num_layers} layers: one would have no attention"
    )


def _fits(architecture: Architecture, tp: int, pp: int) -> bool:
    try:
        architecture.over(tp).check_parallel(tp=tp, pp=pp)
    except ValueError:
        return False
    delta = architecture.delta  # megatron-core's engine needs a layer with a KV cache in every stage.
    return delta is None or not any(delta.layers.issuperset(stage) for stage in architecture.stages(pp))


def model_problems(checkpoint: str, tp: int, pp: int, context_length: int | None) -> list[str]:
    """Return the reasons why this layout cannot serve the model, judged from its config.json."""
    try:
        architecture = read_architecture(checkpoint)
        layout(architecture, tp, pp)
        architecture.check_context("--context-length", context_length)
    except (ValueError, OSError) as error:
        return [str(error)]
    return []


def make_spec(args: argparse.Namespace) -> RolloutSpec:
    """Build the configuration of the ranks. Raise ConfigError for inconsistent sizes."""
    from megatron_rollout import device  # Imported late, so that option errors do not wait for torch.
    from megatron_rollout.model.fp8_layout import with_fp8

    architecture = read_architecture(args.model_path)
    precision = EngineConfig(fp8_weights=args.rollout_fp8_weights, true_on_policy=args.true_on_policy)
    architecture = with_fp8(architecture, args.model_path, precision)
    spec = attention_dp.fitting_spec(vars(args).get("attention_dp", 1), functools.partial(_spec, args, architecture))
    if device.on_gpu():
        architecture = architecture.with_attention_dp(spec.attention_dp)
        print(describe(architecture, spec.engine, spec.attention_tp, spec.pp), file=sys.stderr)
        budget = (args.mem_fraction_static or _SGLANG_FRACTION) * device.total_memory()
        _warn_if_slower(args, spec, with_draft_layer(architecture, spec.engine), budget)
    return spec


def _spec(args: argparse.Namespace, architecture: Architecture, groups: int) -> RolloutSpec:
    """Build the configuration for so many attention DP groups, each of TP x PP ranks."""
    from megatron_rollout import device
    from megatron_rollout.engine.speculation.support import without_unusable_drafts

    tp, pp = (args.tp_size, args.pp_size) if groups == 1 else (args.tp_size * args.pp_size // groups, 1)
    architecture = architecture.with_attention_dp(groups)
    drafting = EngineConfig.for_device("cuda", deterministic=args.deterministic, **speculation_settings(args))
    drafting = without_unusable_drafts(RolloutSpec(args.model_path, drafting, tp=tp, pp=pp)).engine
    loaded, kv_cache_gb = with_draft_layer(architecture, drafting), args.rollout_kv_cache_gb
    if args.mem_fraction_static and not kv_cache_gb and device.on_gpu():
        kv_cache_gb = _kv_cache_gb(args, loaded, tp, pp, device.total_memory())
    engine = EngineConfig.for_device(
        "cuda" if device.on_gpu() else "cpu",
        max_sequence_length=args.context_length or architecture.max_positions,
        kv_cache_management_mode=args.rollout_kv_mode,
        enable_prefix_caching=prefix_caching_from_flags(args.rollout_prefix_cache, args.disable_radix_cache),
        attention_backend=args.rollout_attention_backend,
        fp8_weights=args.rollout_fp8_weights,
        kv_cache_dtype="fp8_e4m3" if args.kv_cache_dtype == "fp8_e4m3" else "auto",
        deterministic=args.deterministic,
        true_on_policy=args.true_on_policy,
        return_routed_experts=args.enable_return_routed_experts,
        return_indexer_topk=args.enable_return_indexer_topk,
        max_requests=attention_dp.requests_per_group(args.max_running_requests, groups),
        buffer_size_gb=kv_cache_gb,
        speculative_algorithm=drafting.speculative_algorithm,
        speculative_num_steps=drafting.speculative_num_steps,
        sampling_noise=drafting.sampling_noise,
        one_shot_all_reduce=args.enable_torch_symm_mem and not (args.deterministic or args.true_on_policy),
    )
    if args.max_running_requests is None and device.on_gpu():
        engine = replace(engine, max_requests=default_max_requests(architecture, engine, tp=tp, pp=pp))
    engine = engine.with_chunk_size(attention_dp.tokens_per_group(args.chunked_prefill_size, groups))
    engine = replace(engine, max_requests=_max_requests(engine, architecture, tp, pp))
    if device.on_gpu():
        total, cache = device.total_memory(), engine.buffer_size_gb * 2**30
        source = f"a GPU of {total / 1e9:.0f} GB"
        room_for_cache(loaded, tp, pp, budget=total, source=source, needed=cache)
    if args.true_on_policy:
        raise_if(exact_problems(architecture, tp=args.tp_size, engine=engine))
    return RolloutSpec(
        hf_checkpoint=args.model_path,
        engine=engine,
        tp=tp * groups,
        pp=pp,
        attention_dp=groups,
        load_weights=args.load_format != "dummy",
        releasable_weights=args.enable_memory_saver,
        discard_weights=args.discard_weights_on_sleep,
        trust_remote_code=args.trust_remote_code,
        tokenizer_path=args.tokenizer_path,
    )


def _warn_if_slower(args: argparse.Namespace, spec: RolloutSpec, architecture: Architecture, budget: float) -> None:
    server = Server(
        args.model_path,
        architecture,
        spec.attention_tp,
        spec.pp,
        gpus_per_node=spec.tp * spec.pp // args.nnodes,
        attention_dp=max(1, args.dp_size),
        budget=budget,
        one_shot_all_reduce=args.enable_torch_symm_mem,
    )
    reasons, remedies = slowdowns(server)
    if reasons and args.node_rank == 0:
        logger.warning(
            "This server will probably be slower than SGLang: %s. In slime or Miles, try %s.",
            "; ".join(reasons),
            ", and ".join(remedies),
        )


def _max_requests(engine: EngineConfig, architecture: Architecture, tp: int, pp: int) -> int:
    """Limit the batch size so that Gated DeltaNet states use at most half the cache, and round it to a multiple of TP."""
    requests = engine.max_requests
    if (delta := architecture.delta) is not None:
        each = max(delta.state_gb(stage, tp) for stage in architecture.stages(pp))
        while requests * each > engine.buffer_size_gb / 2:
            requests //= 2
    requests = max(1, requests // tp) * tp
    if requests != engine.max_requests:
        logger.warning("this server decodes %d samples at once, not %d", requests, engine.max_requests)
    return requests


def _kv_cache_gb(args: argparse.Namespace, architecture: Architecture, tp: int, pp: int, total: int) -> float:
    """Return the GiB that --mem-fraction-static leaves for one rank's KV cache on a GPU with `total` bytes."""
    source = f"--mem-fraction-static {args.mem_fraction_static:g} of {total / 1e9:.0f} GB"
    return room_for_cache(architecture, tp, pp, budget=args.mem_fraction_static * total, source=source)


def make_settings(args: argparse.Namespace) -> FrontendSettings:
    """Return the HTTP server's settings from the parsed command line."""
    return FrontendSettings(
        host=args.host,
        token=args.api_key or None,
        admin_token=args.admin_api_key,
        tool_call_parser=args.tool_call_parser or "auto",
        request_timeout_s=args.request_timeout,
        return_top_p_token_ids=args.enable_return_top_p_token_ids,
        scale_prompt_logprobs=args.scale_prompt_logprobs,
        score_centering=args.enable_score_centering,
        served_model_name=args.served_model_name,
        await_weights=getattr(args, "await_weights", False),
        separate_reasoning=args.reasoning_parser is not None,
        inline_reasoning=args.reasoning_parser == _INLINE_PARSER,
        chat_template=Path(args.chat_template).read_text() if args.chat_template else None,
    )
