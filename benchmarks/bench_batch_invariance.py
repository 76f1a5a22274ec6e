"""Which of the fast kernels give a token the same bits in batches of every size.

    python benchmarks/bench_batch_invariance.py      # needs a GPU

The last line is JSON: for each kernel, the share of the values of four tokens that differ between a batch of 4 and
batches of 16, 256 and 4,096. A kernel with only zeros could serve --true-on-policy as it is.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable

import torch

_SIZES = (4, 16, 256, 4096)
#: These are the projections of Qwen3-4B, and its last one at TP 8.
_MATRICES = ((6144, 2560), (2560, 4096), (19456, 2560), (2560, 9728), (2560, 1216))


def _random(*shape: int) -> torch.Tensor:
    return (torch.randn(shape, device="cuda") * shape[-1] ** -0.25).bfloat16()


def _differing(run: Callable[[int], torch.Tensor]) -> list[float]:
    first, *others = (run(size)[: _SIZES[0]] for size in _SIZES)
    return [round(float((other != first).float().mean()), 5) for other in others]


def _product(outputs: int, inputs: int) -> list[float]:
    x = _random(_SIZES[-1], inputs)
    weight = _random(outputs, inputs)
    return _differing(lambda size: x[:size] @ weight.T)


def main() -> None:
    from megatron_rollout.kernels import moe

    # Without a workspace, cuBLAS cannot split the inner dimension.
    os.environ.update(CUBLAS_WORKSPACE_CONFIG=":0:0", CUBLASLT_WORKSPACE_SIZE="0")
    torch.backends.cuda.matmul.allow_bf16_reduced_precision_reduction = False
    torch.manual_seed(0)
    found = {f"cuBLAS {outputs} x {inputs}": _product(outputs, inputs) for outputs, inputs in _MATRICES}
    x = _random(_SIZES[-1], 2048)
    router = _random(128, 2048)
    found["router"] = _differing(lambda size: torch.mm(x[:size], router.T, out_dtype=torch.float32))
    scores, chosen = (x @ router.T).float().softmax(-1).topk(8)
    weights = _random(128, 2 * 768, 2048), _random(128, 2048, 768)
    found["experts"] = _differing(lambda size: moe.experts(x[:size], scores[:size], chosen[:size], *weights, 0))
    print(json.dumps(found))


if __name__ == "__main__":
    main()
