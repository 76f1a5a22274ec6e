"""The adapters for slime and Miles.

Each folder's docstring names the process that runs its code. The modules at this level are used by several processes.
"""
