"""The schedule of a random chaos trial, which is drawn from a seed: a parallel layout and two overlapping faults."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import NamedTuple

from trainer_hooks.cells.faults import STEP_MOMENTS

#: The rollout with the faults. The one before it leaves a checkpoint.
FAULTY_ROLLOUT = 1
#: The rollout before which the run may wait for its replacements.
SETTLED_ROLLOUT = 3
CELLS = 2
CELL_SIZE = 2

_IN_CELL = {
    "dp": "",
    "tp": "--tensor-model-parallel-size 2 --make-vocab-size-divisible-by 4",  # Padding would change the softmax.
    "pp": "--pipeline-model-parallel-size 2",
}
#: The kinds of first fault, with their sampling weights. Freezes and hangs are rare, because each costs a minute.
_FIRST = {
    "rank-killed": 8,
    "rank-paused": 2,
    "rank-frozen": 1,
    "node-lost": 3,
    "server-killed": 3,
    "server-nan": 2,
    "server-stopped": 2,
    "server-hangs": 1,
    "server-rank-hangs": 1,
    "all-servers-killed": 2,
    "router-killed": 1,
    "router-paused": 1,
}
#: The additional kinds come only second: they need an earlier fault, or would leave no target for a later one.
_SECOND = _FIRST | {"replacement-killed": 6, "manager-killed": 1, "driver-killed": 1}
_PHASES = {"generate": 4, **dict.fromkeys(STEP_MOMENTS, 1), "checkpoint": 3, "refit": 4}


class Mishap(NamedTuple):
    """One fault. `target` is the index of a trainer rank, a server or a node, or else 0."""

    kind: str
    target: int

    def __str__(self) -> str:
        return f"{self.kind}:{self.target}" if self.kind.startswith(("rank", "server", "node")) else self.kind


@dataclass(frozen=True)
class Schedule:
    """The layout and faults of one trial. Node i holds cell i, and further nodes hold servers that are not colocated.

    Attributes:
        parallelism: What the two ranks of a cell do: "dp", "tp" or "pp".
        point: "generate", or the injection point at which the first fault happens.
        delay_s: The time between the two faults.
    """

    parallelism: str
    server_tp: int
    dynamic_batches: bool
    colocated: bool
    point: str
    faults: tuple[Mishap, Mishap]
    delay_s: float

    @property
    def servers(self) -> int:
        return CELLS * CELL_SIZE // self.server_tp if self.colocated else 2

    @property
    def nodes(self) -> int:
        return CELLS + (0 if self.colocated else self.servers * self.server_tp // CELL_SIZE)

    @property
    def held_rank(self) -> int:
        """The rank of cell 0 that is paused at `point`. With DP or TP, only the first rank broadcasts weights."""
        return 0 if self.point == "refit" and self.parallelism != "pp" and not self.colocated else CELL_SIZE - 1

    @property
    def rollouts(self) -> int:
        """The number of rollouts, chosen so that the last one has all cells and servers back.

        A colocated cell needs one more rollout to start on a new node.
        """
        return SETTLED_ROLLOUT + 1 + (self.colocated and any(fault.kind == "node-lost" for fault in self.faults))

    @property
    def options(self) -> list[str]:
        """slime's options for the layout."""
        options = f"""--num-trainer-cells {CELLS} {_IN_CELL[self.parallelism]} --num-rollout {self.rollouts}
            --rollout-num-gpus {self.servers * self.server_tp} --rollout-num-gpus-per-engine {self.server_tp}""".split()
        options += ["--use-dynamic-batch-size", "--max-tokens-per-gpu", "64"] * self.dynamic_batches
        return [*options, "--colocate" if self.colocated else "--check-weights"]  # Only broadcasts have checksums.

    def cells_hit(self, *kinds: str) -> set[int]:
        """Return the trainer cells that the faults of these kinds hit."""
        faults = [fault for fault in self.faults if fault.kind in kinds]
        cells = {fault.target if fault.kind == "node-lost" else fault.target // CELL_SIZE for fault in faults}
        return {cell for cell in cells if cell < CELLS}

    @property
    def breaks_a_server(self) -> bool:
        """Whether a server hangs, is stopped or computes NaN."""
        return any(fault.kind.startswith("server-") and fault.kind != "server-killed" for fault in self.faults)

    @property
    def dying_cells(self) -> set[int]:
        return self.cells_hit("rank-killed", "rank-frozen", "node-lost")

    @property
    def may_restart(self) -> bool:
        """Whether the run may restart from its checkpoint, because the faults kill all cells, the manager or the driver."""
        return len(self.dying_cells) == CELLS or self.faults[1].kind in ("manager-killed", "driver-killed")

    def __str__(self) -> str:
        batches = "dynamic" if self.dynamic_batches else "static"
        placement = "colocated" if self.colocated else "separate"
        faults = f"{self.faults[0]} at {self.point}, {self.faults[1]} after {self.delay_s:g} s"
        return f"{self.parallelism.upper()} 2, {placement} servers of TP {self.server_tp}, {batches} batches; {faults}"


def draw(seed: int) -> Schedule:
    """Return the schedule of a seed."""
    rng = random.Random(seed)
    none = Mishap("", 0)
    layout = rng.choice(tuple(_IN_CELL)), rng.choice((1, 2)), rng.random() < 0.5, rng.random() < 0.5
    sizes = Schedule(*layout, "", (none, none), 0.0)
    targets = {"rank": range(CELLS * CELL_SIZE), "server": range(sizes.servers), "node": range(1, sizes.nodes)}

    def pick(weights: dict[str, int]) -> str:
        return rng.choices(list(weights), list(weights.values()))[0]

    def mishap(kind: str) -> Mishap:
        return Mishap(kind, rng.choice(targets.get(kind.partition("-")[0], [0])))

    point = pick(_PHASES)
    delay_s = rng.choice((0.0, 0.5, 2.0))
    first = mishap(pick(_FIRST))
    while True:
        schedule = Schedule(*layout, point, (first, mishap(pick(_SECOND))), delay_s)
        if _has_two_faults(schedule):
            return schedule


def _has_two_faults(schedule: Schedule) -> bool:
    """Return whether a drawn schedule is usable: its faults have distinct targets, and the run can finish in minutes."""
    first, second = schedule.faults
    if second.kind == "replacement-killed":
        return first.kind == "rank-killed"
    if schedule.cells_hit("rank-frozen") and schedule.may_restart:  # The last cell may be silent for ten minutes.
        return False
    if "server" in first.kind and "server" in second.kind:
        return "all-servers-killed" not in (first.kind, second.kind) and first.target != second.target
    if first.kind == "node-lost" and "server" in second.kind and not schedule.colocated:
        return first.target < CELLS
    on_cells = [schedule.cells_hit(fault.kind) for fault in schedule.faults]
    if all(on_cells):
        return len(set.union(*on_cells)) == CELLS
    return first != second and not ("router" in first.kind and "router" in second.kind)
