"""A deterministic simulation of the code that supervises a slime run.

The product's own classes run unchanged: `FrameworkCells`, `TrainGroup`, `Fleet`, `SlotTable`, the ranks' `CellRank` and
their offloading, the event log, saves, the restart and the resume, and the servers' supervisor with its threads.

`kernel` runs their threads one at a time on a virtual clock. `cluster` stands in for Ray and the nodes, `storage` for the
disks, `ranks` for Megatron, and `servers` for the rollout servers and the router. `patching` puts them in place.
`memory` tracks who holds each GPU's memory.
`plan` draws a layout and faults from a seed, `faults` injects those, `world` runs the schedule, and `rules` judges it
with `recovery_rules` and `stall_rules`.
`lasting` has named faults that last for twelve hours, and `planted` has bugs that the rules must notice.
`timed` has a run with realistic times. `hangs` adds one hang to it, `slowness` drawn delays, `healthy` named ones, and
`gains` a failure an hour.
`user_plans` draws schedules with users' times, which `user_runs` runs without an operator, to compare two releases.
"""
