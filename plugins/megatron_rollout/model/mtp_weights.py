"""Maps the Hugging Face tensors of an MTP head to the parameters of `MTPHead`."""

from __future__ import annotations

from dataclasses import dataclass, replace

from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.families import MTPNames
from megatron_rollout.model.weights import Mapping, Shape, WeightMap, layer_shapes


@dataclass(frozen=True)
class MTPWeightMap(WeightMap):
    """The map of a head. Its `architecture` describes the head's layer as layer number `layer_offset` of a decoder."""

    names: MTPNames = MTPNames()

    @classmethod
    def for_rank(cls, architecture: Architecture, tp: int = 1, tp_rank: int = 0) -> MTPWeightMap:
        """Return a TP rank's map for a model whose family has an MTP head. Its layer always has full attention.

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
        around = {name: shape for part in self._around_layer().values() for name, shape in part.tensors.items()}
        return around | layer_shapes(self.architecture, self.layer_offset)
