"""The kernels and the work lists of the layers that have one kind of attention."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
from torch import Tensor

from megatron_rollout.config import EngineConfig
from megatron_rollout.engine.attention.plan import PLAN_SLACK, DecodePlanner, plan_prefill
from megatron_rollout.engine.batch import Batch
from megatron_rollout.engine.step_inputs import padded
from megatron_rollout.kernels.planned_attention import PlannedAttention

_LISTS = ("decode_items", "work", "members", "merges", "prefill_items", "prefill_count")


class AttentionKind:
    """Plans each step once for all layers of the kind.

    Args:
        kernel: The kernels for the shape of these layers.
        config: The engine's settings.
        table_width: The width of the block table on the device.
        layer: The number of one of the layers. It tells their step inputs from those of other kinds.
    """

    def __init__(self, kernel: PlannedAttention, config: EngineConfig, table_width: int, layer: int) -> None:
        self.kernel = kernel
        self._config = config
        self._table_width = table_width
        self._names = {name: f"{name} {layer}" for name in _LISTS}
        # Only the kernel for drafts accepts upper bounds. A reused plan makes the rounding depend on earlier steps.
        slack = PLAN_SLACK if config.draft_tokens and not config.deterministic else 0
        self._planner = DecodePlanner(
            slack, block_size=kernel.block_size, workers=kernel.workers, queries=kernel.decode_queries
        )

    def capacities(self, tokens: int) -> dict[str, int]:
        """Return the sizes of the step inputs for steps of up to `tokens` tokens."""
        workers, decoded = self.kernel.workers, self._config.max_decode_tokens
        items = tokens // self.kernel.prefill_queries + self._config.max_requests
        sizes = dict(decode_items=6 * (2 * decoded + workers), work=workers + 1, members=2 * decoded)
        sizes.update(merges=6 * decoded, prefill_items=4 * items, prefill_count=1)
        return {self._names[name]: size for name, size in sizes.items()}

    def arrays(self, batch: Batch, lengths: np.ndarray, size: int) -> dict[str, np.ndarray]:
        """Return the step inputs for a batch that is padded to `size` tokens. `lengths` include this step's tokens."""
        n, window = batch.decoding, self.kernel.window
        table = batch.table[:, : self._table_width]  # The plan's offsets need the width of the device's table.
        first_keys = None if window is None else batch.cached[:n] + 1 - window
        arrays = dict(self._planner.plan(lengths[:n] + batch.lag, table, batch.shared, batch.width, first_keys))
        arrays["merges"] = padded(arrays["merges"], min(size, self._config.max_decode_tokens))
        if batch.has_prefill:
            arrays |= plan_prefill(
                batch.cached[n:],
                batch.counts[n:],
                first=n,
                first_token=batch.decode_tokens,
                width=self._table_width,
                queries=self.kernel.prefill_queries,
            )
        return {self._names[name]: array for name, array in arrays.items()}

    def plan(self, inputs: Mapping[str, Tensor], table: Tensor) -> dict[str, Tensor]:
        """Return the kernels' view of the step inputs."""
        plan = {name: inputs[own] for name, own in self._names.items()}
        plan["table"] = table
        if self._config.draft_tokens:
            plan["visible"] = inputs["visible"]
        elif self.kernel.window is not None:
            plan["visible"] = inputs["lengths"]
        return plan
