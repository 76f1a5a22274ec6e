"""Reads the tables of `moved` and `first_release`, which are text.

A row is `module -> successors`, or `module -> successor: name old_name=new_name ...` for names that have moved. Paths are
relative to the table's package, unless they begin with `megatron_rollout`.
"""

from collections.abc import Iterator


def _rows(package: str, text: str) -> Iterator[tuple[str, list[str], list[str]]]:
    for row in text.strip().splitlines():
        paths, _, names = row.partition(":")
        module, _, *successors = paths.split()
        absolute = [path if path.startswith("megatron_rollout.") else f"{package}.{path}" for path in successors]
        yield f"{package}.{module}", absolute, names.split()


def split_modules(package: str, text: str) -> dict[str, list[str]]:
    """Return the table `SPLIT_MODULES` of `aliases.install`. A row with names lists modules that have left a package."""
    table: dict[str, list[str]] = {}
    for module, successors, names in _rows(package, text):
        table |= {f"{module}.{name}": [f"{successors[0]}.{name}"] for name in names} or {module: successors}
    return table


def moved_modules(package: str, text: str) -> dict[str, str]:
    """Return the table `MODULES`, in which each module has one successor."""
    return {module: successor for module, (successor,) in split_modules(package, text).items()}


def moved_names(package: str, text: str) -> dict[str, dict[str, str]]:
    """Return the table `NAMES`."""
    table: dict[str, dict[str, str]] = {}
    for module, (successor,), names in _rows(package, text):
        for old, _, new in (name.partition("=") for name in names):
            table.setdefault(module, {})[old] = f"{successor}:{new}" if new else successor
    return table
