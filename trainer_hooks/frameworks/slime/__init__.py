"""The code that is specific to slime.

The driver runs `cells.py` and `sender.py`, a train actor `actor.py`, and an engine actor `server.py`.
`update_retry.py` and the files for 0.4.0 span processes. The rollout manager runs the rest.
"""
