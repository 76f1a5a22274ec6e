"""Record the signatures of NeMo RL's `MegatronGeneration`: `python nemo_rl_signatures.py CHECKOUT`."""

from __future__ import annotations

import ast
import json
import subprocess
import sys
from pathlib import Path

SOURCE = "nemo_rl/models/generation/megatron/megatron_generation.py"


def signatures(source: str) -> dict[str, list[str]]:
    """Return each method's argument names, without self, cls, variadic arguments, __init__ and __del__."""
    found = {}
    for node in ast.parse(source).body:
        if isinstance(node, ast.ClassDef) and node.name == "MegatronGeneration":
            for method in node.body:
                if isinstance(method, ast.FunctionDef | ast.AsyncFunctionDef) and not method.name.startswith("__"):
                    named = [a.arg for a in (*method.args.args, *method.args.kwonlyargs)]
                    found[method.name] = [name for name in named if name not in ("self", "cls")]
    return found


def main(checkout: str) -> None:
    def git(*command: str) -> str:
        return subprocess.run(["git", "-C", checkout, *command], check=True, capture_output=True, text=True).stdout

    table = {"revision": git("rev-parse", "HEAD").strip(), "methods": signatures(git("show", f"HEAD:{SOURCE}"))}
    Path(__file__).with_suffix(".json").write_text(json.dumps(table, indent=1) + "\n")


if __name__ == "__main__":
    main(sys.argv[1])
