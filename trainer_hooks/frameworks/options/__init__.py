"""The rules on options: ours, those of slime and Miles that a feature rejects, and what a run may omit with them.

Every process reads these modules.
"""
