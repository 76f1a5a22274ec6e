"""The labels that clients give to weight versions.

The engine numbers its versions, and the numbers never decrease, because the age of the prefix cache depends on them. On
SGLang's routes, a version is any string, and a new run counts from 1 again.
"""

from __future__ import annotations

#: SGLang's label for the weights with which a server has started.
DEFAULT_LABEL = "default"


def as_number(label: str) -> int | None:
    """Return the number that a label spells, or None. The number has at most 18 digits, so the engine can count on."""
    return int(label) if label.isascii() and label.isdecimal() and len(label) <= 18 else None


class VersionLabels:
    """Maps the engine's version numbers to their labels. Any thread may read it.

    While the labels are increasing numbers, they are the engine's numbers too, and nothing is stored.
    """

    def __init__(self) -> None:
        self._labels = {0: DEFAULT_LABEL}

    def label(self, version: int | None) -> str:
        """Return a version as SGLang's routes report it. None stands for missing or incomplete weights."""
        return DEFAULT_LABEL if version is None else self._labels.get(version, str(version))

    def number_or_label(self, version: int | None) -> int | str | None:
        """Return a version as our own fields report it: as a number if its label is one, and as 0 before any update."""
        if version is None:
            return None
        label = self.label(version)
        number = 0 if label == DEFAULT_LABEL else as_number(label)
        return label if number is None else number

    def goes_back(self, label: str, current: int) -> bool:
        """Return whether `label` is a lower number than the label of the version `current`, as at the start of a new run."""
        new, old = as_number(label), as_number(self.label(current))
        return new is not None and old is not None and new < old

    def assign(self, label: str, current: int) -> int:
        """Return the engine's number for the version `label`, which follows the version `current`."""
        is_current = label == self.label(current) or (label, current) == ("0", 0)
        version = current if is_current else max(current + 1, as_number(label) or 0)
        if label != self.label(version):
            self._labels[version] = label
        return version
