"""The adapter for slime v0.4.0 and slime's main. Start with `adapter.py` and `targets.py`.

The driver runs `startup.py`, `cells.py` and `sender.py`, a train actor `actor.py`, and an engine actor `server.py`. The
rollout manager runs the rest, except that without cells, slime's `ServingCluster` starts and watches the servers.
"""
