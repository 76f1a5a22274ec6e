"""Add the public API of a release to api.json: `python api_snapshot.py CHECKOUT`.

It adds the names in the packages' `__all__`. The releases up to 5eb94af added every name without an underscore.
Run it in an environment with that checkout installed. It needs no RL framework.
`broken_calls` compares the installed code with the record.
"""

import ast
import inspect
import json
import pkgutil
import re
import sys
from pathlib import Path

#: Each callable has a list of all its released signatures. `first_release` is apart, because b584427 promised less.
RECORD = Path(__file__).with_name("api.json")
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


def parameters(args, is_class_method):
    """Describe parameters as words: `a b= * c=`, where `=` marks a default and `*` starts the keyword-only ones."""
    positional = args.posonlyargs + args.args
    required = len(positional) - len(args.defaults)
    words = [arg.arg + "=" * (i >= required) for i, arg in enumerate(positional)][is_class_method:]
    keywords = [arg.arg + "=" * bool(default) for arg, default in zip(args.kwonlyargs, args.kw_defaults, strict=True)]
    return " ".join(words + ["*"] * bool(keywords) + keywords)


def has_default(field):
    value = ast.unparse(field.value) if field.value else ""
    return bool(value) and ("default" in value or not value.startswith("field("))


def signatures(body, prefix=""):
    """Yield (qualified name, parameters) for public functions, methods and dataclasses.

    Properties, kernels and functions with `*args` have None.
    """
    for node in body:
        name = "_" if isinstance(node, ast.TypeAlias) else getattr(node, "name", "_")
        if name.startswith("_") and name != "__init__":
            continue
        decorators = " ".join(map(ast.unparse, node.decorator_list))
        if not isinstance(node, ast.ClassDef):
            is_called = not (re.search("property|setter|triton", decorators) or node.args.vararg)
            yield prefix + name, parameters(node.args, "classmethod" in decorators) if is_called else None
            continue
        if "dataclass" in decorators and not node.bases:
            fields = [f for f in node.body if isinstance(f, ast.AnnAssign)]
            fields = [f for f in fields if not re.search("ClassVar|init=False", ast.unparse(f))]
            words = ["*" if f.target.id == "_" else f.target.id + "=" * has_default(f) for f in fields]  # `_: KW_ONLY`
            if keywords := [word for word, f in zip(words, fields, strict=True) if "kw_only=True" in ast.unparse(f)]:
                words = [word for word in words if word not in keywords] + ["*"] * ("*" not in words) + keywords
            yield name, " ".join(["*"] * ("kw_only" in decorators) + words)
        yield from signatures(node.body, f"{name}.")


def declared_names(checkout):
    """Return the `__all__` of each package that has one."""
    return {
        ".".join(path.parent.relative_to(package.parent).parts): ast.literal_eval(node.value)
        for package in (checkout / "plugins/megatron_rollout", checkout / "trainer_hooks")
        for path in sorted(package.rglob("__init__.py"))
        for node in ast.parse(path.read_text()).body
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__"
    }


def snapshot(checkout):
    declared = declared_names(checkout)
    modules = {package: " ".join(names) for package, names in declared.items()}
    api = {"modules": modules, "commands": [], "class_paths": [], "signatures": {}}
    for package in (checkout / "plugins/megatron_rollout", checkout / "trainer_hooks"):
        for path in sorted(package.rglob("*.py")):
            module = ".".join(path.relative_to(package.parent).with_suffix("").parts).removesuffix(".__init__")
            if re.search(PRIVATE, module):
                continue
            source = path.read_text()
            tree = ast.parse(source)
            api["class_paths"] += re.findall(r'"((?:trainer_hooks|megatron_rollout)[\w.]*\.[A-Z]\w+)"', source)
            if '\nif __name__ == "__main__":' in source:
                api["commands"].append(module.removesuffix(".__main__"))
            for name, words in signatures(tree.body):
                for exporter in exporters(declared, module, name.partition(".")[0]):
                    api["signatures"].setdefault(exporter, {})[name] = [words]
    return api


def merged(record, release):
    """Return a record with the entries of both. A string is a set of words, and a list is a set of its items."""
    if isinstance(record, dict):
        shared = {key: merged(record[key], release[key]) for key in record.keys() & release.keys()}
        return record | release | shared
    if isinstance(record, str):
        return " ".join(sorted({*record.split(), *release.split()}))
    return list(dict.fromkeys([*record, *release]))


def add_release(path, release):
    """Add the snapshot of a release to the record at `path`."""
    text = json.dumps(merged(json.loads(path.read_text()), release), indent=1, sort_keys=True)
    path.write_text(re.sub(r'\[\n +(null|".*")\n +\]', r"[\1]", text) + "\n")  # Most lists have one item.


def exporters(declared, module, name):
    """Return the packages that export what `module` defines as `name`."""
    packages = [package for package, names in declared.items() if name in names]
    return [package for package in packages if pkgutil.resolve_name(f"{package}:{name}").__module__ == module]


def binds(target, words):
    """Check that a call with all released parameters binds, and so does one with only the required ones."""
    signature = inspect.signature(target)
    positional, _, keywords = (part.replace("=", "").split() for part in words.partition("*"))
    try:
        required = words.split()
        signature.bind(*(w for w in positional if w in required), **{w: w for w in keywords if w in required})
        bound = signature.bind(*positional, **{word: word for word in keywords})
    except TypeError:
        return False
    return all(value == name for name, value in bound.arguments.items() if isinstance(value, str))


def takes_host(target, words):
    """Check a function of the launcher, whose decorator passes `host=` on as `framework=`."""
    return hasattr(target, "__wrapped__") and binds(target, words.replace("host", "framework"))


def broken_calls(module, recorded):
    """List the recorded functions and members of a module that are gone, or no longer take the recorded arguments."""
    broken = []
    for name, released in recorded.items():
        try:
            target = pkgutil.resolve_name(f"{module}:{name}")
        except AttributeError:
            broken.append(f"{name} is gone")
            continue
        for words in released:
            if words is not None and not (binds(target, words) or takes_host(target, words)):
                broken.append(f"{name}({words})")
    return broken


if __name__ == "__main__":
    add_release(RECORD, snapshot(Path(sys.argv[1])))
