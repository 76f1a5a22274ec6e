"""Record the public API of a release: `python api_snapshot.py CHECKOUT > api_COMMIT.json`.

The script only parses the source, so it needs neither the release's dependencies nor an RL framework.
"""

import ast
import json
import re
import sys
from pathlib import Path

USER_FACING = {
    *(f"megatron_rollout.{name}" for name in "config generation nemo_rl packing placement sharding types".split()),  # noqa: SIM905
    *(f"trainer_hooks.{name}" for name in ("arguments", "audit", "log", "trainer.data")),
}
#: Modules of b584427 that defined parts of the above, and where its users imported their names from.
DEFINED_ELSEWHERE = r"megatron_rollout\.(sharding(?=\.)|(?:requests|refit_calls|lifecycle_calls|policy_config)$)"
#: Modules with a leading underscore, and frozen code, which is public only under the paths of its own release.
PRIVATE = r"\._(?!_)|\.compat\.frozen"


def defined_names(tree):
    """Return the public names that a module defines at its top level."""
    names = set()
    for node in tree.body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            names.add(node.name)
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            for target in getattr(node, "targets", None) or [node.target]:
                names |= {n.id for n in ast.walk(target) if isinstance(n, ast.Name) and isinstance(n.ctx, ast.Store)}
                if ast.unparse(target) == "__all__":
                    names |= set(ast.literal_eval(node.value))
    return sorted(name for name in names if not name.startswith("_") and name != "logger")


def parameters(args):
    """Describe parameters as words: `a b= * c=`, where `=` marks a default and `*` starts the keyword-only ones."""
    positional = args.posonlyargs + args.args
    required = len(positional) - len(args.defaults)
    words = [arg.arg + "=" * (i >= required) for i, arg in enumerate(positional) if arg.arg != "cls"]
    keywords = [arg.arg + "=" * bool(default) for arg, default in zip(args.kwonlyargs, args.kw_defaults, strict=True)]
    return " ".join(words + ["*"] * bool(keywords) + keywords)


def has_default(field):
    value = ast.unparse(field.value) if field.value else ""
    return bool(value) and ("default" in value or not value.startswith("field("))


def signatures(body, prefix=""):
    """Yield (qualified name, parameters) for public functions, methods and dataclasses. Properties have None."""
    for node in body:
        name = getattr(node, "name", "_")
        if name.startswith("_") and name != "__init__":
            continue
        decorators = " ".join(map(ast.unparse, node.decorator_list))
        if not isinstance(node, ast.ClassDef):
            yield prefix + name, None if re.search("property|setter", decorators) else parameters(node.args)
            continue
        if "dataclass" in decorators and not node.bases:
            fields = [f for f in node.body if isinstance(f, ast.AnnAssign)]
            fields = [f for f in fields if not re.search("ClassVar|init=False", ast.unparse(f))]
            words = ["*" if f.target.id == "_" else f.target.id + "=" * has_default(f) for f in fields]  # `_: KW_ONLY`
            yield name, " ".join(["*"] * ("kw_only" in decorators) + words)
        yield from signatures(node.body, f"{name}.")


def snapshot(checkout):
    api = {"modules": {}, "commands": [], "class_paths": [], "signatures": {}}
    for package in (checkout / "plugins/megatron_rollout", checkout / "trainer_hooks"):
        for path in sorted(package.rglob("*.py")):
            module = ".".join(path.relative_to(package.parent).with_suffix("").parts).removesuffix(".__init__")
            if re.search(PRIVATE, module):
                continue
            source = path.read_text()
            tree = ast.parse(source)
            api["modules"][module] = " ".join(defined_names(tree))
            api["class_paths"] += re.findall(r'"((?:trainer_hooks|megatron_rollout)[\w.]*\.[A-Z]\w+)"', source)
            if '\nif __name__ == "__main__":' in source:
                api["commands"].append(module.removesuffix(".__main__"))
            if module in USER_FACING:
                api["signatures"][module] = dict(signatures(tree.body))
            elif match := re.match(DEFINED_ELSEWHERE, module):
                exported = api["modules"][match[0]].split()
                found = {name: words for name, words in signatures(tree.body) if name.split(".")[0] in exported}
                api["signatures"].setdefault(match[0], {}).update(found)
    return api


if __name__ == "__main__":
    print(json.dumps(snapshot(Path(sys.argv[1])), indent=1))
