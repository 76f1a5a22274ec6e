"""Read the metrics that slime and Miles log as a dictionary, as in "step 3: {'train/loss': 0.1}"."""

from __future__ import annotations

import re

#: A value may also be printed as a tensor or a NumPy scalar.
_METRIC = re.compile(r"'([\w/-]+)': (?:[\w.]+\(\[?)?(-?(?:\d+(?:\.\d*)?(?:e[-+]?\d+)?|nan|inf))")


def metrics_in(line: str) -> dict[str, float]:
    """Return the numbers in a line of output by their keys."""
    return {name: float(value) for name, value in _METRIC.findall(line)}
