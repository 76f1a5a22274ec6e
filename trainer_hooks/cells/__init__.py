"""Fault-tolerant cells. A trainer cell is an independent data-parallel replica that may die at any time.

In reading order:
    supervision/          starts, monitors, kills and replaces cells; begin with `fleet`. `relocation` moves them
    membership            heals and quorums
    member_calls          calls to the cells outside a step
    connectivity          stalled exchanges and cells that are cut off
    train_group, quorum   optimizer steps; votes and commits
    retries               whether an error stays with a cell or follows its samples
    stragglers, votes     slow cells; failed cells and diverged weights
    refit                 weight updates in the built-in trainer
    ranks/                what runs inside a trainer cell; begin with `rank`

A dead cell is killed, and the other cells' collectives are aborted, before the quorum changes. Any thread may detect a
death, but only the driver loop changes the training state.
"""
