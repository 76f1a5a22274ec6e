"""The launcher's restart of a run with trainer cells, after a failure that the cells cannot absorb. It runs in the driver.

Start with `launches.py`, which has all that the launcher calls.
"""
