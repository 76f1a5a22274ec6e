"""The commands that verify a server's weights: checksums, and SGLang's check that an update writes every tensor."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

from megatron_rollout.model.vision.encoder import VisionEncoder
from megatron_rollout.refit.checksums import hf_checksums, tensor_checksum
from megatron_rollout.refit.order import WeightUpdates
from megatron_rollout.refit.tensors import HFLoader, listed


class WeightCheck:
    """The `RolloutRank` commands behind `/weights_checker`. They are collective over the cell."""

    model: Any
    weight_map: Any
    groups: Any
    mtp: Any
    updates: WeightUpdates
    loader: HFLoader
    vision: VisionEncoder
    _snapshot: dict[str, str] | None = None

    def do_checksum(self) -> dict[str, str]:
        """Return the checksum of every Hugging Face tensor that an update must bring."""
        self.updates.check_memory()
        return hf_checksums(self)

    def do_check_weights(
        self,
        action: str = "checksum",
        selector: str = "all",
        skip_tensor_list: Sequence[str] = (),
        names: Sequence[str] | None = None,
    ) -> dict[str, Any]:
        """Return the weights' checksums, or run one step of the check: snapshot, reset_tensors, (weight update), compare.

        That sequence proves that an update writes every tensor, including the vision encoder's and the MTP head's.

        Args:
            selector: "draft" for the MTP head, "target" for all other tensors, or "all".
            skip_tensor_list: Tensors whose names contain one of these strings are left out.
            names: If given, all other tensors are left out. A snapshot always covers every tensor.

        Raises:
            ValueError: The action or a name is unknown, the snapshot is missing, or tensors differ from it.
        """
        if action not in ("checksum", "snapshot", "reset_tensors", "compare"):
            raise ValueError(f"action must be checksum, snapshot, reset_tensors or compare, got {action!r}")
        known = {*self.loader.expected, *self.loader.optional, *self.vision.shapes}
        if unknown := sorted(set(names or ()) - known):
            raise ValueError(f"names: the model has no tensors {listed(unknown)}; use Hugging Face's names")
        selected = {
            name
            for name in (known if names is None else names)
            if selector in ("all", "draft" if name in self.loader.optional else "target")
            and not any(part in name for part in skip_tensor_list)
        }
        if action == "reset_tensors":
            self._reset(selected.__contains__)
            return {"tensors": len(selected)}
        checksums = self._all_checksums()
        if action == "snapshot":
            self._snapshot = checksums
            return {"tensors": len(checksums)}
        optional = sorted(selected - self.loader.expected.keys())
        if action == "checksum":
            return {
                "checksums": {name: checksums[name] for name in checksums if name in selected},
                "optional": optional,
            }
        if self._snapshot is None:
            raise ValueError("compare needs a snapshot of the weights; run the action snapshot first")
        if differing := sorted(name for name in selected if checksums.get(name) != self._snapshot.get(name)):
            problem = f"{len(differing)} of {len(selected)} tensors differ from the snapshot: {listed(differing)}"
            remedy = "; if the trainer does not send them, name them in skip_tensor_list"
            raise ValueError(problem + remedy * set(differing).issubset(optional))
        return {"tensors": len(selected)}

    def _all_checksums(self) -> dict[str, str]:
        checksums = self.do_checksum()
        if self.mtp is not None:
            checksums |= hf_checksums(
                SimpleNamespace(model=self.mtp, weight_map=self.mtp.weight_map, groups=self.groups)
            )
        return checksums | {name: tensor_checksum(tensor) for name, tensor in self.vision.loaded_tensors()}

    def _reset(self, is_selected: Callable[[str], bool]) -> None:
        self.updates.begin()
        with self.updates.writing("its weights were reset by check_weights"):
            for piece in self.loader.own(filter(is_selected, (*self.loader.expected, *self.loader.optional))):
                piece.view.fill_(math.nan)
                if piece.fp8 is not None and piece.fp8.gates is not None:
                    piece.fp8.gates.fill_(math.nan)
            self.vision.forget(filter(is_selected, self.vision.shapes), "they were reset by check_weights")
