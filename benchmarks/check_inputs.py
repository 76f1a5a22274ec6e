"""What can change the verdict of a long check: the code of this repository, and the frameworks' commits.

`.ci/release` and `run_gpu.py` share this. It needs only the standard library.
"""

from __future__ import annotations

import ast
import contextlib
import hashlib
import json
import os
import re
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
#: The digest of each file's code, by the digest of its bytes. Parsing all files takes several seconds.
_CACHE = ROOT / "runs/release/digests.json"
_RESULTS = "benchmarks/results/"
_VERSION_FILE = "plugins/megatron_rollout/version.py"
_COMMIT_DIGITS = 9


def source_files() -> dict[str, str]:
    """Return the digest of the code in each file that git tracks or would track, by its path. Results change no verdict."""
    listed = _git(ROOT, "ls-files", "-z", "--cached", "--others", "--exclude-standard")
    if not listed:
        raise SystemExit(f"{ROOT} is no git checkout; run the release check in a clone")
    paths = sorted(path for path in set(listed.split("\0")) if (ROOT / path).is_file())
    cached, current, digests = _read_cache(), {}, {}
    rules = Path(__file__).read_bytes()  # Other rules give other digests.
    for path in paths:
        if path.startswith(_RESULTS):
            continue
        content = (ROOT / path).read_bytes()
        key = _digest(rules + path.encode() + content)
        digests[path] = current[key] = cached.get(key) or _digest(code_of(path, content))
    if current != cached:
        _write_cache(current)
    return digests


def product_digest() -> str:
    """Return one digest of the code of both packages. It also works in a copy without git's files."""
    paths = sorted(path for package in ("plugins", "trainer_hooks") for path in (ROOT / package).rglob("*.py"))
    names = [str(path.relative_to(ROOT)) for path in paths]
    return _digest(b"".join(name.encode() + code_of(name, (ROOT / name).read_bytes()) for name in names))[:16]


def code_of(path: str, content: bytes) -> bytes:
    """Return a file without comments, docstrings and the release's name. Other files than code are returned whole."""
    if path.endswith(".py"):
        try:
            return _python_code(path, content).encode()
        except (SyntaxError, ValueError):
            return content
    if path.endswith((".sh", ".toml")) or content.startswith(b"#!/usr/bin/env bash"):
        return re.sub(rb"(?m)^ *#(?!!).*\n", b"", content)
    return content


def commit_of(checkout: Path, package: str) -> str:
    """Return the commit of a framework's checkout, with a digest of its uncommitted edits, or "" if it is no checkout."""
    if not ((checkout / ".git").exists() and (checkout / package).is_dir()):
        return ""
    commit = _git(checkout, "rev-parse", "--verify", "HEAD")[:_COMMIT_DIGITS]
    if edits := _git(checkout, "diff-index", "--patch", "HEAD"):
        return f"{commit}+edited{_digest(edits.encode())[:6]}"
    return commit


def _python_code(path: str, content: bytes) -> str:
    tree = ast.parse(content)
    for node in ast.walk(tree):
        has_body = isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef)
        if has_body and ast.get_docstring(node, clean=False) is not None:
            del node.body[0]
    if path == _VERSION_FILE:
        tree.body = [node for node in tree.body if not ast.unparse(node).startswith("RELEASE = ")]
    return _text_of(tree)


def _text_of(node: object) -> str:
    """Return a syntax tree as text to hash. `ast.unparse` and `ast.dump` give other text in other Python releases."""
    if isinstance(node, list):
        return f"[{','.join(map(_text_of, node))}]"
    if isinstance(node, ast.JoinedStr):  # Some releases put empty strings between the parts.
        return "f" + _text_of([part for part in node.values if not isinstance(part, ast.Constant) or part.value])
    if isinstance(node, ast.AST):
        fields = (f"{name}={_text_of(value)}" for name, value in ast.iter_fields(node) if value not in (None, []))
        return f"{type(node).__name__}({','.join(fields)})"
    return ascii(node)


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:32]


def _git(directory: Path, *words: str) -> str:
    """Return git's output, which is empty on failure."""
    done = subprocess.run(["git", *words], cwd=directory, capture_output=True, timeout=60)
    return os.fsdecode(done.stdout)


def _read_cache() -> dict[str, str]:
    try:
        return json.loads(_CACHE.read_text())
    except (OSError, ValueError):  # Another process may be writing it.
        return {}


def _write_cache(digests: dict[str, str]) -> None:
    with contextlib.suppress(OSError):  # --status also works in a checkout that cannot be written.
        _CACHE.parent.mkdir(parents=True, exist_ok=True)
        _CACHE.write_text(json.dumps(digests))
