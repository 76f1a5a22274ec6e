"""The dashboard and the control API of a run."""
