"""Read and rewrite the YAML files that set further options for a role or for a group of servers."""

from __future__ import annotations

import base64
import sys
from argparse import Namespace
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from megatron_rollout.runtime.directories import write_atomically

#: Miles takes the content of a file in place of its path.
_INLINE = "base64:"

#: Options by their names in `args`: those of the command line, or the overrides of a role or of a group of servers.
type Options = dict[str, Any]


def read_yaml(path: str) -> Any:
    """Return the content of a file that an option names."""
    import yaml

    is_inline = path.startswith(_INLINE)
    return yaml.safe_load(base64.b64decode(path.removeprefix(_INLINE)) if is_inline else Path(path).read_bytes())


def given_options(args: Namespace) -> set[str]:
    """Return the names of the options that the command or its --custom-config-path turns on or off."""
    flags = (word.partition("=")[0] for word in sys.argv[1:] if word.startswith("--"))
    names = {flag.removeprefix("--").removeprefix("no-").replace("-", "_") for flag in flags}
    return names.union((args.custom_config_path and read_yaml(args.custom_config_path)) or ())


class OverrideFile:
    """One such file.

    Attributes:
        overrides: Each set of options in it, with its owner: "actor", "critic" or "servers". The caller may change them.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._content = read_yaml(path)
        self.overrides = list(_overrides_in(self._content))

    def write_changes(self, copy: Path) -> str:
        """If the overrides were changed, write the file to `copy`. Return the path that the option should now have."""
        import yaml

        if self._content == read_yaml(self._path):
            return self._path
        copy.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(copy, yaml.safe_dump(self._content, sort_keys=False))
        return str(copy)


def _overrides_in(node: object) -> Iterator[tuple[str, Options]]:
    if isinstance(node, dict):
        for key in ("overrides", "args"):
            if isinstance(node.get(key), dict):
                yield node["role"] if node.get("role") in ("actor", "critic") else "servers", node[key]
        node = list(node.values())
    for child in node if isinstance(node, list) else ():
        yield from _overrides_in(child)
