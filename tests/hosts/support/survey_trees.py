"""Try the plugin on other commits of slime or Miles, and print a row of results for each.

    ENV/bin/python tests/hosts/support/survey_trees.py CLONE REVISION ... [--only CASE ...]

A feature must equal the framework alone, or be refused before a GPU is reserved. The exit status is 1 if one does neither.
ENV is that framework's test environment. A tree takes about two minutes. `tree_cases.py` describes the comparison.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

CASES = {
    "lean": ("", "--lean-steps"),
    "one-lean-cell": ("", "--lean-steps --num-trainer-cells 1"),
    "two-cells": ("", "--num-trainer-cells 2 --trust-training-step"),
    "engine": ("", "--rollout-backend megatron"),
}
#: The largest difference that counts as equal. Training moves a weight by about 4e-3.
EQUAL = 1e-5
#: What older trees of slime expect of older releases of SGLang and Megatron than this environment's, as (file, old, new).
_FOR_THIS_ENVIRONMENT = [
    *(
        ("backends/sglang_utils/arguments.py", f"= args.sglang_{long}_parallel_size", f"= args.sglang_{short}_size")
        for short, long in (("dp", "data"), ("pp", "pipeline"), ("ep", "expert"))
    ),
    ("backends/megatron_utils/arguments.py", '"norm_epsilon", equal),\n    ]', '"layernorm_epsilon", equal),\n    ]'),
    ("backends/megatron_utils/model_provider.py", "def wrapped_provider(pre_process=True, post_process=True, vp_stage=None)",
     "def wrapped_provider(pre_process=True, post_process=True, vp_stage=None, **newer)"),
    ("backends/megatron_utils/update_weight/common.py", 'assert param.partition_stride == 1, "partition_stride != 1 is',
     'assert len(param_partitions) == 1 or param.partition_stride == 1, "partition_stride != 1 is'),
]  # fmt: skip


def run_cases(tree: Path, cases: dict) -> dict:
    """Return the results of `tree_cases.py`, with the framework in the directory `tree`."""
    (file := tree / "cases.json").write_text(json.dumps(cases))
    paths = os.pathsep.join(filter(None, [str(tree), os.environ.get("PYTHONPATH")]))
    command = [sys.executable, Path(__file__).with_name("tree_cases.py"), file]
    done = subprocess.run(command, env=os.environ | {"PYTHONPATH": paths}, capture_output=True, text=True, timeout=1500)
    if done.returncode:
        return dict.fromkeys(cases, {"failed": done.stderr[-3000:]})
    return json.loads(done.stdout.splitlines()[-1])


def check_out(clone: Path, revision: str, tree: Path) -> None:
    archive = subprocess.check_output(["git", "-C", clone, "archive", revision])
    subprocess.run(["tar", "-x", "-C", tree], input=archive, check=True)
    for name, old, new in _FOR_THIS_ENVIRONMENT:
        if (file := tree / "slime" / name).exists():
            file.write_text(file.read_text().replace(old, new))


def described(result: dict) -> str:
    if "difference" not in result:
        return "refused" if "refused" in result else "FAILED"
    verdict = "equal" if result["difference"] < EQUAL else "DIFFERENT"
    return f"{verdict} ({result['difference']:.0e}{', omits work' * result['omits']})"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("clone", type=Path)
    parser.add_argument("revisions", nargs="+")
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES))
    args = parser.parse_args()
    is_sound = True
    for revision in args.revisions:
        with tempfile.TemporaryDirectory() as tree:
            check_out(args.clone, revision, Path(tree))
            results = run_cases(Path(tree), {name: CASES[name] for name in args.only})
        for name, result in results.items():
            if message := result.get("refused") or result.get("failed"):
                print(f"{revision}, {name}: {message}", file=sys.stderr)
        cells = {name: described(result) for name, result in results.items()}
        print(revision, *(f"{name}: {text}" for name, text in cells.items()), sep=" | ", flush=True)
        is_sound &= all(text.startswith(("equal", "refused")) for text in cells.values())
    return int(not is_sound)


if __name__ == "__main__":
    sys.exit(main())
