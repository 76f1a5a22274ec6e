"""Serve a model with Megatron behind the SGLang and OpenAI HTTP APIs.

This module parses the command line of `sglang.launch_server`. Flags with a counterpart are translated, tuning flags are
ignored with a warning, and all others are rejected in one error.
"""

from __future__ import annotations

import argparse
import bisect
import difflib
import functools
import logging
import os
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from fractions import Fraction
from pathlib import Path
from typing import Any

from megatron_rollout import __version__
from megatron_rollout.config.engine import ENGINE_FLAGS, EngineConfig
from megatron_rollout.config.flags import ConfigError, count, field_values, option_group, positive, raise_if
from megatron_rollout.distributed.ports import ADMIN_TOKEN_VARIABLE, TOKEN_VARIABLE, FrontendSettings
from megatron_rollout.engine.cache.cache_size import cache_size, default_max_requests
from megatron_rollout.http.chat.tools import INLINE_PARSER, REASONING_PARSERS, TOOL_CALL_PARSERS
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.exact.coverage import SLICES, exact_problems
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.model.hub import is_hub_name, local_checkpoint
from megatron_rollout.serve import attention_dp
from megatron_rollout.serve.costly_flags import flag_costs
from megatron_rollout.serve.ignored_flags import DIFFERENCES, HARMLESS, NO_WARNINGS, OTHER_NAMES, PARSED
from megatron_rollout.serve.memory import can_shard, describe, room_for_cache, with_draft_layer
from megatron_rollout.serve.rank_process import START_S
from megatron_rollout.serve.sglang_variables import Variables, read_variables, variable_problems
from megatron_rollout.serve.slowdowns import Server, slowdowns
from megatron_rollout.serve.speculation_flags import (
    BLOCK_DRAFTERS,
    NO_BLOCK_DRAFTERS,
    add_speculation_flags,
    speculation_settings,
    with_draft_defaults,
)
from megatron_rollout.serve.spelling import spelling_problems, with_dashes
from megatron_rollout.types import RolloutSpec

logger = logging.getLogger(__name__)

#: This is about SGLang's default for --mem-fraction-static.
_SGLANG_FRACTION = 0.85
#: The default of --watchdog-timeout. It also covers kernel compilation that the server cannot detect, or on other
#: nodes.
WATCHDOG_S = 330.0


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> None:  # type: ignore[override]
        raise ConfigError([message])

    def parse_known_args(self, args: Iterable[str] | None = None, namespace: Any = None) -> tuple[Any, list[str]]:
        words = [with_dashes(word, self._option_string_actions) for word in (sys.argv[1:] if args is None else args)]
        return super().parse_known_args(words, namespace)


def tokens(text: str) -> int:
    """Parse a number of tokens as SGLang does: 4096, 25.6k or 32Ki."""
    if not (match := re.fullmatch(r"(\d+(?:\.\d+)?)([kMGT]|[KMGT]i)", text.strip())):
        return int(text)
    base = 1024 if match[2].endswith("i") else 1000
    return int(Fraction(match[1]) * base ** (1 + "KMGT".index(match[2][0].upper())))


def parser() -> argparse.ArgumentParser:
    """Build the parser. Many flags have both SGLang's name and the trainer's."""
    arg_parser = _Parser(prog="megatron-rollout-server", description=__doc__.splitlines()[0], allow_abbrev=False)
    arg_parser.add_argument("--version", action="version", version=f"megatron-rollout {__version__}")
    add = option_group(arg_parser, "Model and memory")
    add("--model-path --model --hf-checkpoint", str, "Checkpoint directory, or its Hub name.", required=True)
    add("--tokenizer-path --tokenizer", str, "Tokenizer directory or Hub name (default: the checkpoint's tokenizer).")
    add("--trust-remote-code", None, "Allow custom tokenizer code from the checkpoint.")
    add("--load-format", ("auto", "safetensors", "dummy"), "With dummy, wait for an update and load nothing.", "auto")
    add("--dtype", ("auto", "bfloat16"), "The type of the weights, which is bfloat16 on GPUs and float32 on the CPU.")
    add(
        "--context-length --max-context-length",
        tokens,
        "Maximum length of prompt plus response (default: the model's).",
    )
    add(
        "--mem-fraction-static",
        float,
        "Fraction of GPU memory for weights and KV cache, unless --rollout-kv-cache-gb is set.",
    )
    add("--max-total-tokens", tokens, "Shrink the KV cache of each attention DP group to this many tokens.")
    add("--max-running-requests-cap", int, "Upper bound on --max-running-requests, also on its default.")
    add("--enable-memory-saver", None, "Allow releasing and restoring the weights' memory.")
    add("--discard-weights-on-sleep", None, "Keep no host copy of released weights. Each wake needs a full update.")
    add = option_group(arg_parser, "Layout")
    add("--tp-size --tp --tensor-parallel-size --tensor-model-parallel-size", int, "Tensor-parallel size.", 1)
    add("--pp-size --pp --pipeline-parallel-size --pipeline-model-parallel-size", int, "Pipeline-parallel size.", 1)
    add("--rollout-pipeline-model-parallel-size", int, "Rearrange the TP x PP ranks into this many stages.")
    groups = "Divide the TP ranks of an MoE model into this many groups, each with its own requests and KV cache."
    add("--attn-dp-size --attention-data-parallel-size", int, groups, 1)
    add("--enable-dp-attention", None, "With --dp-size, the form of --attn-dp-size before SGLang 1.0.")
    add("--dp-size --dp --data-parallel-size", int, "Number of groups for --enable-dp-attention.", 1)
    add("--ep-size --ep --expert-parallel-size", int, "Ignored. MoE experts are sharded across the TP ranks.", 1)
    add("--enable-torch-symm-mem", None, "Ignored. All-reduces use NCCL.")
    add_speculation_flags(arg_parser)
    for flag in ENGINE_FLAGS:
        flag.add_to(arg_parser, "Engine", "server")
    add = option_group(arg_parser, "Engine")
    add("--cuda-graph-backend-decode", str, "The value disabled means --disable-cuda-graph. Others have no effect.")
    add(
        "--cuda-graph-backend-prefill",
        str,
        "Ignored, since slime and Miles set it in colocated runs for SGLang's sake.",
    )
    add("--disable-piecewise-cuda-graph", None, "Ignored, as an earlier name of --cuda-graph-backend-prefill disabled.")
    add = option_group(arg_parser, "HTTP")
    add("--host", str, "Address to listen on. Protect any address other than loopback with --api-key.", "127.0.0.1")
    add("--port", int, "Port to listen on (default: any free port).", 0)
    token = os.environ.get(TOKEN_VARIABLE)
    add("--api-key", str, f"Bearer token that callers must send (default: ${TOKEN_VARIABLE}).", token)
    admin = f"Separate bearer token for control routes and weight updates (default: ${ADMIN_TOKEN_VARIABLE})."
    add("--admin-api-key", str, admin, os.environ.get(ADMIN_TOKEN_VARIABLE))
    add("--served-model-name", str, "The model's name in responses (default: that of its directory).")
    add("--chat-template", str, "Jinja file that chats are rendered with (default: the model's own template).")
    add("--tool-call-parser", ("auto", *TOOL_CALL_PARSERS), "Parse only this tool call format (default: detect it).")
    add("--reasoning-parser", REASONING_PARSERS, "Return reasoning separately, in `reasoning_content`.")
    stall = "Seconds without a generated token after which waiting calls get status 504 (default: 3600)."
    add("--request-timeout --rollout-request-timeout", float, stall)
    add("--await-weights", None, "Answer generation calls with 503 until the first weight update.")
    add("--enable-return-top-p-token-ids", None, "Return each token's top-p set if top_p < 1, as slime expects.")
    add("--enable-score-centering", None, "Return binary top logprobs and those of each top-p set, as slime expects.")
    add("--scale-prompt-logprobs", None, "Apply the sampling temperature to prompt logprobs too. SGLang does not.")
    add = option_group(arg_parser, "Process")
    add("--base-gpu-id", int, "The first GPU of this node's ranks, among the visible ones.", 0)
    add("--gpu-id-step", int, "The distance between the GPUs of two ranks.", 1)
    add("--nnodes", int, "Number of nodes that the server spans.", 1)
    add("--node-rank", int, "Rank of this node.", 0)
    add("--dist-init-addr --nccl-init-addr", str, "HOST:PORT for the rendezvous of the nodes.")
    add("--random-seed --seed", int, "Process RNG seed (default: 1). For repeatable samples, give requests a seed.", 1)
    add("--gated-launch-port", int, "Use no GPU memory until this port receives POST /gate/activate.")
    add("--watchdog-timeout", float, "Seconds in one step after which the server prints stacks and exits.", WATCHDOG_S)
    add("--dist-timeout", float, "Seconds that ranks wait for each other in a collective, at least 60.", START_S)
    add("--end-with-parent", None, "Exit when the parent process exits.")
    add(NO_WARNINGS, None, "Do not warn about the flags of SGLang that the server ignores.")
    add("--faults-from-stdin", None, argparse.SUPPRESS)
    arg_parser.set_defaults(variables=Variables(), attention_dp=1)  # `parse` fills these in.
    return arg_parser


def parse(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the command line. Raise ConfigError listing all unsupported flags and model features."""
    arg_parser = parser()
    args, rest = arg_parser.parse_known_args(argv)
    names = [word.partition("=")[0].removeprefix("--").replace("_", "-") for word in rest if word.startswith("--")]
    names += [name for name in PARSED if getattr(args, name.replace("-", "_"))]
    options = dict.fromkeys(names) | {
        "chat-template": args.chat_template,
        "speculative-algorithm": args.speculative_algorithm,
    }
    problems = [f"--{line}" for line in option_problems(options, warn=not args.log_no_ignored_flags)]
    problems += [*spelling_problems(argv, arg_parser._option_string_actions), *variable_problems(os.environ)]
    if not 0 <= (args.mem_fraction_static or 0) <= 1:
        problems.append(f"--mem-fraction-static {args.mem_fraction_static:g}: must be between 0 and 1")
    if args.dp_size != 1 and not args.enable_dp_attention:
        problems.append(f"--dp-size {args.dp_size}: a server is one replica; start more servers")
    for name in ("gpu_id_step", "max_total_tokens", "max_running_requests_cap"):
        if (value := getattr(args, name)) is not None:
            problems += count.problems(f"--{name.replace('_', '-')}", value)
    _settle_timeouts(args)
    args.rollout_drafts &= not args.no_rollout_drafts
    args.disable_cuda_graph |= args.cuda_graph_backend_decode == "disabled"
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
        sizes = args.tp_size, args.pp_size, args.context_length
        problems += model_problems(args.model_path, *sizes, exact=args.true_on_policy)
    raise_if(problems)
    args.variables = read_variables(os.environ, true_on_policy=args.true_on_policy)
    _settle_layout(args, read_architecture(args.model_path))
    return args


def _settle_timeouts(args: argparse.Namespace) -> None:
    """Replace a --watchdog-timeout or --dist-timeout that is not a positive number with its default, and warn."""
    for name, default in (("watchdog_timeout", WATCHDOG_S), ("dist_timeout", START_S)):
        for problem in positive.problems(f"--{name.replace('_', '-')}", getattr(args, name)):
            logger.warning("%s; the server uses %g", problem, default)
            setattr(args, name, default)


def _settle_layout(args: argparse.Namespace, architecture: Architecture) -> None:
    """Adjust the parallel layout in `args` to the model, and warn about what had to change.

    `attention_dp` becomes the number of groups that can be used. TP and PP become a layout that works without groups.
    """
    asked = tp, pp = args.tp_size, args.pp_size
    if args.dp_size == 1:
        args.dp_size = args.attn_dp_size
    elif args.attn_dp_size not in (1, args.dp_size):
        logger.warning("--attn-dp-size %d has no effect beside --dp-size %d", args.attn_dp_size, args.dp_size)
    args.attention_dp = groups = args.dp_size
    reason = attention_dp.obstacle(architecture, tp=tp, pp=pp, groups=groups, deterministic=args.deterministic)
    reason = reason or ("--true-on-policy does not cover it" if args.true_on_policy else None)
    if groups != 1 and reason:
        attention_dp.warn_ignored(groups, reason)
        args.attention_dp = 1
    args.tp_size, args.pp_size = chosen = layout(architecture, tp, pp, exact=args.true_on_policy)
    if asked != chosen and args.attention_dp == 1:
        why = "does not support --true-on-policy" if can_shard(architecture, tp, pp) else "does not divide this model"
        logger.warning("TP %d x PP %d %s, so the server uses TP %d x PP %d instead", *asked, why, *chosen)


def option_problems(options: Mapping[str, Any], *, warn: bool = True) -> list[str]:
    """Return one message per unsupported SGLang flag.

    Args:
        options: Maps flag names without leading dashes to their values, or to None to check only the name.
        warn: Log a warning for each ignored flag. Pass False for flags that the user has not set.
    """
    known, problems = parser()._option_string_actions, []
    for name, value in options.items():
        if name in PARSED or (name.startswith(HARMLESS) and f"--{name}" not in known):
            differs = next((f": {text}" for start, text in DIFFERENCES.items() if re.match(start, name)), "")
            if warn:
                logger.warning("%s has no effect on Megatron rollouts%s", name, differs)
        elif (action := known.get(f"--{name}")) is None:
            problems.append(f"{name}: Megatron rollouts do not support this flag; {_remedy(name, known)}")
        elif action.choices and value is not None and value not in action.choices:
            problems.append(f"{name} {value}: the supported values are {', '.join(action.choices)}; leave it out")
        elif name == "chat-template" and value is not None and not (value.endswith(".jinja") and Path(value).is_file()):
            problems.append(f"{name} {value}: SGLang's named templates are not supported; give a .jinja file")
        elif name == "speculative-algorithm" and str(value).upper() in BLOCK_DRAFTERS:
            problems.append(f"{name} {value}: {NO_BLOCK_DRAFTERS}")
    return problems


def _remedy(name: str, known: Iterable[str]) -> str:
    """Return the advice for an unsupported flag: the flag that was probably meant, or to leave it out."""
    names = [flag.removeprefix("--") for flag in known]
    close = difflib.get_close_matches(name, names, n=1, cutoff=0.87)
    close += [candidate for candidate in names if sorted(candidate) == sorted(name)]
    meant = OTHER_NAMES.get(name) or next(iter(close), None)
    if not meant and name.startswith("rollout-"):  # A newer launcher may have passed it.
        return f"leave it out, or upgrade this server from {__version__}"
    return f"did you mean --{meant}?" if meant else "leave it out"


def layout(architecture: Architecture, tp: int, pp: int, *, exact: bool = False) -> tuple[int, int]:
    """Return a (TP, PP) layout of `tp * pp` ranks that fits the model, trading TP for PP if `tp` does not divide it.

    With `exact` (--true-on-policy), TP must also divide `SLICES`.

    Raises:
        ValueError: No layout fits. The message names the next smaller rank count that does.
    """
    for ranks in range(tp * pp, 0, -1):
        for stages in (n for n in range(pp, ranks + 1) if ranks % n == 0):
            if can_shard(architecture, ranks // stages, stages) and not (exact and SLICES % (ranks // stages)):
                if ranks < tp * pp:
                    raise ValueError(f"{tp * pp} GPUs per server do not divide this model; {ranks} would")
                return ranks // stages, stages
    raise ValueError(
        f"this model's {architecture.num_layers} layers cannot be split into {pp} pipeline stages, because a stage "
        "would have no attention layer"
    )


def model_problems(checkpoint: str, tp: int, pp: int, context_length: int | None, *, exact: bool = False) -> list[str]:
    """Return the reasons why this layout cannot serve the model, according to its config.json."""
    try:
        architecture = read_architecture(checkpoint)
        layout(architecture, tp, pp, exact=exact)
        architecture.check_context("--context-length", context_length)
    except (ValueError, OSError) as error:
        return [str(error)]
    return []


def make_spec(args: argparse.Namespace) -> RolloutSpec:
    """Build the configuration of the ranks. Raise ConfigError for inconsistent sizes."""
    from megatron_rollout.model.fp8_layout import with_fp8
    from megatron_rollout.runtime import device  # Imported late, so that option errors do not wait for torch.

    architecture = read_architecture(args.model_path)
    precision = EngineConfig(fp8_weights=args.rollout_fp8_weights, true_on_policy=args.true_on_policy)
    architecture = with_fp8(architecture, args.model_path, precision)
    spec = attention_dp.fitting_spec(args.attention_dp, functools.partial(_spec, args, architecture))
    default_requests = 0
    if device.on_gpu():
        architecture = architecture.with_attention_dp(spec.attention_dp)
        unchunked = replace(spec.engine, max_tokens=None)
        default_requests = default_max_requests(architecture, unchunked, tp=spec.attention_tp, pp=spec.pp)
        print(describe(architecture, spec.engine, spec.attention_tp, spec.pp), file=sys.stderr)
        budget = (args.mem_fraction_static or _SGLANG_FRACTION) * device.total_memory()
        _warn_if_slower(args, spec, with_draft_layer(architecture, spec.engine), budget)
    if (costs := "; ".join(flag_costs(args, spec.engine, default_requests, WATCHDOG_S))) and args.node_rank == 0:
        logger.warning("These flags cost time on this server: %s. Remove those that only SGLang needs.", costs)
    return spec


def _spec(args: argparse.Namespace, architecture: Architecture, groups: int) -> RolloutSpec:
    """Build the ranks' configuration for a server that is divided into `groups` attention DP groups."""
    from megatron_rollout.engine.speculation.support import without_unusable_drafts
    from megatron_rollout.runtime import device

    tp, pp = (args.tp_size, args.pp_size) if groups == 1 else (args.tp_size * args.pp_size // groups, 1)
    architecture = architecture.with_attention_dp(groups)
    drafting = EngineConfig.for_device("cuda", deterministic=args.deterministic, **speculation_settings(args))
    drafting = without_unusable_drafts(RolloutSpec(args.model_path, drafting, tp=tp, pp=pp)).engine
    loaded, kv_cache_gb = with_draft_layer(architecture, drafting), args.rollout_kv_cache_gb
    if args.mem_fraction_static and not kv_cache_gb and device.on_gpu():
        kv_cache_gb = _kv_cache_gb(args, loaded, tp, pp, device.total_memory())
    settings = field_values(ENGINE_FLAGS, args, "server") | dict(
        max_sequence_length=args.context_length or architecture.max_positions,
        max_requests=attention_dp.requests_per_group(args.max_running_requests, groups),
        max_tokens=None,  # It is set below, since it must be at least `max_requests`.
        buffer_size_gb=kv_cache_gb,
        kv_cache_dtype=None if args.kv_cache_dtype in ("bfloat16", "bf16") else args.kv_cache_dtype,
        logprobs_mode="raw_logprobs" if args.variables.raw_logprobs else None,
        speculative_algorithm=drafting.speculative_algorithm,
        speculative_num_steps=drafting.speculative_num_steps,
    )
    engine = EngineConfig.for_device("cuda" if device.on_gpu() else "cpu", **settings)
    engine = with_draft_defaults(engine, args)
    if args.max_running_requests is None and device.on_gpu():
        engine = replace(engine, max_requests=default_max_requests(architecture, engine, tp=tp, pp=pp))
    if cap := attention_dp.requests_per_group(args.max_running_requests_cap, groups):
        engine = replace(engine, max_requests=min(cap, engine.max_requests))
    engine = engine.with_chunk_size(attention_dp.tokens_per_group(args.chunked_prefill_size, groups))
    engine = replace(engine, max_requests=_max_requests(engine, architecture, tp, pp))
    if limit := args.max_total_tokens:
        engine = _with_cache_of(limit, engine, architecture, tp, pp)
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
        groups_flag="--sglang-dp-size" if args.enable_dp_attention else "--sglang-attn-dp-size",
    )
    reasons, remedies = slowdowns(server)
    if reasons and args.node_rank == 0:
        logger.warning(
            "This server will probably be slower than SGLang: %s. In slime or Miles, try %s.",
            "; ".join(reasons),
            ", and ".join(remedies),
        )


def _max_requests(engine: EngineConfig, architecture: Architecture, tp: int, pp: int) -> int:
    """Limit the batch size so that recurrent states use at most half the cache, and round it to a multiple of TP."""
    requests, each = engine.max_requests, architecture.state_gb(tp, pp)
    while requests * each > engine.buffer_size_gb / 2:
        requests //= 2
    requests = max(1, requests // tp) * tp
    if requests != engine.max_requests:
        logger.warning(
            "this server runs at most %d requests at once instead of %d: the number must be a multiple of TP, "
            "and recurrent states may take at most half the cache",
            requests,
            engine.max_requests,
        )
    return requests


def _with_cache_of(limit: int, engine: EngineConfig, architecture: Architecture, tp: int, pp: int) -> EngineConfig:
    """Apply --max-total-tokens: shrink the KV cache to the fewest blocks that hold `limit` tokens plus draft tokens."""

    def holds(kib: int) -> bool:
        try:
            size = cache_size(architecture, replace(engine, buffer_size_gb=kib / 2**20), tp=tp, pp=pp)
        except ValueError:  # The recurrent states do not fit.
            return False
        return size.blocks * engine.block_size_tokens >= limit + engine.lookahead

    current_kib = int(engine.buffer_size_gb * 2**20)
    needed_kib = bisect.bisect_left(range(current_kib), True, key=holds)
    return replace(engine, buffer_size_gb=needed_kib / 2**20) if needed_kib < current_kib else engine


def _kv_cache_gb(args: argparse.Namespace, architecture: Architecture, tp: int, pp: int, total: int) -> float:
    """Return the GiB that --mem-fraction-static leaves for one rank's KV cache on a GPU with `total` bytes."""
    source = f"--mem-fraction-static {args.mem_fraction_static:g} of {total / 1e9:.0f} GB"
    return room_for_cache(architecture, tp, pp, budget=args.mem_fraction_static * total, source=source)


def make_settings(args: argparse.Namespace) -> FrontendSettings:
    return FrontendSettings(
        host=args.host,
        token=args.api_key or None,
        admin_token=args.admin_api_key or None,
        tool_call_parser=args.tool_call_parser or "auto",
        request_timeout_s=args.request_timeout,
        health_timeout_s=args.variables.health_timeout_s or args.watchdog_timeout,
        max_new_tokens=args.variables.max_new_tokens,
        return_top_p_token_ids=args.enable_return_top_p_token_ids,
        scale_prompt_logprobs=args.scale_prompt_logprobs,
        score_centering=args.enable_score_centering,
        served_model_name=args.served_model_name,
        await_weights=args.await_weights,
        separate_reasoning=args.reasoning_parser is not None,
        inline_reasoning=args.reasoning_parser == INLINE_PARSER,
        chat_template=Path(args.chat_template).read_text() if args.chat_template else None,
    )
