"""The launcher's restart of a run with trainer cells, after a failure that the cells cannot absorb. It runs in the driver.

`launches.py` has all that the launcher calls, and `policy.py` decides. `losses.py` reads the error and `progress.py` the
event log and the checkpoints. `relaunch.py` replaces the process, and passes on a `RestartState`.
`start_clock.py` ends a start that hangs. Every error and every stop goes through `exit_path.py`, which first saves.

Terms:
    launch: One execution of the training script. A user or a scheduler begins the first, and each restart another.
    start: The part of a launch until the cells have their state and the servers their first weights.
    start-over: A restart from the initial weights, before the run's first checkpoint.
"""
