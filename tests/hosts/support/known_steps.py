"""Add the training steps of some trees to those in which `--lean-steps` and `--skip-zero-advantages` omit work.

    python tests/hosts/support/known_steps.py CHECKOUT [REVISION ...] [--name NAME]

Without a revision, it takes the files in CHECKOUT, under NAME. **Read the differences first**: it prints the files that
differ from the nearest known step, and changes the record only with --write. `frameworks/launcher/step_gate.py` says what
must hold. It needs no framework environment.
"""

from __future__ import annotations

import argparse
import ast
import json
import subprocess
import tempfile
from pathlib import Path

from trainer_hooks.frameworks.releases.source import Source
from trainer_hooks.frameworks.releases.training_step import KNOWN_STEPS, digest

#: The modules that build the model and the micro-batches, and that run the passes. A framework has only some of them.
PASSES = [
    *(f"backends.megatron_utils.{name}" for name in ("actor", "data", "model", "model_provider")),
    "backends.training_utils.data",
]
#: The modules of the advantages and losses. What these import from the framework belongs to the step too. The imports of
#: utilities are not followed, because they lead to trackers and dashboards.
LOSSES = ["backends.megatron_utils.loss", "backends.training_utils.loss"]


def imports(source: Source, module: str) -> set[str]:
    """Return the framework's modules that `module` imports, also inside functions."""
    names = set()
    for node in ast.walk(source.parse(source.file_of(module))):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            owner = source.imported_module(module, node)
            names |= {owner, *(f"{owner}.{alias.name}" for alias in node.names)}
    return {name for name in names if name.partition(".")[0] == source.package.name and source.file_of(name)}


def step_of(package: Path) -> dict[str, str]:
    """Return the digest of each file of a framework's training step."""
    source = Source(package)
    passes, modules = ({f"{package.name}.{name}" for name in names} for names in (PASSES, LOSSES))
    modules = set(filter(source.file_of, modules))
    while added := {name for module in modules if ".backends." in module for name in imports(source, module)} - modules:
        modules |= added
    files = sorted(str(file.relative_to(package)) for module in passes | modules if (file := source.file_of(module)))
    return {file: digest(source, file) for file in files}


def steps_in(checkout: Path, revisions: list[str], name: str):
    """Yield (framework, name, step) for each revision, or for the files in the checkout."""
    framework = "slime" if (checkout / "slime/utils").is_dir() else "miles"
    if not revisions:
        yield framework, name, step_of(checkout / framework)
    for revision in revisions:
        with tempfile.TemporaryDirectory() as directory:
            archive = subprocess.check_output(["git", "-C", checkout, "archive", revision, framework])
            subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
            yield framework, revision, step_of(Path(directory, framework))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("revisions", nargs="*")
    parser.add_argument("--name", default="")
    parser.add_argument("--write", action="store_true")
    args = parser.parse_args()
    if args.write and not (args.revisions or args.name):
        parser.error("--write needs a revision, or --name")
    record = json.loads(KNOWN_STEPS.read_text())
    for framework, name, step in steps_in(args.checkout, args.revisions, args.name):
        known = record[framework]
        differences = {
            other: [file for file in step if files.get(file) != step[file]] for other, files in known.items()
        }
        nearest = min(reversed(differences), key=lambda other: len(differences[other]), default=None)
        if step not in known.values():
            print(f"{name or args.checkout} differs from {nearest} in", *differences.get(nearest, step))
            known[name] = step
    if args.write:
        KNOWN_STEPS.write_text(json.dumps(record, indent=1) + "\n")


if __name__ == "__main__":
    main()
