"""Validates Hugging Face tensors from a weight update and writes this rank's slices of them into the model."""

from __future__ import annotations

import functools
import math
import re
from collections import ChainMap, Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from megatron_rollout.model.checkpoint import HFReader, fused_experts, is_transposed
from megatron_rollout.model.quantization import (
    BLOCKS,
    EXPONENTS,
    PACKED,
    SCALES,
    Fp8Matrix,
    check_tensors,
    dequantize,
    expand_mxfp4,
    unpack_scales,
    unpacked,
    weights_among,
)
from megatron_rollout.model.weights import (
    ModelPart,
    Slice,
    WeightMap,
    check_tied_head,
    hf_shapes,
    own_parameters,
)

Named = tuple[str, torch.Tensor]
_LISTED = 20
_PART_OF_WEIGHT = re.compile(f"({'|'.join((PACKED, *SCALES, BLOCKS, EXPONENTS))})$")
#: The image and audio encoders, whose tensors an update may include.
_ENCODERS = (
    "model.visual.", "vision_tower.", "mm_projector.", "model.vision_tower.", "model.vision_embedder.",
    "model.embed_vision.", "model.audio_tower.", "model.embed_audio.",
)  # fmt: skip


class BadWeights(ValueError):
    """Tensors whose names, shapes or formats do not fit the model."""


def listed(names: Sequence[str]) -> str:
    """Join names for an error message, abbreviating a long list."""
    more = f" and {len(names) - _LISTED} more" if len(names) > _LISTED else ""
    return ", ".join(names[:_LISTED]) + more


@dataclass(frozen=True)
class Entry:
    """The name, shape and dtype of one Hugging Face tensor."""

    name: str
    dtype: torch.dtype
    shape: tuple[int, ...]

    @property
    def nbytes(self) -> int:
        return math.prod(self.shape) * self.dtype.itemsize


def entries(part: ModelPart) -> list[Entry]:
    """List the tensors of this rank's pipeline stage in the order in which `whole_tensors` yields them."""
    stage_entries = []
    for name, parameter in own_parameters(part):
        slices_by_rank = part.weight_map.slices_of_all(name, parameter)
        tensors = {piece.name: piece.shape for ranks in slices_by_rank for piece in ranks}
        stage_entries += [Entry(hf_name, parameter.dtype, shape) for hf_name, shape in tensors.items()]
    return stage_entries


def split_incomplete(tensors: Sequence[Named]) -> tuple[list[Named], list[Named]]:
    """Split tensors into those that can be loaded now, and quantized weights or scales that await their counterpart."""
    parts: dict[str, list[Named]] = {}
    for name, tensor in tensors:
        if not name.endswith(".weight_shape"):
            parts.setdefault(_PART_OF_WEIGHT.sub("", name), []).append((name, tensor))
    complete: list[Named] = []
    incomplete: list[Named] = []
    for weight, members in parts.items():
        name, tensor = members[0]
        plain = name == weight and tensor.dtype.itemsize > 1
        (complete if plain or len(members) > 1 else incomplete).extend(members)
    return complete, incomplete


def dequantize_all(
    tensors: Sequence[Named], keep_fp8: Callable[[str], bool] = lambda name: False
) -> list[tuple[str, Any]]:
    """Replace each quantized weight and its scale by bfloat16 values.

    An E4M3 weight whose name satisfies `keep_fp8` becomes an `Fp8Matrix` instead.

    Raises:
        BadWeights: A weight has an unsupported format.
    """
    by_name = dict(tensors)
    try:
        by_name |= unpack_scales(by_name)
        check_tensors({name: (tensor.dtype, tensor.shape) for name, tensor in by_name.items()})
    except ValueError as error:
        raise BadWeights(str(error)) from None
    weights = []
    for name, stored in weights_among(name for name, _ in tensors):
        weight: Any = by_name[stored]
        scale = next((by_name[f"{name}{end}"] for end in SCALES if f"{name}{end}" in by_name), None)
        if stored == f"{name}{BLOCKS}":
            weight = expand_mxfp4(weight, by_name[f"{name}{EXPONENTS}"])
        elif scale is not None and weight.dtype == torch.float8_e4m3fn and keep_fp8(name):
            weight = Fp8Matrix(weight, scale)
        elif scale is not None:
            weight = (unpacked if stored.endswith(PACKED) else dequantize)(weight, scale).to(torch.bfloat16)
        weights.append((name, weight))
    return weights


def unfused(tensors: Iterable[Named], hidden_size: int = 0) -> Iterator[Named]:
    """Split fused MoE tensors into one view per expert."""
    for name, tensor in tensors:
        if is_transposed(name, tensor.shape, hidden_size):
            width = tensor.shape[1] if name.endswith("down_proj") else tensor.shape[2] // 2
            if hidden_size in (width, 2 * width):
                raise BadWeights(
                    f"{name} is transposed, so the layout of the layer's other, square expert tensor is unknown; "
                    "send one tensor per expert"
                )
            tensor = tensor.mT
        if experts := fused_experts(name, tensor.shape):
            yield from ((weight, tensor[index]) for weight, index in experts.items())
        else:
            yield name, tensor


class HFLoader:
    """Loads Hugging Face tensors into one rank's shard of a model.

    Attributes:
        expected: The shape of every tensor of the full model, by name.
        optional: The same for the MTP head, whose tensors an update may leave out.
    """

    def __init__(self, part: ModelPart) -> None:
        self.model, self.weight_map = part.model, part.weight_map
        a = part.weight_map.architecture
        self.expected, self._family = hf_shapes(a), a.family
        self.optional: dict[str, tuple[int, ...]] = {}
        self._others = (f"{a.family.prefix}layers.{a.num_layers}.", *_ENCODERS)
        self._slices: dict[str, list[Slice]] = {}
        self._add_slices(part.model, part.weight_map)

    def _add_slices(self, module: torch.nn.Module, weight_map: WeightMap) -> None:
        for name, parameter in module.named_parameters():
            for piece in weight_map.slices(name, parameter):
                self._slices.setdefault(piece.name, []).append(piece)

    def add_optional(self, module: torch.nn.Module, weight_map: WeightMap) -> None:
        """Register `module` as optional: its tensors are loaded if an update has them, but are not required."""
        self._add_slices(module, weight_map)
        for name, _ in module.named_parameters():
            self.optional |= weight_map.mapping(name).tensors

    def names_in(self, read: HFReader) -> list[str]:
        """Return the names of the required and optional tensors that a checkpoint contains."""
        return [name for name in (*self.expected, *self.optional) if name in read]

    def check(self, tensors: Sequence[tuple[str, Sequence[int]]], *, whole: bool = False) -> None:
        """Validate (name, shape) pairs; with `whole`, they must cover the model.

        Raises BadWeights with every unknown, repeated, missing or misshapen tensor. A model with persistent buffers is
        rejected too, because no Hugging Face tensor would update them.
        """
        # Imported late, because the frameworks' megatron-core lacks it.
        from megatron.core.resharding.utils import named_persistent_buffers

        counts = Counter(name for name, _ in tensors)
        faulty = {
            "buffers that only the reshard transport updates": [n for n, *_ in named_persistent_buffers(self.model)],
            "unknown names": [name for name in counts if not self._is_known(name)],
            "named twice": sorted(name for name, count in counts.items() if count > 1),
            "missing": sorted(set(self.expected) - set(counts)) if whole else [],
        }
        problems = [f"{fault}: {listed(names)}" for fault, names in faulty.items() if names]
        for name, shape in tensors:
            wanted = self.expected.get(name) or self.optional.get(name, tuple(shape))
            if tuple(shape) != wanted:
                problems.append(f"{name} has shape {list(shape)}, the model's is {list(wanted)}")
        if problems:
            raise BadWeights("; ".join(problems))

    def check_files(self, read: HFReader) -> None:
        """Raise BadWeights unless the checkpoint has every tensor of the model with the right shape."""
        try:
            self.check([(name, read.shape(name)) for name in self.names_in(read)], whole=True)
        except BadWeights as error:
            raise BadWeights(f"{read.directory}: {error}") from None
        check_tied_head(self.weight_map.architecture, read)

    def own_name(self, name: str) -> str:
        """Translate a trainer's tensor name, which may have transformers' or a VLM's prefix, to this checkpoint's."""
        if name == "lm_head.weight":
            return self._family.head
        family = self._family
        modules = rf"(?:layers|{family.embedding}|{family.final_norm})\."
        return re.sub(rf"^model\.(language_model\.)?(?={modules})", family.prefix, name)

    def as_expected(self, tensors: Iterable[Named]) -> list[Named]:
        """Rename a trainer's tensors to the checkpoint's names, and split fused experts if the model needs that."""
        a = self.weight_map.architecture
        if not (a.experts and a.experts.names.fused):
            tensors = unfused(tensors, (a.experts and a.experts.latent_size) or a.hidden_size)
        return [(self.own_name(name), tensor) for name, tensor in tensors]

    def takes_fp8(self, name: str) -> bool:
        """Return whether a trainer's FP8 tensor should reach `load_tensors` without being dequantized."""
        return self.weight_map.architecture.fp8 and self.own_name(name) in ChainMap(self.expected, self.optional)

    def _is_known(self, name: str) -> bool:
        """Return whether a tensor is expected, or belongs to a tied output layer, an MTP layer or a vision encoder."""
        return name in self.expected or name == "lm_head.weight" or "mtp" in name or name.startswith(self._others)

    def own(self, names: Iterable[str]) -> Iterator[Slice]:
        """Return this rank's slices of these Hugging Face tensors. A fused tensor has one slice per projection."""
        return (piece for name in names for piece in self._slices.get(name, ()))

    def load_files(self, names: Iterable[str], read: HFReader) -> None:
        """Overwrite this rank's slices from a checkpoint."""
        for piece in self.own(names):
            piece.read(functools.partial(read.keeping_fp8, device=piece.view.device))

    def load_tensors(self, tensors: Iterable[tuple[str, torch.Tensor | Fp8Matrix]]) -> None:
        """Overwrite this rank's slices from whole tensors, converted to the model's dtype. Call `check` first."""
        whole = dict(tensors)
        for piece in self.own(whole):
            piece.read(lambda name, dim, start, stop: whole[name].narrow(dim, start, stop - start))
