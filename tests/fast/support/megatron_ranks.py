"""Code that runs inside the test ranks: layouts, engines and trainer ranks, kept from one test to the next."""

from __future__ import annotations

import os
import sys
import warnings
from typing import Any


def use_layout(tp: int = 1, pp: int = 1, cp: int = 1) -> None:
    """Initialize megatron-core's process groups, rebuilding them if the layout has changed."""
    import logging

    warnings.filterwarnings("ignore")
    logging.getLogger("megatron").setLevel(logging.ERROR)
    from megatron_rollout.runtime import device

    device.setup_process(local_rank=int(os.environ.get("LOCAL_RANK", device.device().index or 0)))
    from megatron.core import parallel_state

    from megatron_rollout.distributed.parallel import init_megatron

    if parallel_state.model_parallel_is_initialized():
        current = (
            parallel_state.get_tensor_model_parallel_world_size(),
            parallel_state.get_pipeline_model_parallel_world_size(),
            parallel_state.get_context_parallel_world_size(),
        )
        if current == (tp, pp, cp):
            return
        parallel_state.destroy_model_parallel()
        from megatron.core.tensor_parallel.random import get_cuda_rng_tracker

        get_cuda_rng_tracker().reset()
    init_megatron(tp=tp, pp=pp, cp=cp)


def build_rank(
    checkpoint: str,
    *,
    tp: int = 1,
    pp: int = 1,
    attention_dp: int = 1,
    sequence_parallel: bool = False,
    tokenizer: Any = None,
    load_weights: bool = True,
    releasable_weights: bool = False,
    **engine: Any,
) -> Any:
    """Build a `RolloutRank` on `checkpoint`. `engine` holds fields of its `EngineConfig`."""
    from megatron_rollout.config.engine import EngineConfig
    from megatron_rollout.rank.rollout_rank import RolloutRank
    from megatron_rollout.types import RolloutSpec

    use_layout(tp // attention_dp, pp)
    options: dict[str, Any] = dict(max_sequence_length=128, max_requests=16, buffer_size_gb=0.02) | engine
    spec = RolloutSpec(
        checkpoint,
        EngineConfig.for_device("cpu", **options),
        tp=tp,
        pp=pp,
        attention_dp=attention_dp,
        sequence_parallel=sequence_parallel,
        load_weights=load_weights,
        releasable_weights=releasable_weights,
    )
    rank = RolloutRank(spec)
    use_tokenizer(rank.engine, tokenizer)
    return rank


def use_tokenizer(engine: Any, tokenizer: Any) -> None:
    """Replace the tokenizer of an engine, since the tiny checkpoints have none."""
    from megatron_rollout.engine.grammar.compiler import Grammars
    from megatron_rollout.engine.token_bytes import TokenBytes

    engine.tokenizer = tokenizer
    engine._token_bytes = TokenBytes(tokenizer)
    engine.grammars = Grammars(tokenizer, engine.architecture.vocab_size, engine.architecture.eos_token_ids)
    if engine.built:
        engine.runner.constraints.grammars = engine.grammars


def start_loop(rank: Any) -> Any:
    """Start and return the step loop of `rank`. Stop it with `end`."""
    import torch.distributed as dist

    from megatron_rollout.rank.step_loop import StepLoop

    rank.do_exit = sys.exit  # SystemExit ends the thread silently.
    loop = StepLoop(rank, dist.HashStore(), name="test")
    loop.start()
    return loop


def end(loop: Any) -> None:
    """Stop the step loop on all ranks through the leader."""
    loop.call("exit")
    loop.join(60.0)


def drain(engine: Any, limit: int = 2000) -> dict[str, Any]:
    """Step the engine until it is idle, and return the outputs by request id."""
    outputs: dict[str, Any] = {}
    for _ in range(limit):
        if not engine.has_work:
            return outputs
        for output in engine.step().finished:
            outputs[output.request_id] = output
    raise AssertionError(f"the engine still has work after {limit} steps")
