"""Rules for the source tree: imports run downward, and other packages are patched only through `patches`."""

import ast
import graphlib
import re
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
#: Lowest layer first. A module may import from its own layer and from those before it.
LAYERS = {
    "megatron_rollout": [
        "seeds reasoning_tags logit_bias lazy_exports version patches types",
        "runtime",
        "distributed",
        "config sharding",
        "kernels",
        "model",
        "engine",
        "refit",
        "http",
        "rank",
        "driver",
        "generation nemo_rl serve",
    ],
    "trainer_hooks": [
        "credentials migrations",
        "events samples",
        "failures arguments",
        "runs",
        "cells stop",
        "audit view run_base",
        "trainer frameworks",
        "slime miles",
        "compare doctor export report __main__",
    ],
}
#: The folders of `trainer_hooks.frameworks`, lowest first.
SHARED_FOLDERS = (
    "seam security metrics batches releases checkpoints options rollouts servers rank driver restart launcher "
)
FRAMEWORKS = "slime miles"
LEVELS = {
    f"{package}.{name}": (order, level)
    for order, (package, layers) in enumerate(LAYERS.items())
    for level, names in enumerate(layers)
    for name in names.split()
}


@pytest.fixture(scope="module")
def modules():
    return {
        ".".join(path.relative_to(package.parent).with_suffix("").parts): ast.parse(path.read_text())
        for package in (ROOT / "plugins/megatron_rollout", ROOT / "trainer_hooks")
        for path in package.rglob("*.py")
    }


def imports(node, with_types=False):
    """Yield (local name, dotted path) for every import that runs, also inside functions, and `with_types` for the others."""
    if isinstance(node, ast.Import | ast.ImportFrom):
        prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
        yield from ((alias.asname or alias.name.split(".")[0], prefix + alias.name) for alias in node.names)
    elif with_types or not (isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"):
        for child in ast.iter_child_nodes(node):
            if not isinstance(child, ast.expr):  # An expression holds no statement.
                yield from imports(child, with_types)


def level(path):
    return LEVELS.get(".".join(path.split(".")[:2]))


def test_every_module_has_a_layer(modules):
    assert [name for name in modules if not level(name) and name.split(".")[1] != "__init__"] == []


def test_no_import_runs_upward(modules):
    pairs = [(name, path) for name, tree in modules.items() for _, path in imports(tree)]
    assert [(name, path) for name, path in pairs if level(name) and level(path) and level(path) > level(name)] == []


def test_no_import_runs_upward_among_the_folders_of_the_framework_adapters(modules):
    prefix, folders = "trainer_hooks.frameworks.", (SHARED_FOLDERS + FRAMEWORKS).split()
    assert {path.parent.name for path in ROOT.glob("trainer_hooks/frameworks/*/__init__.py")} == set(folders)
    assert [path.name for path in ROOT.glob("trainer_hooks/frameworks/*.py")] == ["__init__.py"]

    def position(path):
        folder = path.removeprefix(prefix).partition(".")[0]
        return folders.index(folder) if path.startswith(prefix) and folder in folders else -1

    pairs = [(name, path) for name, tree in modules.items() if name.startswith(prefix) for _, path in imports(tree)]
    assert [(name, path) for name, path in pairs if position(path) > position(name)] == []


def test_no_imports_form_a_cycle(modules):
    """Imports for types count too."""

    def module_of(path):
        return path if path in modules else path.rpartition(".")[0]

    graph = {
        name: {module_of(path) for _, path in imports(tree, with_types=True)} - {name} for name, tree in modules.items()
    }
    assert len(list(graphlib.TopologicalSorter(graph).static_order())) >= len(modules)


def test_no_two_classes_of_the_framework_adapters_share_a_name(modules):
    trees = [tree for name, tree in modules.items() if name.startswith("trainer_hooks.frameworks.")]
    names = [node.name for tree in trees for node in tree.body if isinstance(node, ast.ClassDef)]
    assert {name for name in names if names.count(name) > 1} == set()


@pytest.mark.parametrize(("own", "other"), [("miles", "slime"), ("slime", "miles")])
def test_a_framework_imports_nothing_from_the_other(modules, own, other):
    inside = f"trainer_hooks.{own}", f"trainer_hooks.frameworks.{own}."
    pairs = [(name, path) for name, tree in modules.items() if name.startswith(inside) for _, path in imports(tree)]
    assert [pair for pair in pairs if pair[1].startswith(f"trainer_hooks.frameworks.{other}.")] == []


def knowledge_of_a_framework(tree):
    """Yield each import of a framework, path into its package, identifier with its name, and comparison with that name."""
    for node in ast.walk(tree):
        match node:
            case ast.Constant(str(text)) if re.fullmatch(r"(slime|miles)(\.[\w.]*|_\w+)?", text):
                yield text
            case (
                ast.alias(name)
                | ast.ImportFrom(str(name))
                | ast.Name(name)
                | ast.Attribute(_, name)
                | ast.FunctionDef(name)
            ):
                yield from [name] * bool(re.search("slime|miles", name, re.IGNORECASE))


def test_knowledge_of_a_framework_is_detected():
    source = (
        "from slime.ray import x\nif name == 'miles' or uses_miles_router(): load('slime.utils.misc')\nsay('In Miles')"
    )
    assert sorted(knowledge_of_a_framework(ast.parse(source))) == [
        "miles",
        "slime.ray",
        "slime.utils.misc",
        "uses_miles_router",
    ]


def test_only_the_folder_of_a_framework_knows_it(modules):
    specific = tuple(f"trainer_hooks.frameworks.{folder}." for folder in FRAMEWORKS.split())
    shared = {
        name for name in modules if name.startswith("trainer_hooks.frameworks.") and not name.startswith(specific)
    }
    assert [(name, known) for name in sorted(shared) for known in knowledge_of_a_framework(modules[name])] == []


def test_source_imports_no_test_code(modules):
    top_level = (path for path in (ROOT / "tests").rglob("*.py") if not path.with_name("__init__.py").exists())
    banned = {"tests", "unittest", "pytest"} | {path.stem for path in top_level}
    prefixes = tuple(f"{path}." for path in banned)
    pairs = [(name, path) for name, tree in modules.items() for _, path in imports(tree)]
    assert [(name, path) for name, path in pairs if f"{path}.".startswith(prefixes)] == []


def unchecked_patches(tree):
    """Yield assignments to attributes of third-party imports. Targets passed in as arguments are not detected."""
    foreign = {name for name, path in imports(tree) if path.split(".")[0] not in {*sys.stdlib_module_names, *LAYERS}}

    def is_foreign(node):
        while isinstance(node, ast.Attribute):
            node = node.value
        if isinstance(node, ast.Call):
            return ast.unparse(node.func).endswith("import_module")
        return isinstance(node, ast.Name) and node.id in foreign

    for node in ast.walk(tree):
        match node:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, value) if is_foreign(value):
                foreign.add(name)
            case ast.Attribute(owner, _, ast.Store()) | ast.Call(ast.Name("setattr"), [owner, *_]) if is_foreign(owner):
                yield ast.unparse(node)


def test_unchecked_patch_is_detected():
    source = "import torch\ncuda = torch.cuda\ncuda.Event = None\nself.device = cuda"
    assert list(unchecked_patches(ast.parse(source))) == ["cuda.Event"]


def test_other_packages_are_patched_only_through_the_checked_mechanism(modules):
    found = [(name, target) for name, tree in modules.items() for target in unchecked_patches(tree)]
    settings = ("triton.knobs.", "torch.backends.", "torch_memory_saver.retain_cpu_backup")
    assert [(name, target) for name, target in found if not target.startswith(settings)] == []
