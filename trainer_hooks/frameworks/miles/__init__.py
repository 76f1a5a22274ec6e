"""What differs in Miles. The two folders serve its two designs.

The launcher runs `options.py` and `v0_2.py`, the driver `batches.py`, and a train actor `actor.py` and `push.py`. The router
and the session server are processes of their own.
"""
