"""A pytest plugin, with which `.ci/test` runs one row of `.ci/selections.txt`.

It also fails the run for a test that no row selects, and for a skipped test.
"""

from __future__ import annotations

from collections.abc import Generator
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).resolve().parents[1]  # tests/image imports this through a relative path.
#: These releases run every test that they can. The others run the contract suite, or the `exclusive` tests.
CURRENT_RELEASES = ("slime-v0.4.0", "miles-v0.2.1")


class Selection(NamedTuple):
    check: str
    name: str
    environment: str
    folder: str
    option: str
    marks: str = "True"

    @property
    def release(self) -> str:
        return "miles-v0.2.1" if self.environment == "miles-lora" else self.environment

    def matches(self, item: pytest.Item) -> bool:
        marks = {mark.name for mark in item.iter_markers()}
        if not any(is_for(item, release) for release in CURRENT_RELEASES):
            marks.add("exclusive")
        expression = compile(self.marks, self.name, "eval")
        return (
            str(item.path).startswith(f"{ROOT}/{self.folder}/")
            and is_for(item, self.release)
            and ("transformer_engine" in marks) == (self.option == "--transformer-engine")
            and eval(expression, {name: name in marks for name in expression.co_names})
        )

    def may_skip(self, item: pytest.Item) -> bool:
        """Return whether CI's machine may lack what the test needs. The release check then runs the test again."""
        return self.check == "ci" and item.get_closest_marker("machine") is not None

    def takes(self, item: pytest.Item) -> bool:
        above = [row for row in SELECTIONS[: SELECTIONS.index(self)] if row.release == self.release]
        if self.check == "release":
            above = [row for row in above if not row.may_skip(item)]
        return self.matches(item) and not any(row.matches(item) for row in above)


_LINES = (ROOT / ".ci/selections.txt").read_text().splitlines()
SELECTIONS = [Selection(*line.split(maxsplit=5)) for line in _LINES if line[:1].isalpha()]


def is_for(item: pytest.Item, release: str) -> bool:
    """Return whether each `only` mark of the test names this release or its framework."""
    return all({release, release.partition("-")[0]} & set(mark.args) for mark in item.iter_markers("only"))


def _selection(config: pytest.Config) -> Selection:
    return next(row for row in SELECTIONS if row.name == config.getoption("--selection"))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--selection", choices=[row.name for row in SELECTIONS], help="the row of .ci/selections.txt")


@pytest.hookimpl(tryfirst=True)  # The conftest files deselect the tests of other releases, which this must see.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    without_gpu = [item for item in items if not item.get_closest_marker("real_gpu")]
    if in_no_check := [item.nodeid for item in without_gpu if not any(row.matches(item) for row in SELECTIONS)]:
        raise pytest.UsageError(
            "No check runs these tests. Change their marks, or add a row to .ci/selections.txt:\n"
            + "\n".join(in_no_check)
        )
    taken = dict.fromkeys(filter(_selection(config).takes, items))
    config.hook.pytest_deselected(items=[item for item in items if item not in taken])
    items[:] = taken


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.skipped and not _selection(item.config).may_skip(item):
        report.outcome = "failed"
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    if report.skipped:
        report.outcome = "failed"
    return report
