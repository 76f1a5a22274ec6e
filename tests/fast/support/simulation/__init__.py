"""A deterministic simulation of the code that supervises a slime or Miles run.

The product's own classes run unchanged: `FrameworkCells`, `TrainGroup`, `Fleet`, `SlotTable`, the ranks' `CellRank`, the
event log, saves, the restart and the resume. `kernel` runs their threads one at a time on a virtual clock, `cluster`
stands in for Ray and the nodes, `storage` for the disk, and `ranks` for Megatron. `plan` draws a layout and faults from a
seed, and `world` runs that schedule and checks it.
"""
