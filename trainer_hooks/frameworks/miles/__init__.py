"""The code that is specific to Miles. It is written for v0.1.0, and the `v0_*` modules adapt later releases.

The launcher runs `options.py`, the driver `cells.py`, the rollout manager `manager.py` and `servers.py`, and a train actor
`actor.py` and `push.py`. The router and the session server are processes of their own.
"""
