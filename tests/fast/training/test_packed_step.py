"""A packed step launches few kernels, and never waits for the device."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from dist_utils import RankPool
from tiny_models import make_model
from training_support import _trainer


def _launches_case(rank: int, world: int, checkpoint: str) -> dict[str, int]:
    """Count the operations that would launch a GPU kernel in one packed step. Attention counts as one."""
    from collections import Counter

    import torch
    from torch.utils._python_dispatch import TorchDispatchMode

    from megatron_rollout.model.layers import attention

    class Attention(torch.autograd.Function):
        """A fake attention with the right shapes, and one operation each in forward and backward."""

        @staticmethod
        def forward(ctx: Any, q: Any, k: Any, v: Any) -> Any:
            ctx.shapes = q.shape[1], k.shape[1], v.shape[1]
            return q.clone()

        @staticmethod
        def backward(ctx: Any, *grads: Any) -> Any:
            whole = torch.cat((grads[0],) * 3, 1)
            return whole.split([*ctx.shapes, whole.shape[1] - sum(ctx.shapes)], 1)[:3]

    class Counting(TorchDispatchMode):
        found: Counter[str] = Counter()

        def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            name = operation.overloadpacket.__name__
            if not operation.is_view and not name.startswith(("empty", "new_empty", "_unsafe_view", "lift", "detach")):
                self.found[name] += 1
            return operation(*args, **(kwargs or {}))

    trainer = _trainer(checkpoint, max_sequence_length=2048, use_dynamic_batch_size=True, max_tokens_per_gpu=2**14)
    lengths = [120 + 240 * i // 68 for i in range(68)]  # These add up to 16,168 tokens.
    columns = {name: [[0.1] * (n - 64) for n in lengths] for name in ("weights", "advantages", "rollout_log_probs")}
    data = {"tokens": [[1 + i % 100 for i in range(n)] for n in lengths], "response_lengths": [n - 64 for n in lengths]}
    packs = trainer.micro_batches({**data, **columns})
    assert len(packs) == 1
    trainer.micro_batches = lambda _: packs  # Packs are built on the CPU, so they are not counted.
    ordinary = attention.varlen_attention
    attention.varlen_attention = lambda q, k, v, *_: Attention.apply(q, k, v)
    try:
        with Counting() as counting:
            trainer.forward_backward({})
    finally:
        attention.varlen_attention = ordinary
    return dict(counting.found.most_common())


@pytest.mark.e2e
def test_a_packed_step_launches_few_kernels_and_never_synchronizes(one_rank: RankPool, tmp_path: Path) -> None:
    """No operation runs per sequence, and none synchronizes with the GPU.

    The step takes 68 sequences with 16k tokens forward and backward through 24 layers.
    """
    (launches,) = one_rank.run(_launches_case, str(make_model("qwen2", tmp_path / "deep", layers=24)))
    assert 1000 < sum(launches.values()) <= 3500, launches
    assert not launches.keys() & {"_local_scalar_dense", "nonzero", "masked_select"}
