"""Rejects a weight update that gives a model with tied embeddings an output layer other than its embedding."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from megatron_rollout.refit.tensors import BadWeights, HFLoader, Named

#: How far the sum of a row may differ, relative to the typical sum. A trainer with several pipeline stages updates two
#: copies of the tied weight, which may be rounded differently.
_TOLERANCE = 2**-5


class TiedHead:
    """Compares the output layer of an update with its embedding, which may come in an earlier or a later bucket.

    Only the sum of each row is compared, so that neither tensor has to be kept.
    """

    def __init__(self) -> None:
        self._waiting: dict[str | None, torch.Tensor] = {}  # The sums that await the embedding of this version.

    def check(
        self, loader: HFLoader, tensors: Sequence[Named], version: str | None, *, embedding_follows: bool
    ) -> None:
        """Raise BadWeights if a bucket shows that the two differ. Call this before the bucket is written."""
        architecture, bucket = loader.weight_map.architecture, dict(tensors)
        head, embedding = architecture.family.head, architecture.family.embedding_weight
        if not architecture.tied_embeddings:
            return
        if head in bucket:
            self._waiting = {version: bucket[head].sum(-1, dtype=torch.float32)}
        if version not in self._waiting or (embedding_follows and embedding not in bucket):
            return
        sums = self._waiting.pop(version)
        written = [(piece.start, piece.view) for piece in loader.own([embedding])]
        for start, rows in [(0, bucket[embedding])] if embedding in bucket else written:
            expected = rows.sum(-1, dtype=torch.float32)
            received = sums[start : start + len(rows)].to(expected.device)
            limit = _TOLERANCE * expected.square().mean().sqrt()
            if received.shape != expected.shape or (received - expected).abs().max() > limit:
                raise BadWeights(
                    f"tie_word_embeddings is true, but the update's {head} differs from {embedding}; "
                    f"set it to false in the server's config.json, or leave out {head}"
                )
