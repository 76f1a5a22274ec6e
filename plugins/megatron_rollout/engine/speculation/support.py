"""Decides whether the requested speculative decoding can be used. Without it, the engine gives the same samples."""

from __future__ import annotations

import logging
from dataclasses import replace

from megatron_rollout.model.checkpoint import HFReader
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.model.weights import MTPWeightMap
from megatron_rollout.types import RolloutSpec

logger = logging.getLogger(__name__)


def without_unusable_drafts(spec: RolloutSpec) -> RolloutSpec:
    """Return `spec`, but with a warning and without speculative decoding if the requested algorithm cannot be used."""
    if not spec.engine.speculative_algorithm or (reason := _obstacle(spec)) is None:
        return spec
    logger.warning("speculative-algorithm has no effect on Megatron rollouts here: %s", reason)
    return replace(spec, engine=replace(spec.engine, speculative_algorithm=None))


def _obstacle(spec: RolloutSpec) -> str | None:
    if spec.engine.speculative_algorithm == "ngram":
        reason = "n-gram speculative decoding depends on earlier requests, which --deterministic does not allow"
        return reason if spec.engine.deterministic else None
    if spec.pp > 1 or (spec.sequence_parallel and spec.tp > 1):
        return "MTP speculative decoding does not support pipeline or sequence parallelism"
    if (architecture := read_architecture(spec.hf_checkpoint)).family.mtp is None:
        return "this model family has no MTP head that the engine implements; use NGRAM"
    try:
        read = HFReader(spec.hf_checkpoint)
    except FileNotFoundError as error:
        return f"the MTP head cannot be loaded: {error}"
    for name, shape in MTPWeightMap.for_rank(architecture).shapes().items():
        if name not in read or read.shape(name) != shape:
            return f"the checkpoint has no MTP tensor {name} of shape {list(shape)}"
    return None
