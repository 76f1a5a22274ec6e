"""What the installed slime or Miles can run. These modules read the framework's source, and import none of it.

Start with `needs.py`, which says what each feature needs. The launcher and `doctor` ask `installed.py` about it.
"""
