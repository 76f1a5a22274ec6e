"""Copy the weights of a running server to a replacement, so that it need not wait for the trainer's next update.

The sender's requests stall during the copy, but keep their KV cache. These commands have no HTTP route.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any

from megatron_rollout.distributed.parallel import serve_store, together
from megatron_rollout.refit.transports import RefitMember, leaving_on_error


class PeerCopy:
    """The `RolloutRank` commands that copy weights from one server to another, which may have a different layout."""

    spec: Any
    model: Any
    engine: Any
    updates: Any
    adapter: Any
    vision: Any
    cell_group: Any
    cell_rank: int

    def do_offer_weights(self) -> dict[str, Any]:
        """Return the sending server's half of the plan for a weight copy: its version and layout.

        Raises ValueError if a copy would not reproduce this server's policy.
        """
        self.updates.check_memory()
        if self.updates.lacking:
            raise ValueError(self.updates.lacking)
        quantized = any(tensor.itemsize == 1 for tensor in self.model.parameters())
        if quantized or self.adapter.name or hasattr(self.vision, "config"):
            raise ValueError("FP8 weights, LoRA adapters and vision encoders are not copied between servers")
        layout = {"stages": self.spec.pp, "source_ranks": self.cell_group.size()}
        return {"version": self.engine.version, "label": self.updates.label, **layout}

    def do_expect_weights(self, host: str, timeout_s: float) -> dict[str, Any]:
        """Start a rendezvous store on `host` for a weight copy, and return the receiving server's half of the plan."""
        port = 0
        if self.cell_rank == 0:
            self._copy_store, port = serve_store(host, timeout_s)
        return {"host": host, "port": port, "timeout_s": timeout_s, "receivers": self.cell_group.size()}

    def do_send_weights(self, plan: Mapping[str, Any], address: str = "") -> None:
        """Send this server's weights to another server.

        `plan` merges the results of `do_offer_weights` and `do_expect_weights`, plus a unique "name". gloo listens on
        `address`.
        """
        with self._copying(plan, self.cell_rank, address, source=self) as member:
            member.prepare(self.engine.version)
            member.move()

    def do_receive_weights(self, plan: Mapping[str, Any], address: str = "") -> None:
        """Receive another server's weights and version. After a partial copy, nothing is served until the next update."""
        try:
            with self._copying(plan, plan["source_ranks"] + self.cell_rank, address, destination=self) as member:
                self.updates.refit(plan["label"], lambda: member.prepare(plan["version"]), member.move)
        except Exception:
            vars(self).pop("_copy_store", None)  # Closing the store unblocks a sender that waits in NCCL.
            raise

    @contextlib.contextmanager
    def _copying(self, plan: Mapping[str, Any], rank: int, address: str, **part: Any) -> Iterator[RefitMember]:
        group = {key: plan[key] for key in ("name", "host", "port", "timeout_s", "stages", "source_ranks")}
        group |= {"rank": rank, "world_size": plan["source_ranks"] + plan["receivers"], "address": address}
        member = RefitMember()
        with leaving_on_error(member.leave):
            with together(self.cell_group):
                member.join(group, transport="broadcast", **part)
            yield member
        member.leave()
