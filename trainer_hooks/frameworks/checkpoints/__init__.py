"""Saves and resumes of slime and Miles with trainer cells.

`runs/directory.py` decides which checkpoint a run continues, and `resume.choose_start` makes a launch load it.
`destinations.py` decides where that launch may write, also without cells, and `retention.py` what it may then delete.

Most modules run in the driver. `record.py`, `background.py` and `loading.py` run in the train actors, and
`open_samples.py` where the rollout function does. `optimizer_options.py` has a part for the train actors.

Terms:
    driver: One launch of the training script. A run is the sequence of drivers that share an event log.
    role: The actor or the critic. Each has its own checkpoint directory.
    tracker file: Megatron's `latest_checkpointed_iteration.txt`, which names the checkpoint to load.
    script checkpoint: One that the framework's training script asks for, and that would also exist without cells.
    recovery checkpoint: A temporary one that we add, at an interval or before a launch ends early.
"""
