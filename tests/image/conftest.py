"""Tests of the plugin in the framework's own image, without the testbed's patches. See docs/compatibility.md.

The selected cases start at once in a pool of threads, in their order, and each test waits for its own.
"""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from case_runs import REAL, REHEARSED, CaseRuns
from cases import CASES
from results import ResultFile

from benchmarks import ROOT
from benchmarks.image.jobs import Image, Unusable
from benchmarks.image.options import OFFLOADED_OPTIMIZER
from benchmarks.image.rehearsal import Rehearsal

_IMAGE = pytest.StashKey()
_RESULTS = pytest.StashKey()
#: What one case needs of the machine, so that no process misses its heartbeats.
_CORES, _MEMORY_BYTES, _MOST_JOBS = 4, 24 << 30, 6


def pytest_addoption(parser):
    parser.addoption("--rehearse", action="store_true", help="run on the CPU, in the framework's test environment")
    parser.addoption("--jobs", type=int, help="how many cases run side by side (default: as many as fit the machine)")
    parser.addoption("--job-timeout", type=float, default=900, help="the seconds after which a run fails (900)")
    parser.addoption("--output-dir", type=Path, default=ROOT / "runs/image-tests", help="for results.json and the logs")


def pytest_sessionstart(session):
    config = session.config
    if config.option.jobs is not None and config.option.jobs < 1:
        raise pytest.UsageError(f"--jobs must be at least 1, got {config.option.jobs}")
    if hasattr(config, "workerinput") or getattr(config.option, "numprocesses", None):
        raise pytest.UsageError("these tests run side by side on their own; use --jobs=N instead of -n")
    limit_s = config.option.job_timeout
    try:
        # Without a second environment, no case starts a server with this Python. See `outcomes`.
        rollout_python = os.environ.get("ROLLOUT_PYTHON") or sys.executable
        image = Rehearsal(limit_s) if config.option.rehearse else Image(rollout_python, limit_s)
    except Unusable as error:
        raise pytest.UsageError(str(error)) from None
    config.stash[_IMAGE] = image


def pytest_generate_tests(metafunc):
    release = metafunc.config.stash[_IMAGE].release
    cases = [case for case in CASES if release.startswith(case.releases)]
    metafunc.parametrize("case", [pytest.param(case, id=case.name, marks=_marks(case)) for case in cases])


def _marks(case):
    """Return the marks by which .ci/selections.txt selects the case."""
    applies = {
        "contract": case.name == "live-colocated",
        "offloaded_optimizer": OFFLOADED_OPTIMIZER in case.options,
        "real_gpu": case.only_on_gpus,
    }
    return [getattr(pytest.mark, name) for name in applies if applies[name]]


def _fitting_jobs():
    by_cores = len(os.sched_getaffinity(0)) // _CORES
    by_memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // _MEMORY_BYTES
    return max(1, min(by_cores, by_memory, _MOST_JOBS))


@pytest.fixture(scope="session")
def outcomes(request):
    """The future `Outcome` of each selected case."""
    config, cases = request.config, [item.callspec.params["case"] for item in request.session.items]
    image, directory = config.stash[_IMAGE], config.option.output_dir.resolve()
    results = config.stash[_RESULTS] = ResultFile(directory / "results.json", image, [case.name for case in cases])
    has_engine = config.option.rehearse or bool(os.environ.get("ROLLOUT_PYTHON"))
    runs = CaseRuns(image, directory, REHEARSED if config.option.rehearse else REAL, has_engine)
    jobs = config.option.jobs or _fitting_jobs()
    print(f"\nRunning {len(cases)} cases in {image.framework}, {jobs} at a time. The logs go to {directory}/jobs.")
    pool = ThreadPoolExecutor(jobs)
    yield {case: pool.submit(lambda case: results.add(case.name, runs.outcome(case)), case) for case in cases}
    results.close()
    image.stopped.set()
    pool.shutdown(cancel_futures=True)


def pytest_terminal_summary(terminalreporter, config):
    if results := config.stash.get(_RESULTS, None):
        terminalreporter.write_line(f"The results are in {results.path}.")
