"""Find the plugin's warnings in the output of a run. The frameworks' log format has no level."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
#: A rollout server's log format, after Ray's prefix.
_SERVER_WARNING = r"(?:^|\)\S* )WARNING (?!\d)"
_LEAST_TEXT = 25


def _patterns():
    """Yield what marks each warning of the source: its file and line, and the longest fixed part of its text."""
    for path in (*(ROOT / "trainer_hooks").rglob("*.py"), *(ROOT / "plugins").rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and ast.unparse(node.func) in ("logger.warning", "warnings.warn"):
                yield re.escape(f"{path.name}:{node.lineno}") + r"(?: - |: \w+Warning)"
                if isinstance(node.args[0], ast.Constant):
                    text = max(re.split(r"%[.\d]*\w|\n", node.args[0].value), key=len)
                    yield from [re.escape(text)] * (len(text) >= _LEAST_TEXT)


def our_warnings(output):
    """Return the lines of `output` that are warnings of the plugin."""
    pattern = re.compile("|".join([_SERVER_WARNING, *_patterns()]))
    return [line for line in output.splitlines() if pattern.search(line)]
