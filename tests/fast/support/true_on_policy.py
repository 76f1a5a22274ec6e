"""Compare rollout with training in Triton's interpreter. test_true_on_policy.py runs this as a subprocess.

    TRITON_INTERPRET=1 python true_on_policy.py CHECKPOINT logprobs|gradients

`logprobs` prints JSON. "exact" says for each batching whether all logprobs are equal, "ordinary" is their largest
difference without --true-on-policy, and "tokens" is their number. `gradients` prints the relative difference between
the gradients with and without the option.
"""

from __future__ import annotations

import json
import math
import sys
from typing import Any

TEMPERATURES = (1.0, 0.7, 1.3)
# The trainer's micro-batch settings, all of which differ from the engine's batching.
CUTS: dict[str, dict[str, Any]] = {
    "packed": {"use_dynamic_batch_size": True, "max_tokens_per_gpu": 90},
    "padded": {"micro_batch_size": 2, "qkv_format": "bshd"},
}


def mend_interpreter() -> None:
    """Patch Triton's interpreter so that it runs our kernels.

    - Triton 3.6 calls int() on one-element arrays, which numpy 2.4 rejects.
    - It patches its language again for each launch, which takes longer than the kernels.
    - megatron-core queries the GPU.
    - On some CPUs, numpy's float32 matmul rounds a row differently depending on its position in the tile. Tensor cores
      do not, so the product is computed in double precision.
    """
    import numpy as np
    from megatron.core.transformer.custom_layers import batch_invariant_kernels
    from triton.runtime import interpreter

    batch_invariant_kernels.get_compute_units = lambda: 4

    def dot(self: Any, a: Any, b: Any, d: Any, *_: Any) -> Any:
        product = np.matmul(a.data, b.data, dtype=np.float64).astype(d.data.dtype)
        return interpreter.TensorHandle(product + d.data, d.dtype.scalar)

    interpreter.InterpreterBuilder.create_dot = dot
    patch = interpreter._patch_lang_tensor

    def mended(tensor: Any, scope: Any) -> None:
        patch(tensor, scope)
        scope.set_attr(tensor, "__index__", lambda self: int(self.handle.data.item()))

    interpreter._patch_lang_tensor = mended
    patch_language, scopes = interpreter._patch_lang, {}

    def patched_once(function: Any) -> Any:
        if (module := function.__module__) not in scopes:
            scopes[module] = patch_language(function)
        return interpreter._LangPatchScope()  # There is nothing to restore.

    interpreter._patch_lang = patched_once


def rollout(checkpoint: str, exact: bool) -> list[tuple[float, Any]]:
    """Return (temperature, output) of requests that arrive in waves, so that the batch keeps changing."""
    from megatron_ranks import build_rank
    from tiny_models import random_prompts

    from megatron_rollout.types import GenerationRequest, SamplingParams

    engine = build_rank(checkpoint, block_size_tokens=64, buffer_size_gb=0.002, true_on_policy=exact).engine
    prompts, found, sent = random_prompts(7, longest=70), {}, 0
    for wave in (1, 4, 2):
        for _ in range(wave):
            sampling = SamplingParams(
                temperature=TEMPERATURES[sent % 3],
                max_new_tokens=4 + sent,
                seed=sent,
                top_logprobs=2 * (sent == 3),  # This must not affect the other requests in the batch.
            )
            engine.add(GenerationRequest(str(sent), tuple(prompts[sent]), sampling))
            sent += 1
        for _ in range(2):
            found |= {o.request_id: o for o in engine.step().finished}
    while engine.has_work:
        found |= {o.request_id: o for o in engine.step().finished}
    engine.suspend()
    return [(TEMPERATURES[i % 3], found[str(i)]) for i in range(sent)]


def both_logprobs(trainer: Any, outputs: list[tuple[float, Any]], **cut: Any) -> tuple[list[float], list[float]]:
    """Return the rollout's and the trainer's logprobs of every token."""
    from dataclasses import replace

    rollout, training, spec = [], [], trainer.spec
    for temperature in TEMPERATURES:
        mine = [output for t, output in outputs if t == temperature]
        trainer.spec = replace(spec, temperature=temperature, **cut)
        shard = {
            "tokens": [[*o.prompt_ids, *o.output_ids] for o in mine],
            "response_lengths": [len(o.output_ids) for o in mine],
        }
        for output, recomputed in zip(mine, trainer.logprobs(shard), strict=True):
            rollout += output.logprobs
            training += recomputed.tolist()
    trainer.spec = spec
    assert all(map(math.isfinite, rollout + training))
    return rollout, training


def logprobs(checkpoint: str) -> dict[str, Any]:
    from value_model_support import build

    outputs = rollout(checkpoint, exact=True)
    trainers = {exact: build(checkpoint, "actor", true_on_policy=exact) for exact in (True, False)}
    exact = {name: both_logprobs(trainers[True], outputs, **cut) for name, cut in CUTS.items()}
    ordinary = both_logprobs(trainers[False], rollout(checkpoint, exact=False), **CUTS["packed"])
    return {
        "exact": {name: ours == theirs for name, (ours, theirs) in exact.items()},
        "ordinary": max(abs(a - b) for a, b in zip(*ordinary, strict=True)),
        "tokens": sum(len(output.output_ids) for _, output in outputs),
    }


def gradients(checkpoint: str) -> float:
    import value_model_support

    found = []
    for exact in (True, False):
        trainer = value_model_support.build(checkpoint, "actor", true_on_policy=exact, **value_model_support.PACKED)
        trainer.forward_backward(value_model_support.batch())
        found.append(value_model_support.gradients(trainer))
    return value_model_support.relative(*found)


def main() -> None:
    import torch.distributed as dist
    from megatron_ranks import use_layout

    from megatron_rollout.distributed.parallel import init_world

    init_world(dist.HashStore(), rank=0, world_size=1)
    use_layout()
    mend_interpreter()
    checkpoint, part = sys.argv[1:]
    print(json.dumps({"logprobs": logprobs, "gradients": gradients}[part](checkpoint)))


if __name__ == "__main__":
    main()
