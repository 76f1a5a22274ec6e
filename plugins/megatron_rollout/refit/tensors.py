"""One rank's part of a model as whole Hugging Face tensors: out of it, into it, LoRA adapters, and checksums.

Out of it, whole tensors exist one bucket at a time. Into it, only the slices that this rank holds are kept; what does not
fit is an error that lists every name, and nothing is written then.
"""

from __future__ import annotations

import ctypes
import hashlib
import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from megatron_rollout.device import device
from megatron_rollout.engine.checkpoint import (
    PACKED,
    SCALES,
    HFReader,
    dequantised,
    fused_experts,
    unpacked,
    weights_among,
)
from megatron_rollout.engine.weights import (
    ModelPart,
    ReadSlice,
    Slice,
    hf_shapes,
    own_parameters,
    whole_tensors,
)

Named = tuple[str, torch.Tensor]

BUCKET_BYTES = 64 << 20
_LISTED = 20
_PART_OF_WEIGHT = re.compile(f"({'|'.join((PACKED, *SCALES))})$")


class BadWeights(ValueError):
    """Names, shapes or dtypes that the model does not have; the message lists them."""


def listed(names: Sequence[str]) -> str:
    """All names, or the first and how many more."""
    more = f" and {len(names) - _LISTED} more" if len(names) > _LISTED else ""
    return ", ".join(names[:_LISTED]) + more


# -- out of a part ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Entry:
    """One Hugging Face tensor."""

    name: str
    dtype: torch.dtype
    shape: tuple[int, ...]

    @property
    def nbytes(self) -> int:
        return math.prod(self.shape) * self.dtype.itemsize


def entries(part: ModelPart) -> list[Entry]:
    """The tensors of this rank's pipeline stage, in the order in which `whole_tensors` makes them."""
    found = []
    for name, parameter in own_parameters(part):
        places = part.weight_map.slices_of_all(name, parameter)
        tensors = {piece.name: piece.shape for ranks in places for piece in ranks}
        found += [Entry(hf_name, parameter.dtype, shape) for hf_name, shape in tensors.items()]
    return found


def split_incomplete(tensors: Sequence[Named]) -> tuple[list[Named], list[Named]]:
    """(what can be read, quantised weights without their scales and scales without their weights). What only says the
    shape of a weight is left out."""
    parts: dict[str, list[Named]] = {}
    for name, tensor in tensors:
        if not name.endswith(".weight_shape"):
            parts.setdefault(_PART_OF_WEIGHT.sub("", name), []).append((name, tensor))
    complete: list[Named] = []
    incomplete: list[Named] = []
    for weight, found in parts.items():
        name, tensor = found[0]
        plain = name == weight and tensor.dtype.itemsize > 1
        (complete if plain or len(found) > 1 else incomplete).extend(found)
    return complete, incomplete


def dequantised_all(tensors: Sequence[Named]) -> list[Named]:
    """What is quantised as the numbers that it stands for, and no scales. Raises BadWeights with the names that lack
    theirs."""
    found = dict(tensors)
    numbers, lacking = [], []
    for name, stored in weights_among(name for name, _ in tensors):
        weight, packed = found[stored], stored.endswith(PACKED)
        scale = next((found[f"{name}{end}"] for end in SCALES if f"{name}{end}" in found), None)
        if scale is None and not packed and weight.dtype.itemsize > 1:
            numbers.append((name, weight))
        elif scale is None or not scale.is_floating_point():
            lacking.append(name)
        else:
            numbers.append((name, (unpacked if packed else dequantised)(weight, scale).to(torch.bfloat16)))
    if lacking:
        raise BadWeights(f"quantised without scales that are numbers: {listed(lacking)}")
    return numbers


def unfused(tensors: Iterable[Named]) -> Iterator[Named]:
    """Tensors of all experts of a layer as views, those of each expert."""
    for name, tensor in tensors:
        if experts := fused_experts(name, tensor.shape):
            yield from ((weight, tensor[index]) for weight, index in experts.items())
        else:
            yield name, tensor


# -- into a part --------------------------------------------------------------------------------------------------------


class HFLoader:
    """Writes Hugging Face tensors into one rank's part of a model. expected: {name: shape} of the whole model."""

    def __init__(self, part: ModelPart) -> None:
        self._model = part.model
        a = part.weight_map.architecture
        self.expected, self._family = hf_shapes(a), a.family
        self._others = (f"{a.family.prefix}layers.{a.num_layers}.", "model.visual.", "vision_tower.", "mm_projector.")
        self._slices: dict[str, list[Slice]] = {}
        for name, parameter in part.model.named_parameters():
            for piece in part.weight_map.slices(name, parameter.detach()):
                self._slices.setdefault(piece.name, []).append(piece)

    def check(self, tensors: Sequence[tuple[str, Sequence[int]]], *, whole: bool = False) -> None:
        """tensors: (name, shape). whole: they have to be all of the model.

        Raises BadWeights, listing every name that the model does not have, or has in another shape, or twice, or that is
        missing; also if the model has persistent buffers: no Hugging Face tensor carries them, they would be stale.
        """
        from megatron.core.resharding.utils import named_persistent_buffers  # not in the hosts' megatron-core

        counts = Counter(name for name, _ in tensors)
        problems = []
        if names := [name for name, *_ in named_persistent_buffers(self._model)]:
            problems.append(f"buffers that only the transport reshard can refit: {listed(names)}")
        if unknown := [name for name in counts if name not in self.expected and not self._ignored(name)]:
            problems.append(f"unknown names: {listed(unknown)}")
        if twice := sorted(name for name, count in counts.items() if count > 1):
            problems.append(f"named twice: {listed(twice)}")
        if missing := sorted(set(self.expected) - set(counts)) if whole else []:
            problems.append(f"missing: {listed(missing)}")
        for name, shape in tensors:
            wanted = self.expected.get(name, tuple(shape))
            if tuple(shape) != wanted:
                problems.append(f"{name} has shape {list(shape)}, the model's is {list(wanted)}")
        if problems:
            raise BadWeights("; ".join(problems))

    def check_files(self, read: HFReader) -> None:
        """Raises BadWeights unless every tensor of the model is there, in its shape."""
        try:
            self.check([(name, read.shape(name)) for name in read.files if name in self.expected], whole=True)
        except BadWeights as error:
            raise BadWeights(f"{read.directory}: {error}") from None

    def own_name(self, name: str) -> str:
        """Trainers name the text part of a model alike whether its checkpoint has a part that sees or not."""
        if name == "lm_head.weight":
            return self._family.head
        return re.sub(r"^model\.(language_model\.)?(?=layers\.|embed_tokens\.|norm\.)", self._family.prefix, name)

    def _ignored(self, name: str) -> bool:
        """What may be sent as well and does no harm: a tied output layer, which is the embedding, the layer that only
        drafts, which stands behind the last one or has a name of its own, and what sees."""
        tied = name == "lm_head.weight" and "lm_head.weight" not in self.expected
        return tied or "mtp" in name or name.startswith(self._others)

    def own(self, names: Iterable[str]) -> Iterator[Slice]:
        """This rank's slices of these tensors: of one that joins several projections, one for each."""
        return (piece for name in names for piece in self._slices.get(name, ()))

    def load(self, names: Iterable[str], read: ReadSlice) -> None:
        """Overwrite this rank's slices of these tensors, converted to the model's dtype. Names must have been checked."""
        for piece in self.own(names):
            piece.read(read)

    def load_tensors(self, tensors: Iterable[Named]) -> None:
        """The same from whole tensors."""
        whole = dict(tensors)
        self.load(whole, lambda name, dim, start, stop: whole[name].narrow(dim, start, stop - start))


# -- a LoRA adapter into a part ---------------------------------------------------------------------------------------

#: As PEFT and the trainers name an adapter's matrices, with and without PEFT's own prefix.
_MATRIX = re.compile(
    r"(?:base_model\.(?:model\.(?=(?:language_)?model\.|lm_head))?)?(.+)\.lora_([AB])(?:\.default)?\.weight"
)
#: The number of an expert in a name. A matrix that the experts of a layer share is named without it.
_EXPERT = re.compile(r"(?<=\.experts\.)\d+\.")
#: What a PEFT config may ask for beyond W + alpha / r · B·A, and what means no.
_BEYOND = {"use_dora": (), "bias": ("none",), "modules_to_save": (), "rank_pattern": (), "alpha_pattern": ()}

#: {Hugging Face name of W: (A [r, in], B [out, r])}
Pairs = dict[str, tuple[torch.Tensor, torch.Tensor]]


def adapter_scale(config: Mapping[str, Any]) -> float:
    """Of B·A, by the adapter's PEFT config. Raises BadWeights for an adapter that is more than that product."""
    kind, rank, alpha = config.get("peft_type", "LORA"), config.get("r") or 0, config.get("lora_alpha") or 0
    problems = [f"peft_type {kind!r}, only LORA can be merged"] if kind != "LORA" else []
    problems += [
        f"{name}={config[name]!r}" for name, no in _BEYOND.items() if config.get(name) and config[name] not in no
    ]
    if not (rank and alpha):
        problems.append(f"r={rank} and lora_alpha={alpha}, both are needed")
    if problems:
        raise BadWeights(f"this adapter cannot be merged into the weights: {'; '.join(problems)}")
    return float(alpha) / (math.sqrt(rank) if config.get("use_rslora") else rank)


def adapter_pairs(tensors: Iterable[Named], expected: Mapping[str, tuple[int, ...]]) -> Pairs:
    """The matrices by what they belong to. expected: {name: shape} of the model.

    Raises BadWeights with the names of all that belong to nothing in it, or do not fit.
    """
    found: dict[str, dict[str, torch.Tensor]] = {}
    unknown, wrong = [], []
    shared: dict[str, list[str]] = {}
    for weight in expected:
        shared.setdefault(_EXPERT.sub("", weight), []).append(weight)
    for name, tensor in tensors:
        match = _MATRIX.fullmatch(name)
        weight, which = (f"{match[1]}.weight", match[2]) if match else ("", "")
        if weight in expected:
            found.setdefault(weight, {})[which] = tensor
        elif weight in shared:
            for one in shared[weight]:
                found.setdefault(one, {})[which] = tensor.squeeze(0)  # it comes as [1, …]
        else:
            unknown.append(name)
    for name, both in found.items():
        shapes = {which: list(matrix.shape) for which, matrix in both.items()}
        rows, columns = expected[name]
        rank = min(shapes.get("A", [0]))
        if shapes != {"A": [rank, columns], "B": [rows, rank]}:
            wrong.append(f"{name} of shape {[rows, columns]} has {shapes}")
    if unknown or wrong or not found:
        problems = [f"the model has no weight for {listed(unknown)}"] if unknown else []
        raise BadWeights("; ".join([*problems, *wrong]) or "the adapter has no matrices")
    return {name: (both["A"], both["B"]) for name, both in found.items()}


class Adapter:
    """What is merged into the weights that `loader` writes: W + alpha / r · B·A, so that generation costs no more with it.

    Trainers send an adapter alone, whole, again and again; W stays as it came. So a rank keeps its slices of W on the host
    while an adapter is in them. Whoever writes weights takes the adapter out first (`WeightUpdates.writing`).

    name: of the adapter, "" without one. base: {(Hugging Face name, start): this rank's slice of W}, empty without one.
    """

    def __init__(self, loader: HFLoader) -> None:
        self.name = ""
        self.base: dict[tuple[str, int], torch.Tensor] = {}
        self._loader = loader

    def merge(self, name: str, pairs: Pairs, scale: float) -> None:
        """Put the adapter into weights that have none."""

        def merged(weight: str, dim: int, start: int, stop: int) -> torch.Tensor:
            a, b = (matrix.to(device(), torch.float32) for matrix in pairs[weight])
            a, b = (a, b[start:stop]) if dim == 0 else (a[:, start:stop], b)
            return self.base[weight, start].to(device(), torch.float32) + scale * (b @ a)

        self.base = {
            (piece.name, piece.start): piece.view.reshape(piece.own_shape).to("cpu", copy=True)
            for piece in self._loader.own(pairs)
        }
        self._loader.load(pairs, merged)
        self.name = name

    def take_out(self) -> None:
        """Give the weights back as they came."""
        base, self.base, self.name = self.base, {}, ""
        self._loader.load({weight for weight, _ in base}, lambda weight, dim, start, stop: base[weight, start])


# -- buckets ------------------------------------------------------------------------------------------------------------


def cut(items: Sequence[Entry], bucket_bytes: int = BUCKET_BYTES) -> list[list[Entry]]:
    """Buckets of at most `bucket_bytes`, in order; a larger tensor has one of its own. No bucket is empty."""
    buckets: list[list[Entry]] = []
    size = 0
    for item in items:
        if not buckets or size + item.nbytes > bucket_bytes:
            buckets.append([])
            size = 0
        buckets[-1].append(item)
        size += item.nbytes
    return buckets


def flatten(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """The bytes of all tensors end to end; of a single contiguous one they are its own memory."""
    parts = [tensor.reshape(-1).view(torch.uint8) for tensor in tensors]
    return parts[0] if len(parts) == 1 else torch.cat(parts)


def unflatten(flat: torch.Tensor, bucket: Iterable[Entry]) -> list[Named]:
    """What `flatten` made of tensors like these, as views of `flat` where alignment allows it."""
    found, at = [], 0
    for entry in bucket:
        found.append((entry.name, take(flat, entry, at)))
        at += entry.nbytes
    return found


def take(flat: torch.Tensor, entry: Entry, start: int) -> torch.Tensor:
    """The tensor that begins at byte `start` of `flat`. Raises BadWeights if it is not there whole."""
    if not 0 <= start <= start + entry.nbytes <= flat.numel():
        raise BadWeights(f"{entry.name}: {entry.nbytes} bytes from byte {start} on of a bucket of {flat.numel()}")
    piece = flat[start : start + entry.nbytes]
    if piece.storage_offset() % entry.dtype.itemsize:
        piece = piece.clone()
    return piece.view(entry.dtype).view(entry.shape)


# -- checksums ----------------------------------------------------------------------------------------------------------


def tensor_checksum(tensor: torch.Tensor) -> str:
    """SHA-256 (first 16 hex digits) of dtype, shape and bytes."""
    flat = tensor.detach().contiguous().cpu()
    digest = hashlib.sha256(f"{flat.dtype}{tuple(flat.shape)}".encode())
    # not through numpy, which would fix the size of the tensor's storage for good
    digest.update((ctypes.c_char * flat.nbytes).from_address(flat.data_ptr()) if flat.nbytes else b"")
    return digest.hexdigest()[:16]


def hf_checksums(part: ModelPart, dtype: torch.dtype | None = None) -> dict[str, str]:
    """Checksum of every Hugging Face tensor of the model, on all ranks: equal for equal weights, whatever the layout.
    Collective over the cell's TP and PP ranks.

    dtype: of the tensors converted to it, to compare with a cell that has them so.
    """
    mine = {name: tensor_checksum(tensor.to(dtype or tensor.dtype)) for name, tensor in whole_tensors(part)}
    stages: list[dict[str, str]] = [{} for _ in range(part.groups.pp.size())]
    dist.all_gather_object(stages, mine, group=part.groups.pp)
    return {name: checksum for stage in stages for name, checksum in stage.items()}


def combined(checksums: dict[str, str]) -> str:
    """One checksum over all of them."""
    return hashlib.sha256("".join(f"{k}={checksums[k]};" for k in sorted(checksums)).encode()).hexdigest()[:16]
