"""Describe how much slower the given flags make this server. Scripts often have them as workarounds for SGLang."""

from __future__ import annotations

import argparse
from collections.abc import Iterator

from megatron_rollout.config.engine import DEFAULT_MAX_TOKENS, EngineConfig


def flag_costs(
    args: argparse.Namespace, engine: EngineConfig, default_requests: int, watchdog_s: float
) -> Iterator[str]:
    """Yield each flag that makes the server slower than its default, with its effect.

    `default_requests` and `watchdog_s` are the server's values without --max-running-requests and --watchdog-timeout.
    """
    if engine.cuda_graph_impl == "none":
        flag = "--cuda-graph-backend-decode disabled" if args.cuda_graph_backend_decode == "disabled" else ""
        yield f"{flag or '--disable-cuda-graph'} makes every step launch its kernels one by one"
    elif not engine.use_cuda_graphs_for_non_decode_steps:
        yield "--disable-prefill-cuda-graph makes each step that admits a prompt or a turn run without a CUDA graph"
    if engine.async_scheduling is False:
        yield "--disable-overlap-schedule leaves the GPU idle while the next step is scheduled"
    if not engine.prefix_caching:
        flag = "--disable-radix-cache" if args.disable_radix_cache else "--enable-deterministic-inference"
        yield f"{flag} turns the prefix cache off, so that every sample and turn prefills its whole prompt"
    if args.max_running_requests is not None and engine.max_requests < default_requests:
        yield f"--max-running-requests lets {engine.max_requests} samples of an engine run at once, not {default_requests}"
    if (args.chunked_prefill_size or 0) > 0 and (engine.max_tokens or 0) < DEFAULT_MAX_TOKENS:
        yield f"--chunked-prefill-size lets a step prefill {engine.max_tokens} tokens, not {DEFAULT_MAX_TOKENS}"
    if args.watchdog_timeout > watchdog_s:
        yield f"--watchdog-timeout ends a hung server after {args.watchdog_timeout:g} s, not {watchdog_s:g} s"
