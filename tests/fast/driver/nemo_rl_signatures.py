"""Record the signatures of NeMo RL's `MegatronGeneration`: `python nemo_rl_signatures.py CHECKOUT`."""

from __future__ import annotations

import ast
import json
import subprocess
import sys
from pathlib import Path

#: The class and its base class, which comes first.
SOURCES = {
    "GenerationInterface": "nemo_rl/models/generation/interfaces.py",
    "MegatronGeneration": "nemo_rl/models/generation/megatron/megatron_generation.py",
}


def signatures(source: str, name: str) -> dict[str, list[str] | None]:
    """Return the argument names of each public method of a class, with "**" for any keyword. A property has None."""
    [body] = [node.body for node in ast.parse(source).body if isinstance(node, ast.ClassDef) and node.name == name]
    found: dict[str, list[str] | None] = {}
    for method in body:
        if isinstance(method, ast.FunctionDef | ast.AsyncFunctionDef) and not method.name.startswith("_"):
            named = [a.arg for a in (*method.args.args, *method.args.kwonlyargs) if a.arg not in ("self", "cls")]
            is_property = "property" in map(ast.unparse, method.decorator_list)
            found[method.name] = None if is_property else named + ["**"] * bool(method.args.kwarg)
    return found


def main(checkout: str) -> None:
    def git(*command: str) -> str:
        return subprocess.run(["git", "-C", checkout, *command], check=True, capture_output=True, text=True).stdout

    members: dict[str, list[str] | None] = {}
    for name, path in SOURCES.items():
        members |= signatures(git("show", f"HEAD:{path}"), name)
    table = {"revision": git("rev-parse", "HEAD").strip(), "members": members}
    Path(__file__).with_suffix(".json").write_text(json.dumps(table, indent=1) + "\n")


if __name__ == "__main__":
    main(sys.argv[1])
