"""The development version of Miles, in which a worker manager starts every process.

That actor runs `workers.py` and `spares.py`, the trainer controller `cells.py`, and a train actor `actor.py` and
`weights.py`. The inference controller and the rollout executor each have their file.
"""
