"""What the installed framework can run, and whether we have read its training step.

The launcher and `doctor` ask `installed.py`.
"""
