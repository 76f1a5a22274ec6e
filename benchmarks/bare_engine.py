"""The baseline: megatron-core's dynamic engine in one process, with its own sampling, attention and CUDA graphs."""

from __future__ import annotations

import multiprocessing
import time
from dataclasses import dataclass
from typing import Any

# This timeout applies to startup, including kernel compilation, and to each pass over the requests.
DEADLINE_S = 600.0


@dataclass(frozen=True)
class Work:
    """The prompts, and the number of tokens to generate for each."""

    prompts: list[list[int]]
    outputs: list[int]


class BareEngine:
    """Runs megatron-core's engine in a subprocess, with random weights for `checkpoint` and an `EngineConfig`."""

    def __init__(self, checkpoint: str, engine: Any) -> None:
        context = multiprocessing.get_context("spawn")
        self._pipe, there = context.Pipe()
        self._process = context.Process(target=_serve, args=(there, checkpoint, engine), daemon=True)
        self._process.start()
        there.close()

    def attention(self) -> str:
        """Wait for the engine to start, and return the name of its attention backend."""
        return str(self._answer())

    def run(self, work: Work) -> tuple[float, float]:
        """Submit all of `work` at once, with logprobs, and return the wall-clock and CPU seconds."""
        self._pipe.send(work)
        seconds, processor = self._answer()
        return seconds, processor

    def _answer(self) -> Any:
        """Return the next reply. Raise RuntimeError if the process exited, or TimeoutError if it hangs."""
        if not self._pipe.poll(DEADLINE_S):
            raise TimeoutError(f"the bare engine did not answer within {DEADLINE_S:g} s")
        try:
            return self._pipe.recv()
        except EOFError:
            self._process.join(10)
            raise RuntimeError(f"the bare engine ended with exit code {self._process.exitcode}") from None

    def close(self) -> None:
        """End the process; its memory is free afterwards."""
        self._process.kill()
        self._process.join(30)


def _serve(pipe: Any, checkpoint: str, engine: Any) -> None:
    import warnings

    warnings.filterwarnings("ignore")
    from megatron.core.inference.sampling_params import SamplingParams

    driven, attention = _build(checkpoint, engine)
    pipe.send(attention)
    while True:
        try:
            work: Work = pipe.recv()
        except EOFError:
            return
        start, processor = time.perf_counter(), time.process_time()
        for i, (prompt, tokens) in enumerate(zip(work.prompts, work.outputs, strict=True)):
            sampling = SamplingParams(
                num_tokens_to_generate=tokens, termination_id=-1, return_log_probs=True, skip_prompt_log_probs=True
            )
            driven.add_request(i, prompt, sampling)
        while driven.has_unfinished_requests():
            driven.step_modern()
        pipe.send((time.perf_counter() - start, time.process_time() - processor))


def _build(checkpoint: str, engine: Any) -> tuple[Any, str]:
    """Return the engine and the name of its attention backend."""
    import torch
    import torch.distributed as dist

    from megatron_rollout import device

    device.setup_process()
    from megatron.core.inference.contexts import DynamicInferenceContext
    from megatron.core.inference.engines.dynamic_engine import DynamicInferenceEngine
    from megatron.core.inference.model_inference_wrappers.gpt.gpt_inference_wrapper import GPTInferenceWrapper
    from megatron.core.inference.text_generation_controllers.text_generation_controller import TextGenerationController

    from megatron_rollout.compat.frozen.dynamic_engine import inference_config
    from megatron_rollout.distributed.parallel import init_megatron, init_world
    from megatron_rollout.model.build import build_model, randomize, transformer_config
    from megatron_rollout.model.hf_config import read_architecture

    init_world(dist.HashStore(), rank=0, world_size=1)
    init_megatron()
    attention = _attention()
    architecture = read_architecture(checkpoint)
    graphs: dict[str, Any] = {}
    if device.on_gpu():  # megatron-core creates its own graph managers if the model's config asks for them.
        graphs = dict(cuda_graph_impl="local", inference_cuda_graph_scope="block")
    config = transformer_config(architecture, dtype=getattr(torch, engine.dtype), **graphs)
    model = build_model(architecture, config, max_sequence_length=engine.max_sequence_length + 1).eval()
    randomize(model, seed=0)
    context = DynamicInferenceContext(config, inference_config(engine, graphs=bool(graphs), groups=None))
    controller = TextGenerationController(GPTInferenceWrapper(model, context), _NoTokenizer())
    return DynamicInferenceEngine(controller=controller, context=context), attention


def _attention() -> str:
    """Select FlashAttention if it is installed, as megatron-core would, and otherwise our fallback."""
    from megatron_rollout.compat.frozen import attention_backends

    try:
        return attention_backends.install("flash")
    except ValueError:
        return attention_backends.install("auto")


class _NoTokenizer:
    """A stub tokenizer, since prompts and responses are token ids."""

    eod = -1

    def detokenize(self, *args: Any, **kwargs: Any) -> str:
        return ""
