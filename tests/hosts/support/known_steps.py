"""Add the training steps of some trees, and the specs and trainer functions that they ship, to those that we have read.

    python tests/hosts/support/known_steps.py CHECKOUT [REVISION ...] [--name NAME]

Without a revision, it takes the files in CHECKOUT, under NAME. **Read the differences first**: it prints the files that
differ from the nearest known version, and changes the records only with --write. `frameworks/launcher/step_gate.py` says
what must hold. It needs no framework environment.
"""

from __future__ import annotations

import argparse
import ast
import importlib.util
import json
import subprocess
import tempfile
from pathlib import Path

from trainer_hooks.frameworks.releases.training_step import KNOWN_FUNCTIONS, KNOWN_STEPS, digest, file_of

#: The modules that build the model and the micro-batches, and that run the passes. A framework has only some of them.
PASSES = [
    *(f"backends.megatron_utils.{name}" for name in ("actor", "data", "model", "model_provider")),
    *("backends.training_utils.data", "backends.training_utils.data.rollout"),
]
#: The modules of the advantages and losses. What these import from the framework belongs to the step too. The imports of
#: utilities are not followed, because they lead to trackers and dashboards.
LOSSES = ["backends.megatron_utils.loss", "backends.training_utils.loss", "backends.training_utils.loss.objective"]
#: The specs and trainer functions that we have read. Each uses only the TP and CP groups, keeps no state between steps, and
#: leaves the logits alone. No spec attaches a loss. The mismatch helper can normalize its weights, but within a micro-batch.
#: No provider adds dropout, a router's loss or an update of its bias to what the options say. Qwen4 queues a micro-batch's
#: n-grams until its recomputation, so `miles/cell_rank.py` empties that queue after an aborted attempt.
FUNCTIONS = {
    "slime": """
        slime_plugins.models.glm4.get_glm_spec
        slime_plugins.models.glm5.glm5.get_glm5_spec
        slime_plugins.models.glm5_next.model.get_glm5_next_model_provider
        slime_plugins.models.minimax_m2.get_minimax_m2_layer_spec
        slime_plugins.models.nemotron_h.get_nemotron_h_model_provider
        slime_plugins.models.nemotron_h_vl.get_nemotron_h_vl_model_provider
        slime_plugins.models.qwen3_5.get_qwen3_5_spec
        slime_plugins.models.qwen3_5_vl.get_qwen3_5_vl_model_provider
        slime_plugins.models.qwen3_next.get_qwen3_next_spec
        examples.train_infer_mismatch_helper.mis.compute_mis_weights_with_cp""",
    "miles": """
        miles_plugins.models.deepseek_v4.deepseek_v4.get_dsv4_spec
        miles_plugins.models.deepseek_v4_1.deepseek_v4_1.get_dsv41_spec
        miles_plugins.models.ergo.ergo_model_provider
        miles_plugins.models.glm4.get_glm_spec
        miles_plugins.models.glm5.glm5.get_glm5_spec
        miles_plugins.models.glm5_next.glm5_next.get_glm5_next_spec
        miles_plugins.models.inkling.model.get_inkling_spec
        miles_plugins.models.inkling.model.inkling_mm_model_provider
        miles_plugins.models.inkling.model.inkling_model_provider
        miles_plugins.models.inkling2.model.inkling2_mm_model_provider
        miles_plugins.models.inkling2.model.inkling2_model_provider
        miles_plugins.models.kimi_k3.get_kimi_k3_spec
        miles_plugins.models.kimi_k31.get_kimi_k31_spec
        miles_plugins.models.minimax_m3.minimax_m3.get_minimax_m3_spec
        miles_plugins.models.muse_spark.muse_spark_1x_model_provider
        miles_plugins.models.qwen3_5.get_qwen3_5_spec
        miles_plugins.models.qwen3_5.qwen3_5_mm_model_provider
        miles_plugins.models.qwen3_8_next.model_provider.get_qwen3_8_next_model_provider
        miles_plugins.models.qwen3_8_next.qwen3_8_next.get_qwen3_8_next_spec
        miles_plugins.models.qwen3_next.get_qwen3_next_spec
        examples.experimental.DrGRPO.custom_reducer.get_pg_loss_reducer
        examples.infra_features.train_infer_mismatch_helper.mis.compute_mis_weights_fsdp
        examples.infra_features.train_infer_mismatch_helper.mis.compute_mis_weights_with_cp""",
}


def imports(package: Path, module: str) -> set[str]:
    """Return the modules of the same package that `module` imports, also inside functions."""
    names = set()
    for node in ast.walk(ast.parse(file_of(package, module).read_bytes())):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            parent = module if file_of(package, module).name == "__init__.py" else module.rpartition(".")[0]
            owner = importlib.util.resolve_name("." * node.level + (node.module or ""), parent)
            names |= {owner, *(f"{owner}.{alias.name}" for alias in node.names)}
    return {name for name in names if name.partition(".")[0] == package.name and file_of(package, name)}


def step_of(package: Path) -> dict[str, str]:
    """Return the digest of each file of a framework's training step."""
    passes, modules = ({f"{package.name}.{name}" for name in names} for names in (PASSES, LOSSES))
    modules = {module for module in modules if file_of(package, module)}
    while (
        added := {name for module in modules if ".backends." in module for name in imports(package, module)} - modules
    ):
        modules |= added
    files = sorted(str(file.relative_to(package)) for module in passes | modules if (file := file_of(package, module)))
    return {file: digest(package, file) for file in files}


def is_shipped(tree: Path, function: str) -> bool:
    """Return whether the tree has a module that names this function."""
    module, _, name = function.rpartition(".")
    file = file_of(tree / module.partition(".")[0], module)
    return bool(file) and name in file.read_text()


def files_of(tree: Path, function: str) -> dict[str, str]:
    """Return the digests of a function's module and of what it imports from its package."""
    package, modules = tree / function.partition(".")[0], {function.rpartition(".")[0]}
    while added := {name for module in modules for name in imports(package, module)} - modules:
        modules |= added
    files = sorted(str(file_of(package, module).relative_to(package)) for module in modules)
    return {file: digest(package, file) for file in files}


def trees_in(checkout: Path, revisions: list[str], name: str):
    """Yield (name, directory) for each revision, or for the files in the checkout."""
    if not revisions:
        yield name, checkout
    for revision in revisions:
        with tempfile.TemporaryDirectory() as directory:
            archive = subprocess.check_output(["git", "-C", checkout, "archive", revision])
            subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
            yield revision, Path(directory)


def add_version(known: dict[str, dict[str, str]], subject: str, name: str, files: dict[str, str]) -> None:
    """Add `files` to the `known` versions if they are new, and print how they differ from the nearest one."""
    if files in known.values():
        return
    differences = {other: [file for file in files if known[other].get(file) != files[file]] for other in known}
    nearest = min(reversed(differences), key=lambda other: len(differences[other]), default=None)
    print(f"{subject} of {name or 'this checkout'} differs from {nearest} in", *differences.get(nearest, files))
    known[name] = files


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("revisions", nargs="*")
    parser.add_argument("--name", default="")
    parser.add_argument("--write", action="store_true")
    args = parser.parse_args()
    if args.write and not (args.revisions or args.name):
        parser.error("--write needs a revision, or --name")
    steps, functions = (json.loads(record.read_text()) for record in (KNOWN_STEPS, KNOWN_FUNCTIONS))
    for name, tree in trees_in(args.checkout, args.revisions, args.name):
        framework = "slime" if (tree / "slime/utils").is_dir() else "miles"
        add_version(steps[framework], "The training step", name, step_of(tree / framework))
        for function in FUNCTIONS[framework].split():
            if is_shipped(tree, function):
                files = files_of(tree, function)
                add_version(functions.setdefault(function, {}), function, name, files)
    if args.write:
        KNOWN_STEPS.write_text(json.dumps(steps, indent=1) + "\n")
        KNOWN_FUNCTIONS.write_text(json.dumps(dict(sorted(functions.items())), indent=1) + "\n")


if __name__ == "__main__":
    main()
