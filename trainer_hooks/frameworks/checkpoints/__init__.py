"""Saves, restarts and resumes, which the launcher and the driver decide.

`record.py`, `background.py` and `loading.py` run in the train actors, and `data_position.py` and `open_samples.py` in the
rollout manager.
"""
