"""Model the points of goodput that a second trainer cell gains in three of slime's scripts. No result is a measurement.

    python -m benchmarks.cells.two_cells_model

One cell loses its recovery saves, and at each failure a restart and the rollouts since its checkpoint. Two cells lose some
seconds in every rollout, because each rank has twice the optimizer state, and at each failure the start of a replacement.
Both save at the best interval for their failure rate.

| Input | Source |
| --- | --- |
| The hardware's failures | The Llama 3 report: 419 interruptions in 54 days on 16,384 GPUs |
| Layouts | The scripts, which are colocated. Where EP spans all replicas, two cells halve it. |
| Durations and bandwidths | Assumed, as the constants below |
| Failures with two cells | Assumed, in their favor: Ray has a spare node, and nine failures in ten leave one cell alive |
"""

from __future__ import annotations

import json
from dataclasses import dataclass

from trainer_hooks.frameworks.checkpoints.recovery_interval import DAY_S, SaveCosts

_GPU_HOURS_PER_FAILURE = 50_000
_ROLLOUT_S, _DRIVER_START_S, _SERVER_START_S, _TRAINER_START_S = 600, 60, 240, 300
_DISK_BYTES_PER_NODE_S, _PCIE_BYTES_S, _LINK_BYTES_S, _CPU_ADAM_PARAMETERS_S = 2e9, 25e9, 40e9, 1e9
_FAILURES_PER_LOSS_OF_BOTH = 10


@dataclass(frozen=True)
class Script:
    gpus: int
    parameters: float
    #: The experts' parameters that each GPU gains when EP is halved.
    more_experts: float = 0.0
    has_cpu_optimizer: bool = False

    @property
    def second_cell_s(self) -> float:
        """The seconds that a second cell adds to a rollout with one optimizer step."""
        shard = self.parameters / self.gpus  # Each rank's optimizer gets so many more parameters.
        all_reduce_s, new_group_s = 8 * shard / _LINK_BYTES_S, 1.0
        if self.has_cpu_optimizer:
            optimizer_s = shard / _CPU_ADAM_PARAMETERS_S + 6 * shard / _PCIE_BYTES_S
        else:  # The state leaves the GPU for the servers, and returns.
            optimizer_s = 2 * 12 * shard / _PCIE_BYTES_S
        return all_reduce_s + new_group_s + optimizer_s + 3 * 2 * self.more_experts / _PCIE_BYTES_S

    def _saves_and_repeats(self, between_s: float) -> float:
        costs = SaveCosts(_ROLLOUT_S, stall_s=5 + 14 * self.parameters / (_DISK_BYTES_PER_NODE_S * self.gpus / 8))
        return costs.loss(costs.best_interval(between_s), between_s)

    def gain(self, between_failures_s: float) -> float:
        """Return the fraction of the time that two cells lose less than one."""
        start_s = _SERVER_START_S + _TRAINER_START_S
        one_cell = self._saves_and_repeats(between_failures_s) + (_DRIVER_START_S + start_s) / between_failures_s
        two_cells = self._saves_and_repeats(_FAILURES_PER_LOSS_OF_BOTH * between_failures_s)
        return one_cell - two_cells - self.second_cell_s / _ROLLOUT_S - start_s / between_failures_s


SCRIPTS = {
    "Qwen3-4B": Script(8, 4.0e9),
    "Qwen3-30B-A3B": Script(8, 30.5e9, more_experts=29.0e9 / 8, has_cpu_optimizer=True),
    "Qwen3-235B-A22B": Script(64, 235e9, more_experts=227e9 / 4 / 16, has_cpu_optimizer=True),
}


def main() -> None:
    rows = {}
    for name, script in SCRIPTS.items():
        days = {"hardware": _GPU_HOURS_PER_FAILURE / 24 / script.gpus, "monthly": 30, "weekly": 7, "daily": 1}
        points = {rate: round(100 * script.gain(between * DAY_S), 1) for rate, between in days.items()}
        rows[name] = {"second_cell_s": round(script.second_cell_s, 1), "gained_points": points}
    print(json.dumps(rows))


if __name__ == "__main__":
    main()
