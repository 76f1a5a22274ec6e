"""Maps Hugging Face tensors to megatron-core shards, and loads and saves checkpoints with that mapping.

Each rank reads only its own slices, and saving goes layer by layer, so no rank ever holds the whole model.
"""

from __future__ import annotations

import functools
import itertools
import json
import shutil
import uuid
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Protocol

import torch
import torch.distributed as dist
from safetensors.torch import save_file

from megatron_rollout.distributed.parallel import from_all_ranks, together
from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.checkpoint import INDEX, HFReader
from megatron_rollout.model.families import MTPNames
from megatron_rollout.model.layers.fp8 import Fp8Weight, plain_values
from megatron_rollout.model.quantization import Fp8Matrix
from megatron_rollout.model.tensor_names import Mapping, Shape, layer_mappings, outer_mappings
from megatron_rollout.runtime.directories import STAGING, publish, stage

#: Reads one Hugging Face tensor, or the half-open range [start, stop) of one of its dimensions.
ReadSlice = Callable[[str, int, int, int], torch.Tensor | Fp8Matrix]


def _shapes(*tables: dict[str, Mapping]) -> dict[str, Shape]:
    return {name: shape for table in tables for mapping in table.values() for name, shape in mapping.tensors.items()}


def hf_shapes(a: Architecture) -> dict[str, Shape]:
    """Return the shape of every tensor in a policy's checkpoint."""
    return _shapes(outer_mappings(a, False), *(layer_mappings(a, number) for number in range(a.num_layers)))


@dataclass(frozen=True)
class Slice:
    """A rank's part of one Hugging Face tensor of `shape`: [start, stop) along `dim`.

    `view` is where it lies in the rank's parameter. It has the slice's order, but may have an extra dimension, such as
    the query groups of fused QKV. `fp8` is that parameter if it is stored in FP8.
    """

    name: str
    shape: Shape
    dim: int
    start: int
    stop: int
    view: torch.Tensor
    fp8: Fp8Weight | None = None

    @property
    def own_shape(self) -> Shape:
        return (*self.shape[: self.dim], self.stop - self.start, *self.shape[self.dim + 1 :])

    def read(self, read: ReadSlice) -> None:
        """Fill the slice from the reader `read`, in the model's dtype. Raises ValueError for a wrong shape."""
        piece = read(self.name, self.dim, self.start, self.stop)
        if tuple(piece.shape) != self.own_shape:
            raise ValueError(f"{self.name}: the slice has shape {tuple(piece.shape)}, the model needs {self.own_shape}")
        self.write(piece)

    def write(self, piece: torch.Tensor | Fp8Matrix) -> None:
        """Overwrite the slice with values of `own_shape`, quantizing or dequantizing them as the parameter requires."""
        if self.fp8 is not None:
            self.fp8.write(self.view, piece, 0 if self.dim else self.start)
        else:
            self.view.copy_((piece.dequantize() if isinstance(piece, Fp8Matrix) else piece).reshape(self.view.shape))


@dataclass(frozen=True)
class WeightMap:
    """Maps the parameters of one rank to slices of Hugging Face tensors.

    The rank has the TP rank `tp_rank`, and its pipeline stage begins at layer `layer_offset`.

    With `value_head`, the output layer is a critic's single row, which transformers calls score.weight. `group` is
    the rank's attention DP group.
    """

    architecture: Architecture
    tp: int
    tp_rank: int
    layer_offset: int
    value_head: bool = False
    group: int = field(default=0, kw_only=True)

    @classmethod
    def of(cls, architecture: Architecture, config: Any, groups: Any, *, value_head: bool = False) -> WeightMap:
        """Create this rank's map from a `TransformerConfig` and the process groups."""
        from megatron.core.transformer.transformer_layer import get_transformer_layer_offset

        offset = get_transformer_layer_offset(config, pp_rank=groups.pp.rank())
        group = groups.dp.rank() if architecture.attention_dp > 1 else 0
        return cls(architecture, groups.tp.size(), groups.tp.rank(), offset, value_head, group=group)

    def mapping(self, name: str) -> Mapping:
        """Return the Hugging Face tensors of the unwrapped model's parameter `name`. Raises KeyError if there are none."""
        table = outer_mappings(self.architecture, self.value_head)
        rest = name
        if name.startswith("decoder.layers."):
            _, _, layer, rest = name.split(".", 3)
            table = layer_mappings(self.architecture, int(layer) + self.layer_offset)
        if rest not in table:
            raise KeyError(f"no Hugging Face tensor is known for the parameter {name!r}")
        return table[rest]

    def slices(self, name: str, local: torch.Tensor) -> list[Slice]:
        """Return, in order, the Hugging Face slices that make up this rank's shard `local` of parameter `name`."""
        mapping = self.mapping(name)
        fp8, local = local if isinstance(local, Fp8Weight) else None, local.detach()
        tensors = list(mapping.tensors.items())
        shards, rank = self.tp, self.tp_rank
        if mapping.whole:
            shards, rank = self.tp * self.architecture.attention_dp, self.group * self.tp + self.tp_rank
        if mapping.whole and mapping.dim is None:
            count = len(tensors) // shards
            tensors = tensors[rank * count :][:count]
            local = local.flatten(0, 1)
        dim = mapping.dim or 0
        parts = []  # (tensor, its shape, first row and size of the part)
        for hf_name, shape in tensors:
            sizes = mapping.parts.get(hf_name, (shape[dim],))
            starts = itertools.accumulate(sizes, initial=0)
            parts += [(hf_name, shape, start, size) for start, size in zip(starts, sizes, strict=False)]
        if mapping.groups:
            views = local.unflatten(0, (-1, sum(mapping.groups))).split(mapping.groups, 1)
        else:
            views = mapping.in_stored_order(local).chunk(len(parts))
        slices = []
        for (hf_name, shape, start, size), view in zip(parts, views, strict=True):
            copies = shards if mapping.dim is None else mapping.copies.get(hf_name, 1)
            shard_size = size * copies // shards
            first = start + rank // copies * shard_size
            slices.append(Slice(hf_name, shape, dim, first, first + shard_size, view, fp8))
        return slices

    def slices_of_all(self, name: str, local: torch.Tensor) -> list[tuple[Slice, ...]]:
        """Return each slice together with its counterparts on all ranks that shard it. Only this rank's views are valid."""
        groups = range(self.architecture.attention_dp if self.mapping(name).whole else 1)
        maps = (replace(self, tp_rank=rank, group=group) for group in groups for rank in range(self.tp))
        return list(zip(*(rank_map.slices(name, local) for rank_map in maps), strict=True))


@dataclass(frozen=True)
class MTPWeightMap(WeightMap):
    """The `WeightMap` of an `MTPHead`. Its `architecture` describes the head's layer as decoder layer `layer_offset`."""

    names: MTPNames = MTPNames()

    @classmethod
    def for_rank(cls, architecture: Architecture, tp: int = 1, tp_rank: int = 0) -> MTPWeightMap:
        """Return a TP rank's weight map for the MTP head of a model. The head's layer always has full attention.

        Each attention DP group has all of the head's experts, so that it can draft without the other groups.
        """
        a, names = architecture, architecture.family.mtp
        assert names is not None
        number = 0 if names.prefix else a.num_layers
        layer = replace(
            a,
            family=replace(a.family, prefix=names.prefix or a.family.prefix),
            experts=a.experts and replace(a.experts, layers=frozenset({number}), attention_dp=1),
            delta=a.delta and replace(a.delta, layers=frozenset()),
        )
        return cls(layer, tp, tp_rank, number, names=names)

    def _around_layer(self) -> dict[str, Mapping]:
        names, width = self.names, self.architecture.hidden_size
        at = f"{self.architecture.family.prefix}layers.{self.layer_offset}."
        parts: list[tuple[str, str, Shape]] = [
            ("token_norm", names.token_norm, (width,)),
            ("hidden_norm", names.hidden_norm, (width,)),
            ("projection", names.projection, (width, 2 * width)),
            ("decoder.final_layernorm", names.final_norm, (width,)),
        ]
        return {f"{ours}.weight": Mapping({f"{theirs.format(at)}.weight": shape}) for ours, theirs, shape in parts}

    def mapping(self, name: str) -> Mapping:
        return self._around_layer().get(name) or super().mapping(name)

    def shapes(self) -> dict[str, Shape]:
        """Return the shape of each Hugging Face tensor of the head."""
        return _shapes(self._around_layer(), layer_mappings(self.architecture, self.layer_offset))


class ModelPart(Protocol):
    """One rank's part of a model with its cell's process groups, such as a `TrainerRank` or a `RolloutRank`."""

    @property
    def model(self) -> torch.nn.Module: ...

    @property
    def weight_map(self) -> WeightMap: ...

    @property
    def groups(self) -> Any: ...


def own_parameters(part: ModelPart) -> Iterator[tuple[str, torch.Tensor]]:
    """Iterate over this rank's parameters, except a tied output layer."""
    tied = part.weight_map.architecture.tied_embeddings
    return ((n, plain_values(p)) for n, p in part.model.named_parameters() if not (tied and n == "output_layer.weight"))


def whole_tensors(part: ModelPart) -> Iterator[tuple[str, torch.Tensor]]:
    """Gather this pipeline stage's Hugging Face tensors, one by one. Collective over its TP ranks."""
    for name, parameter in own_parameters(part):
        yield from gathered(part, name, parameter)


def gathered(part: ModelPart, name: str, local: torch.Tensor) -> Iterator[tuple[str, torch.Tensor]]:
    """Gather the full Hugging Face tensors of parameter `name` from its shard `local`. Collective over its ranks."""
    slices = part.weight_map.slices_of_all(name, local)
    group = part.groups.tp if len(slices[0]) == part.weight_map.tp else part.groups.tp_dp_cp
    rank = group.rank()
    for names, of_tensor in itertools.groupby(slices, lambda ranks: tuple(dict.fromkeys(p.name for p in ranks))):
        pieces: list[torch.Tensor] = []  # For a fused tensor: all ranks' slices of each part in turn.
        for ranks in of_tensor:
            local_slice = ranks[rank]
            pieces.append(local_slice.view.reshape(local_slice.own_shape).contiguous())
            if len(names) > 1 or local_slice.own_shape != local_slice.shape:
                of_all_ranks = zip(ranks, _from_all(pieces[-1], group), strict=True)
                # Keep one copy of each replicated slice.
                pieces[-1:] = {
                    (rank_slice.name, rank_slice.start): piece for rank_slice, piece in of_all_ranks
                }.values()
        if len(names) > 1:
            yield from zip(names, pieces, strict=True)
        else:
            yield names[0], pieces[0] if len(pieces) == 1 else torch.cat(pieces, local_slice.dim)


def _from_all(piece: torch.Tensor, group: dist.ProcessGroup) -> list[torch.Tensor]:
    pieces = [torch.empty_like(piece) for _ in range(group.size())]
    dist.all_gather(pieces, piece, group=group)
    return pieces


_DESCRIBING = (".json", ".jinja", ".model", ".tiktoken", ".bpe", ".txt", ".md", ".py", "")


def check_tied_head(a: Architecture, read: HFReader) -> None:
    """Raise ValueError if the config ties the embeddings but the checkpoint stores a different output layer."""
    head, embedding = a.family.head, a.family.embedding_weight
    if not (a.tied_embeddings and head in read):
        return
    for start, stop in itertools.pairwise([*range(0, a.vocab_size, 8192), a.vocab_size]):
        if not torch.equal(read(head, 0, start, stop).bfloat16(), read(embedding, 0, start, stop).bfloat16()):
            raise ValueError(
                f"{read.directory}: tie_word_embeddings is true, but {head} differs from {embedding}; "
                f"set it to false in config.json, or remove {head}"
            )


def _check_shapes(a: Architecture, read: HFReader) -> None:
    """Raise ValueError if config and tensors disagree; reading slices would hide a tensor that is too large."""
    for name, expected in hf_shapes(a).items():
        shape = read.shape(name) if name in read else expected
        padded_vocabulary = name in (a.family.embedding_weight, a.family.head) and shape[0] > expected[0]
        if shape[1:] != expected[1:] or (shape != expected and not padded_vocabulary):
            raise ValueError(
                f"{read.directory}: {name} has shape {list(shape)}, but config.json implies {list(expected)}"
            )


def load_hf(model: torch.nn.Module, weights: WeightMap, directory: str | Path) -> None:
    """Load this rank's shard from a checkpoint. A value head that is not stored keeps its initialization.

    Raises ValueError if the tensors contradict the config, and the errors of `HFReader`.
    """
    read = HFReader(directory)
    _check_shapes(weights.architecture, read)
    check_tied_head(weights.architecture, read)
    for name, parameter in model.named_parameters():
        if weights.value_head and name == "output_layer.weight" and "score.weight" not in read:
            continue
        for piece in weights.slices(name, parameter):
            piece.read(functools.partial(read.keeping_fp8, device=parameter.device))


def _layer_key(hf_name: str) -> str:
    """Return the stem of the file in which a tensor is saved. Each layer has a file, as does each tensor outside them."""
    before, _, layer = hf_name.partition(".layers.")
    return f"layer-{int(layer.split('.')[0]):05d}" if layer else before.split(".")[-2]


def _copy_others(source: str | Path, known: Collection[str], path: Path) -> dict[str, str]:
    """Copy the tensors of `source` that are not in `known` to `path`, and return {tensor name: file name}."""
    read = HFReader(source)
    names = [name for name in read.files if name not in known and read.fused_in(name) not in known]
    others = {name: read.whole(name) for name in names}
    save_file(others, path, metadata={"format": "pt"})
    return dict.fromkeys(others, path.name)


def copy_description(source: str | Path, target: Path, dtype: torch.dtype) -> None:
    """Copy a checkpoint's config, tokenizer, code and text, and make the config describe plain weights of `dtype`."""
    for file in Path(source).iterdir():
        describes = file.suffix in _DESCRIBING and not file.name.endswith(".index.json")
        if file.is_file() and describes and not file.name.startswith("."):
            shutil.copyfile(file, target / file.name)  # The copy is writable even if the source is not.
    config = json.loads((target / "config.json").read_text())
    for level in (config, config.get("text_config", {})):
        level.pop("quantization_config", None)
    for level in (config, *(value for value in config.values() if isinstance(value, dict))):
        for key in level.keys() & {"dtype", "torch_dtype"}:  # transformers converts the weights to what these say.
            level[key] = str(dtype).removeprefix("torch.")
    (target / "config.json").write_text(json.dumps(config, indent=2))


def save_hf(part: ModelPart, directory: str | Path, *, source: str | Path, writes: bool = True) -> None:
    """Save the model as a Hugging Face checkpoint, replacing the safetensors index last. Collective over TP and PP.

    A rank that cannot write raises its error, and the others raise OtherRankFailed.

    Args:
        directory: Must be empty or written by this function; ValueError otherwise.
        source: The original checkpoint, whose config and tokenizer files are copied.
        writes: False on data-parallel replicas, which only join the collectives.
    """
    directory = Path(directory)
    staged = directory / STAGING
    save = uuid.uuid4().hex[:8]  # Old and new files coexist until the index is replaced.
    tp, pp = part.groups.tp, part.groups.pp
    leads = writes and tp.rank() == 0
    with together(pp, tp):
        if leads and pp.rank() == 0:
            stage(directory)
    files: dict[str, str] = {}
    elements: Counter[torch.dtype] = Counter()
    tensors = whole_tensors(part)
    with together(pp, tp):
        try:
            for layer, layer_tensors in itertools.groupby(tensors, lambda item: _layer_key(item[0])):
                whole = {name: tensor.cpu() for name, tensor in layer_tensors if leads}
                if leads:
                    target = staged / f"{layer}-{save}.safetensors"
                    save_file(whole, target, metadata={"format": "pt"})
                    files |= dict.fromkeys(whole, target.name)
                    for tensor in whole.values():
                        elements[tensor.dtype] += tensor.numel()
        finally:  # Even after an error, the other TP ranks wait for this rank's slices.
            for _ in tensors:
                pass
    files_by_stage = from_all_ranks(files, pp)
    with together(pp, tp):
        if leads and pp.rank() == 0:
            weight_map = {k: v for stage in files_by_stage for k, v in stage.items()}
            if not part.weight_map.architecture.family.text_only:
                weight_map |= _copy_others(source, weight_map, staged / f"others-{save}.safetensors")
            index = {"metadata": {}, "weight_map": weight_map}
            (staged / INDEX).write_text(json.dumps(index, indent=1, sort_keys=True))
            copy_description(source, staged, max(elements, key=elements.__getitem__))
            publish(directory, last=INDEX)
