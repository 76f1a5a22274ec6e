"""A step that the runner has queued on the device, as the engine and the grammars read it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor

from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.sample import Sample
from megatron_rollout.engine.sampler.draws import Draws


@dataclass
class Launched:
    """A step whose results are on their way to the host, and arrive there before `done`.

    Attributes:
        samples: The samples that get a token.
        ids: Their ids at the launch.
        version: The version of the weights at the launch.
        routing: The tokens' places in the KV cache and their experts, if experts are recorded.
        batch: The step. Only its counts remain valid, since its arrays may be views.
        accepted: How many drafts of each decoding request were accepted, if the step had drafts.
        selections: Like `routing`, for the keys that sparse attention has selected.
        scores: For each row of `batch.to_score`, its sample's id at the launch and the tables of its chunk.
    """

    samples: list[Sample]
    ids: list[int]
    version: int
    draws: Draws | None
    routing: tuple[Tensor, Tensor] | None
    done: torch.cuda.Event
    batch: Batch
    accepted: Tensor | None = None
    selections: tuple[Tensor, Tensor] | None = None
    scores: dict[int, tuple[int, list[Tensor]]] = field(default_factory=dict)

    def rows(self) -> Iterable[tuple[int, Sample, int]]:
        """Return the rows of `draws` that are not after a rejected draft, each with its sample and that sample's id."""
        if self.accepted is None:
            return zip(range(len(self.ids)), self.samples, self.ids, strict=True)
        batch = self.batch
        owners = np.append(np.arange(batch.decoding).repeat(batch.width), np.arange(batch.decoding, batch.sampling))
        valid = np.ones(len(owners), bool)
        valid[: batch.decode_tokens] = (np.arange(batch.width) <= self.accepted.numpy()[:, None]).ravel()
        rows = zip(np.flatnonzero(valid).tolist(), owners[valid].tolist(), strict=True)
        return [(row, self.samples[owner], self.ids[owner]) for row, owner in rows]
