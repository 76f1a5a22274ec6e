"""A LoRA adapter whose matrices arrive among the tensors of a weight update, and the checks before it is served."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch.distributed as dist

from megatron_rollout.distributed.parallel import from_all_ranks
from megatron_rollout.refit.checksums import sha256_of
from megatron_rollout.refit.tensors import BadWeights, Named, listed


def require_checksums(received: Iterable[tuple[str, str]], expected: Mapping[str, str]) -> None:
    """Raise BadWeights unless the (name, SHA-256) pairs of an adapter's matrices are those that its sender expects."""
    pairs = set(received)
    names = {name for name, _ in pairs}
    faulty = {
        "other values": {name for name, checksum in pairs if checksum != expected.get(name, checksum)},
        "missing": expected.keys() - names,
        "not expected": names - expected.keys(),
    }
    if problems := [f"{fault}: {listed(sorted(names))}" for fault, names in faulty.items() if names]:
        raise BadWeights(f"the adapter does not match its checksums, so it was not loaded; {'; '.join(problems)}")


class StreamedAdapter:
    """The registered adapter, whose matrices an update may carry under the names `ADAPTER:NAME`.

    Attributes:
        name: The adapter's name, or "" if none is registered.
        matrices: Those of the open update, in host memory.
    """

    def __init__(self, name: str = "", config: Mapping[str, Any] | None = None) -> None:
        self.name, self.config = name, config or {}
        self.matrices: list[Named] = []
        #: The matrices that were last loaded. A config does not list them, so only these show that some are missing.
        self.served: set[str] = set()

    def take_from(self, tensors: list[Named]) -> list[Named]:
        """Keep the adapter's matrices, and return the other tensors of a bucket."""
        mark = f"{self.name}:"
        self.matrices += [(n.removeprefix(mark), t.to("cpu", copy=True)) for n, t in tensors if n.startswith(mark)]
        return [(name, tensor) for name, tensor in tensors if not name.startswith(mark)]

    def verify(self, checksums: Mapping[str, Mapping[str, str]] | None, group: dist.ProcessGroup) -> set[str]:
        """Return the names of the matrices that any rank has received. Collective over `group`.

        Raises BadWeights if they lack some of the last update's, or do not match `checksums`, which are by adapter and name.
        """
        own = [(name, "" if checksums is None else sha256_of(matrix)) for name, matrix in self.matrices]
        received = [pair for pairs in from_all_ranks(own, group) for pair in pairs]
        if checksums is not None:
            expected = {f"{adapter}:{n}": value for adapter, values in checksums.items() for n, value in values.items()}
            require_checksums(((f"{self.name}:{name}", value) for name, value in received), expected)
        names = {name for name, _ in received}
        if names and (missing := sorted(self.served - names)):
            raise BadWeights(
                f"adapter {self.name} lacks {len(missing)} matrices of its last update, so it was not loaded: "
                f"{listed(missing)}; to change its modules, register it again"
            )
        return names
