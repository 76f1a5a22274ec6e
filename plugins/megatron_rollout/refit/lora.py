"""Validates a LoRA adapter in PEFT's format and shards it for this rank. `model/layers/lora.py` applies it."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from megatron_rollout.model.layers.fp8 import plain_dtype
from megatron_rollout.model.layers.lora import LowRank, attached
from megatron_rollout.refit.tensors import BadWeights, HFLoader, Named, listed
from megatron_rollout.runtime.device import device

#: The name of an adapter matrix, with or without PEFT's prefix.
_MATRIX = re.compile(
    r"(?:base_model\.(?:model\.(?=(?:language_)?model\.|backbone\.|lm_head))?)?(.+)\.lora_([AB])(?:\.default)?\.weight"
)
#: The expert index in a name. A matrix for all experts of a layer has none.
_EXPERT = re.compile(r"(?<=\.experts\.)\d+\.")
#: PEFT config keys that we implement, or that only concern training. Any other key that is set is rejected.
_ACCEPTED = {
    "r", "lora_alpha", "use_rslora", "lora_dropout", "target_modules", "target_parameters", "exclude_modules",
    "layers_to_transform", "layers_pattern", "task_type", "inference_mode", "auto_mapping", "base_model_name_or_path",
    "revision", "peft_version", "megatron_core", "megatron_config", "runtime_config", "eva_config", "qalora_group_size",
    "ensure_weight_tying", "fan_in_fan_out", "velora_config", "monteclora_config",
    "loftq_config", "corda_config", "astra_config", "lora_ga_config",  # These act only through init_lora_weights.
}  # fmt: skip
#: Keys that are accepted with these values only. Other initializations, such as PiSSA, change the base weights.
_ACCEPTED_VALUES = {
    "peft_type": ("LORA",),
    "bias": ("none",),
    "init_lora_weights": (True, "gaussian", "eva", "orthogonal", "mica", "nora"),
}
#: Ranks are padded with zeros to the smallest tile of the matrix kernels.
_RANK_MULTIPLE = 16
#: Far larger factors would overflow float32.
_LARGEST_SCALE = 1e9

#: {Hugging Face name of W: (A [r, in], B [out, r])}. For fused experts, both have the experts as a first dimension.
Pairs = dict[str, tuple[torch.Tensor, torch.Tensor]]


def adapter_scale(config: Mapping[str, Any]) -> float:
    """Return the factor by which a LoRA adapter's product B·A is scaled, from its PEFT config.

    Raises BadWeights, listing every config key that asks for more than plain LoRA.
    """
    problems = [
        f"{key}={value!r}"
        for key, value in config.items()
        if value and key not in _ACCEPTED and value not in _ACCEPTED_VALUES.get(key, ())
    ]
    rank, alpha = config.get("r", 0), config.get("lora_alpha", 0)
    if not all(isinstance(value, int | float) and 0 < value < math.inf for value in (rank, alpha)):
        problems.append(f"r={rank!r} and lora_alpha={alpha!r} (both must be positive numbers)")
    if problems:
        raise BadWeights(f"only plain LoRA is supported, but the adapter's config has {'; '.join(problems)}")
    if (scale := alpha / (math.sqrt(rank) if config.get("use_rslora") else rank)) > _LARGEST_SCALE:
        raise BadWeights(f"r={rank!r} and lora_alpha={alpha!r} give a scale above {_LARGEST_SCALE:g}; lower lora_alpha")
    return scale


def require_finite(tensors: Iterable[Named]) -> None:
    """Raise BadWeights, listing every LoRA matrix that holds NaN or infinity. This syncs with the GPU only once."""
    flags = {name: tensor.isfinite().all().to(device()) for name, tensor in tensors}
    finite = torch.stack(list(flags.values())).tolist()
    if bad := [name for name, is_finite in zip(flags, finite, strict=True) if not is_finite]:
        raise BadWeights(f"an adapter must be finite, but these hold NaN or infinity: {listed(bad)}; it was not loaded")


def _parts(shapes: Mapping[str, tuple[int, ...]]) -> dict[str, tuple[str, range]]:
    """Map the name of each projection inside a fused weight to that weight's name and the projection's rows in it."""
    parts = {}
    for name, shape in shapes.items():
        if name.endswith(".in_proj_qkv.weight"):  # Gated DeltaNet's gate is as wide as its values.
            values = shapes[name.replace("_qkv.", "_z.")][0]
            keys = (shape[0] - values) // 2
            sizes = {"in_proj_q": keys, "in_proj_k": keys, "in_proj_v": values}
        elif name.endswith(".gate_up_proj.weight"):
            sizes = dict.fromkeys(("gate_proj", "up_proj"), shape[0] // 2)
        else:
            continue
        start = 0
        for part, size in sizes.items():
            parts[f"{name.rsplit('.', 2)[0]}.{part}.weight"] = name, range(start, start + size)
            start += size
    return parts


def _per_expert(matrix: torch.Tensor, which: str, projections: list[list[str]]) -> list[Named]:
    """Split a LoRA matrix that covers all experts of a layer into one (weight name, matrix) pair per expert weight.

    The matrix is [experts, rows, columns], or [1, rows, columns] if all experts share it. `which` is "A" or "B". If
    `projections` has both the gate and the up projection, they share A, and each gets half of B.
    """
    pieces = matrix.tensor_split(len(projections), -2) if which == "B" else [matrix] * len(projections)
    matrices: list[Named] = []
    for weights, piece in zip(projections, pieces, strict=True):
        matrices += zip(weights, piece.expand(len(weights), -1, -1), strict=True)
    return matrices


def _joined(pairs: Pairs, parts: Mapping[str, tuple[str, range]], shapes: Mapping[str, tuple[int, ...]]) -> Pairs:
    """Merge the LoRA pairs of a fused weight's projections into one pair, whose LoRA rank is the sum of theirs."""
    joined = {name: pair for name, pair in pairs.items() if name not in parts}
    for name, (whole, rows) in parts.items():
        if name not in pairs:
            continue
        a, b = pairs[name]
        b = torch.nn.functional.pad(b, (0, 0, rows.start, shapes[whole][0] - rows.stop))
        if whole in joined:
            a, b = torch.cat((joined[whole][0], a)), torch.cat((joined[whole][1], b), 1)
        joined[whole] = a, b
    return joined


def adapter_pairs(
    tensors: Iterable[Named], expected: Mapping[str, tuple[int, ...]], own_name: Callable[[str], str] = str
) -> Pairs:
    """Group a LoRA adapter's A and B matrices by the weight that they adapt, given the model's `expected` shapes.

    A matrix may belong to a weight, to a part of one, or to the weights of all experts of a layer. `own_name` translates
    a weight's name to the model's.

    Raises BadWeights with every matrix that belongs to no linear layer or embedding, or has the wrong shape.
    """
    by_weight: dict[str, dict[str, torch.Tensor]] = {}
    unknown, wrong = [], []
    parts = _parts(expected)
    expected = {**expected, **{name: (len(rows), expected[whole][1]) for name, (whole, rows) in parts.items()}}
    by_layer = {weight: [weight] for weight in expected}  # A name without an expert's index stands for all experts.
    for weight in filter(_EXPERT.search, expected):
        by_layer.setdefault(_EXPERT.sub("", weight), []).append(weight)
    for name, tensor in tensors:
        match = _MATRIX.fullmatch(name)
        weight, which = (own_name(f"{match[1]}.weight"), match[2]) if match else ("", "")
        projections = dict.fromkeys(weight.replace(".gate_up_proj.", f".{x}_proj.") for x in ("gate", "up"))
        if weight in expected:
            by_weight.setdefault(weight, {})[which] = tensor
        elif match and len(expected.get(match[1], ())) == 3:
            by_weight.setdefault(match[1], {})[which] = tensor
        elif projections.keys() <= by_layer.keys():
            weights = [by_layer[projection] for projection in projections]
            count = len(weights[0])
            # megatron-bridge may send one expert's matrix after the other under this name, which must not pass as shared.
            may_be_flat = count == 1 or (len(weights) == 1 and which not in by_weight.get(weights[0][0], ()))
            if not (tensor.shape[:-2] in ((1,), (count,)) or (tensor.ndim == 2 and may_be_flat)):
                wrong.append(f"{name} has shape {list(tensor.shape)}, but needs [{count} experts or 1, rows, columns]")
                continue
            for expert_weight, matrix in _per_expert(tensor, which, weights):
                by_weight.setdefault(expert_weight, {})[which] = matrix
        else:
            unknown.append(name)
    for name, pair in by_weight.items():
        shapes = {which: list(matrix.shape) for which, matrix in pair.items()}
        if len(expected[name]) != (2 if name.endswith(".weight") else 3):
            wrong.append(f"{name} cannot take an adapter, only linear layers and the embedding can")
            continue
        *experts, rows, columns = expected[name]
        if f"{name}_bias" in expected:  # gpt-oss's experts are stored transposed, but their adapters are not.
            rows, columns = columns, rows
        if experts:  # Repeat a matrix [1, rows, columns] that fused experts share.
            pair |= {which: m.expand(*experts, -1, -1) for which, m in pair.items() if m.ndim == 3 and len(m) == 1}
        rank = pair["A"].shape[-2] if len(shapes.get("A", ())) > 1 else 0
        wanted = {"A": (*experts, rank, columns), "B": (*experts, rows, rank)}
        if {which: matrix.shape for which, matrix in pair.items()} != wanted:
            wrong.append(f"{name} of shape {[*experts, rows, columns]} has {shapes}")
    if unknown or wrong or not by_weight:
        problems = [f"the model has no weight for {listed(unknown)}"] if unknown else []
        raise BadWeights("; ".join([*problems, *dict.fromkeys(wrong)]) or "the adapter has no matrices")
    return _joined({name: (pair["A"], pair["B"]) for name, pair in by_weight.items()}, parts, expected)


class Adapter:
    """The single LoRA adapter that this rank's model can hold. `name` is "" while none is loaded.

    Trainers replace the adapter at every step. Its buffers are therefore kept and overwritten, so that CUDA graphs stay
    valid. A fused parameter such as QKV gets the A matrices of its parts stacked, and a block-diagonal B.
    """

    def __init__(self, loader: HFLoader) -> None:
        self.name = ""
        #: Set when CUDA graphs no longer match the buffers. Whoever recaptures them resets it.
        self.reallocated = False
        self._model, self._weight_map = loader.model, loader.weight_map
        self._ranks: dict[str, int] = {}  # The stacked rank of each adapted parameter.
        self._buffers: dict[str, LowRank] = {}
        self._attachments = ExitStack()

    def load(self, name: str, pairs: Pairs, scale: float) -> None:
        """Replace the loaded adapter with this rank's shards of `pairs`. `scale` is folded into the B matrices."""
        self.take_out()
        layouts = {parameter: self._layout(parameter, pairs) for parameter, _ in self._model.named_parameters()}
        ranks = {
            parameter: max(span.stop for _, span in layout.values()) for parameter, layout in layouts.items() if layout
        }
        if ranks != self._ranks:
            self._allocate(ranks)
        for parameter, (stacked_a, stacked_b) in self._buffers.items():
            for piece in self._weight_map.slices(parameter, stacked_b):  # B has the rows of its weight.
                if piece.name in pairs:
                    expert, span = layouts[parameter][piece.name]
                    (a, b), shard = pairs[piece.name], slice(piece.start, piece.stop)
                    if a.ndim == 3:  # Fused experts. As in SGLang, B has the gate's rows first, even for gpt-oss.
                        stacked_a[:, span], stacked_b[..., span] = a[shard], b[shard].float() * scale
                        continue
                    a, b = (a, b[shard]) if piece.dim == 0 else (a[:, shard], b)
                    (stacked_a[expert] if stacked_a.ndim == 3 else stacked_a)[span].copy_(a)
                    piece.view[..., span].copy_((b.float() * scale).unflatten(0, piece.view.shape[:-1]))
        self.name = name

    def take_out(self) -> None:
        """Unload the adapter by zeroing its buffers."""
        self.name = ""
        for a, b in self._buffers.values():
            a.zero_()
            b.zero_()

    @contextmanager
    def set_aside(self) -> Iterator[None]:
        """Temporarily run the model without the LoRA adapter, whose matrices are kept in host memory meanwhile."""
        saved = [(matrix, matrix.to("cpu", copy=True)) for pair in self._buffers.values() for matrix in pair]
        for matrix, _ in saved:
            matrix.zero_()
        try:
            yield
        finally:
            for matrix, values in saved:
                matrix.copy_(values)

    def _layout(self, parameter: str, pairs: Pairs) -> dict[str, tuple[int, slice]]:
        """Map each adapted tensor in a fused parameter to its local expert (0 if dense) and its rows of the stacked A."""
        weight = self._model.get_parameter(parameter).detach()
        names = list(dict.fromkeys(piece.name for piece in self._weight_map.slices(parameter, weight)))
        ends = [0] * (len(weight) if weight.ndim == 3 else 1)
        layout = {}
        for index, name in enumerate(names):
            if name in pairs:
                expert = index * len(ends) // len(names)
                start = ends[expert]
                ends[expert] += pairs[name][0].shape[-2]
                layout[name] = expert, slice(start, ends[expert])
        return layout

    def _allocate(self, ranks: dict[str, int]) -> None:
        self.reallocated = True
        self._attachments.close()
        self._buffers, self._ranks = {}, {}
        for parameter, rank in ranks.items():
            weight, padded = self._model.get_parameter(parameter), rank + -rank % _RANK_MULTIPLE
            *experts, rows, columns = weight.shape
            shapes = (*experts, padded, columns), (*experts, rows, padded)
            buffers = LowRank(*(weight.new_zeros(shape, dtype=plain_dtype(weight)) for shape in shapes))
            owner, _, attribute = parameter.rpartition(".")
            self._attachments.enter_context(attached(self._model.get_submodule(owner), attribute, buffers))
            self._buffers[parameter] = buffers
        embedding = self._buffers.get("embedding.word_embeddings.weight")
        head = getattr(self._model, "output_layer", None)
        if embedding is not None and head is not None and head.weight is None:  # It borrows the embedding's weight.
            self._attachments.enter_context(attached(head, "weight", embedding))
        self._ranks = ranks
