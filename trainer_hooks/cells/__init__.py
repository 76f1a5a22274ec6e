"""Fault-tolerant cells. A trainer cell is an independent data-parallel replica that may die at any time.

Driver side, in reading order:
    fleet                 starts, monitors, kills and replaces cells
    health, hardware      timeouts and heartbeats; lost nodes, excluded GPUs and spares
    calls, membership     calls to many cells; heals and quorums
    train_group, quorum   optimizer steps; votes and commits
    stragglers, integrity slow cells; diverged weights and non-finite gradients
    rollout_fleet, sync   rollout cells and their refits

Rank side:
    rank, group           one rank of a trainer cell; its abortable cross-cell all-reduce
    relay, early_stop     one reply per cell to the driver; abandoning a lost step
    state*, snapshot      a rank's state, its transfer in a heal and its checkpoint file

A dead cell is killed, and the other cells' collectives are aborted, before the quorum changes. Any thread may detect a
death, but only the driver loop changes the training state.
"""
