"""A pytest plugin that fails a test which runs code of `compat/frozen`, unless the test is in a folder named `compat`.

When code is replaced, its old import paths lead to the frozen copy. Its tests would then pass whatever the replacement does.
The plugin sees calls in pytest's process, in its forks and in the ranks of a `RankPool`, but not in other programs.
"""

import atexit
import inspect
import os
import sys
import tempfile
from pathlib import Path

#: Names the file to which each watched process appends the frozen functions that it calls.
_LOG = "FROZEN_CALLS_LOG"
_log = ""
_TOOL = 4  # The lower numbers are reserved for debuggers, coverage and profilers.


def watch():
    """Log this process's calls of frozen functions. Other functions are looked at once, so this costs no time."""
    global _log
    _log = _log or os.environ.get(_LOG, "")  # A test may replace the environment.
    if _log and sys.monitoring.get_tool(_TOOL) is None:
        sys.monitoring.use_tool_id(_TOOL, "frozen_guard")
        sys.monitoring.register_callback(_TOOL, sys.monitoring.events.PY_START, _on_start)
        sys.monitoring.set_events(_TOOL, sys.monitoring.events.PY_START)
        atexit.register(sys.monitoring.set_events, _TOOL, 0)  # Later, the callback's globals are gone.


def _on_start(code, offset):
    _, is_frozen, module = code.co_filename.partition("/compat/frozen/")
    # Inspecting a class imports its old members, so the bodies of modules and classes do not count.
    if not is_frozen or not code.co_flags & inspect.CO_OPTIMIZED or code.co_name.startswith("<"):
        return sys.monitoring.DISABLE
    with open(_log, "a") as log:
        print(f"{module}:{code.co_qualname}", file=log)


def _take_calls():
    log = Path(_log)
    calls = log.read_text().split()
    if calls:
        log.write_text("")
    return list(dict.fromkeys(calls))


def _frozen_imports(module):
    """Return what a test module has imported from frozen code. Dataclasses and exceptions run without a frozen call."""
    homes = {name: inspect.getmodule(one) for name, one in vars(module).items() if inspect.isclass(one)}
    return [name for name, home in homes.items() if home and ".compat.frozen." in home.__name__]


def pytest_configure(config):
    import pytest  # The ranks do without it.

    class Guard:
        @pytest.hookimpl(tryfirst=True)
        def pytest_runtest_setup(self):
            _take_calls()

        @pytest.hookimpl(wrapper=True)
        def pytest_runtest_call(self, item):
            yield
            if item.path.parent.name != "compat" and (reached := _take_calls() + _frozen_imports(item.module)):
                remedy = "Test today's code instead, or move the test into a folder named compat"
                pytest.fail(f"The test reaches compat/frozen: {', '.join(reached[:5])}. {remedy}.", pytrace=False)

    log = tempfile.NamedTemporaryFile(prefix="frozen-calls-")  # noqa: SIM115
    config.add_cleanup(log.close)
    os.environ[_LOG] = log.name
    watch()
    config.pluginmanager.register(Guard())
