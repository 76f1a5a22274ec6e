"""The code that is specific to Miles. The two folders are for its two designs: with a rollout or a worker manager.

The launcher runs `options.py` and `v0_2.py`, the driver `batches.py`, and a train actor `actor.py` and `push.py`. The router
and the session server are processes of their own.
"""
