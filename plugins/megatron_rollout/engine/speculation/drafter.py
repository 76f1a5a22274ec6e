"""The interface of a drafter, which proposes the draft tokens for speculative decoding."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Protocol

from torch import Tensor

from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.cuda_graphs import CudaGraphs
from megatron_rollout.engine.sample import Sample
from megatron_rollout.runtime.device import on_gpu

DRAFT_KERNELS_VARIABLE = "MEGATRON_ROLLOUT_DRAFT_KERNELS"


def uses_draft_kernels() -> bool:
    """Return whether speculative decoding uses its Triton kernels, as on a GPU unless `DRAFT_KERNELS_VARIABLE` is 0."""
    return on_gpu() and os.environ.get(DRAFT_KERNELS_VARIABLE) != "0"


@dataclass
class Verified:
    """A step's results after its draft tokens are verified, for a drafter to learn from. Tensors are on the device.

    Attributes:
        samples: The requests that got tokens.
        slots: [samples], their slots.
        hidden: [padded tokens, 1, hidden], the decoder's output after its final norm.
        tokens: int32 [scored tokens], what was sampled, also after rejected drafts.
        last: [samples], the index in `tokens` of each request's newest token.
        counts: [samples], how many tokens each request got.
        logits: [scored tokens, at least the vocabulary], or None if no request got a token.
    """

    batch: Batch
    samples: list[Sample]
    slots: Tensor
    hidden: Tensor
    tokens: Tensor
    last: Tensor | slice
    counts: Tensor | int
    logits: Tensor | None = None


class Drafter(Protocol):
    """Proposes draft tokens without waiting for the device. Any guess is safe, provided that all ranks make the same one."""

    def capture(self, graphs: CudaGraphs, dummy: Batch) -> None:
        """Add CUDA graphs to those of the decoder, using a decode batch that touches no running request."""

    def propose(self, batch: Batch, slots: Tensor, locations: Tensor, chain: Tensor) -> None:
        """Write the draft tokens into `chain[:, 1:]`.

        Args:
            batch: The step that will verify them.
            slots: [decoding], the requests.
            locations: [3, decoding, width + 1], as for `Forward.relocate`, from each request's last cached token on.
            chain: int32 [decoding, width], whose first column has the newest tokens.
        """

    def observe(self, step: Verified) -> None:
        """Update the drafter with a step's results. It is called for every step, with or without draft tokens."""
