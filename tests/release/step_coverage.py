"""Check that every test belongs to a step of `.ci/run`, `.ci/release` or `run_gpu.py`, in each environment that it is for.

    python tests/release/step_coverage.py

Collecting the tests would take minutes, and needs environments that CI lacks. So this reads the steps' calls of pytest, and
shows for each test file that some call selects a test of that file whatever its marks and its name are. A new test in a
covered folder therefore needs no new step. Two calls with -k or -m must be each other's complement, such as `-k a` and
`-k 'not a'`.
"""

from __future__ import annotations

import argparse
import ast
import fnmatch
import itertools
import re
import shlex
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import run_gpu
from release_steps import STEPS
from step_runner import ROOT

#: The names that the mark `only` of tests/hosts takes, and the environment in which each holds.
HOSTS = {
    "slime": "slime",
    "miles-rl": "miles-rl",
    "miles-0.1": "miles",
    "miles": "miles-dev",
    "resiliency": "slime-0.20",
}
#: These environments have everything that another one has.
_STANDS_FOR = {"miles-lora": "miles"}
#: The default of -m, from pyproject.toml.
_DEFAULT_MARKS = "not slow"
_KEYWORD = "name_has_"


class Need(NamedTuple):
    """The tests of a folder that have `marks` must run in `environment`, if their file contains `text`."""

    environment: str
    marks: str = "True"
    text: str = ""


NEEDS = {
    "tests/fast": [Need("project")],
    "tests/clients": [Need("project")],
    "tests/simulated_gpu": [Need("simulated GPU")],
    "tests/gpu": [Need("GPU"), Need("simulated GPU", "not real_gpu")],
    "tests/image": [Need("slime"), Need("miles")],
    "tests/hosts": [
        *(Need(environment) for host, environment in HOSTS.items() if host != "resiliency"),
        Need(HOSTS["resiliency"], text='"resiliency"'),
        Need("slime-v0.3.1", "every_release"),
    ],
}


@dataclass(frozen=True)
class Call:
    """One call of pytest."""

    environment: str
    options: argparse.Namespace

    def condition(self, file: str) -> str | None:
        """Return an expression of marks that holds for the selected tests of a file, or None if the call lacks the file.

        A call for single tests does not count, because it says nothing about the others.
        """
        options = self.options
        is_named = file in options.paths
        is_ignored = _is_under(file, options.ignore) or any(fnmatch.fnmatch(file, glob) for glob in options.ignore_glob)
        if not is_named and (is_ignored or not _is_under(file, options.paths)):
            return None
        terms = [options.marks, re.sub(r"\b(?!(?:not|and|or)\b)(?=\w)", _KEYWORD, options.keywords)]
        # These are the rules of the folders' conftest.py.
        if _is_under(file, ["tests/fast"]) and options.marks == _DEFAULT_MARKS and not is_named:
            terms.append("not (e2e or interpreter)")
        if _is_under(file, ["tests/hosts"]):
            terms.append("transformer_engine" if options.transformer_engine else "not transformer_engine")
        return " and ".join(f"({term})" for term in terms if term) or "True"


def _is_under(file: str, paths: Iterable[str]) -> bool:
    return any(f"{file}/".startswith(f"{path.rstrip('/')}/") for path in paths)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(fromfile_prefix_chars="@", allow_abbrev=False)
    parser.add_argument("paths", nargs="*")
    parser.add_argument("-m", dest="marks", default=_DEFAULT_MARKS)
    parser.add_argument("-k", dest="keywords", default="")
    parser.add_argument("--transformer-engine", action="store_true")
    for option in ("--ignore", "--ignore-glob"):
        parser.add_argument(option, action="append", default=[])
    # These do not change which tests run.
    for option in ("-n", "-p", "-r", "--dist", "--durations", "--output-dir", "--timeout"):
        parser.add_argument(option)
    for option in ("-q", "-s", "-v", "--no-header", "--rehearse"):
        parser.add_argument(option, action="store_true")
    return parser


def calls_in(script: str, default_environment: str = "project") -> Iterator[Call]:
    """Yield the calls of pytest in a script with one command per line. Raise ValueError for an unknown option."""
    for line in script.splitlines():
        words = list(itertools.takewhile("||".__ne__, shlex.split(line)))
        if "pytest" not in words:
            continue
        runner, arguments = " ".join(words[: words.index("pytest")]), words[words.index("pytest") + 1 :]
        environment = "simulated GPU" if "tests/simulated_gpu/run" in runner else default_environment
        if python := re.search(r"([^/ ]+)/bin/python -m$", runner):
            environment = _STANDS_FOR.get(python[1], python[1])
        arguments = [f"@{ROOT / word[1:]}" if word.startswith("@") else word for word in arguments]
        options, unknown = _parser().parse_known_intermixed_args(arguments)
        if unknown:
            raise ValueError(f"{Path(__file__).name} cannot tell which tests {unknown[0]} selects; add it to _parser")
        yield Call(environment, options)


def all_calls() -> list[Call]:
    """Return the calls of CI, of both tiers and of the list for a GPU."""
    ci = subprocess.check_output([ROOT / ".ci/run", "--list"], text=True, timeout=60)
    on_cpu = "\n".join([ci, *(step.command for step in STEPS)])
    on_gpu = "\n".join(step.command for step in run_gpu.STEPS if step.command.startswith("-m pytest"))
    return [*calls_in(on_cpu), *calls_in(on_gpu, "GPU")]


def _left_out(needed: str, conditions: Sequence[str]) -> Mapping[str, bool] | None:
    """Return the marks of a test for which `needed` holds and none of the `conditions`, or None if there can be none."""
    code = compile(" and not ".join(f"({term})" for term in (needed, *conditions)), "<selection>", "eval")
    for values in itertools.product((False, True), repeat=len(code.co_names)):
        marks = dict(zip(code.co_names, values, strict=True))
        if eval(code, {}, marks):
            return marks
    return None


def _describe(marks: Mapping[str, bool]) -> str:
    words = [
        f"{name.removeprefix(_KEYWORD)!r} in its name" if name.startswith(_KEYWORD) else f"the mark {name}"
        for name, is_set in marks.items()
        if is_set
    ]
    return f"a test with {' and '.join(words)}" if words else "a test"


def _unknown_hosts(source: str) -> list[str]:
    """Return the names in the file's marks `only` that no environment has. Such a test would be deselected everywhere."""
    marks = re.findall(r"""\bonly(\((?:\s*"[^"]*",?)+\s*\))""", source)
    return [name for arguments in marks for name in ast.literal_eval(f"[{arguments[1:-1]}]") if name not in HOSTS]


def gaps(sources: Mapping[str, str], calls: Sequence[Call]) -> list[str]:
    """Describe the tests that `calls` leave out, given the text of each test file by its path."""
    problems = []
    for file, source in sorted(sources.items()):
        needs = next((needs for folder, needs in NEEDS.items() if _is_under(file, [folder])), None)
        if needs is None:
            problems.append(f"{file}: no step runs this folder; give it one, and an entry in NEEDS")
            continue
        if _is_under(file, ["tests/hosts"]):
            problems += [f"{file}: no step has the environment {name}" for name in _unknown_hosts(source)]
        for need in (need for need in needs if need.text in source):
            conditions = [call.condition(file) for call in calls if call.environment == need.environment]
            if (marks := _left_out(need.marks, list(filter(None, conditions)))) is not None:
                problems.append(f"{file}: in {need.environment}, no step would run {_describe(marks)}")
    return problems


def sources_of_tests() -> dict[str, str]:
    """Return the text of each file that pytest would collect, by its path."""
    paths = [path for pattern in ("test_*.py", "*_test.py") for path in (ROOT / "tests").rglob(pattern)]
    return {str(path.relative_to(ROOT)): path.read_text() for path in paths}


if __name__ == "__main__":
    sys.exit("\n".join(gaps(sources_of_tests(), all_calls())) or None)
