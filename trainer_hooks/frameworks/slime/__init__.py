"""The adapter for slime v0.4.0 and slime's main. Start with `adapter.py` and `targets.py`.

Each folder's docstring names the process that runs its code.
"""
