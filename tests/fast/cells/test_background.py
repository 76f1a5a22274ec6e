"""The launcher that lets a warm spare import at idle priority. The kernel's scheduler is real where this user may use it."""

import json
import os
import shlex
import subprocess
import sys

import pytest

from trainer_hooks.cells.supervision import idle_imports

#: Raising a priority needs a privilege. For a user without it, this keeps the policies in files instead.
SCHEDULER = """
import os, pathlib, threading
def _file(thread): return pathlib.Path(os.environ["POLICIES"], str(thread or threading.get_native_id()))
def _set(thread, policy, _):
    (new := _file(thread).with_suffix(".new")).write_text(str(policy))
    new.rename(_file(thread))
os.sched_setscheduler = _set
os.sched_getscheduler = lambda thread: int(_file(thread).read_text()) if _file(thread).exists() else os.SCHED_OTHER
"""
WORKER = """
import json, os, subprocess, sys, threading, time
from trainer_hooks.cells.supervision import idle_imports

def idle(ids): return [os.sched_getscheduler(one) == os.SCHED_IDLE for one in ids]
def sleeper(**options): return subprocess.Popen(["sleep", "60"], stdout=subprocess.DEVNULL, **options)

seen = {"argv": sys.argv, "path": sys.path[0], "name": __name__, "start": idle([0])}
if sys.argv[1] == "wait":
    deadline = time.monotonic() + 30
    while idle([0]) == [True] and time.monotonic() < deadline:
        time.sleep(0.01)
    seen["end"] = idle([0])
else:
    (thread := threading.Thread(target=time.sleep, args=(60,), daemon=True)).start()
    child = sleeper(start_new_session=True)
    orphan = int(subprocess.check_output("sleep 60 >/dev/null & echo $!", shell=True))
    ids = [os.getpid(), thread.native_id, child.pid, orphan, int(sys.argv[1])]
    for one in ids:
        os.sched_setscheduler(one, os.SCHED_IDLE, os.sched_param(0))
    idle_imports.leave(children=False)
    seen["alone"] = idle(ids)
    idle_imports.leave()
    seen["all"] = idle(ids)
    child.kill()
    os.kill(orphan, 9)
print(json.dumps(seen))
"""


def run_worker(directory, seconds, argument):
    (script := directory / "worker.py").write_text(WORKER)
    environment = os.environ | {"POLICIES": str(directory)}
    if idle_imports.launcher({}) is None:
        (directory / "sitecustomize.py").write_text(SCHEDULER)
        environment["PYTHONPATH"] = os.pathsep.join([str(directory), *filter(None, [os.environ.get("PYTHONPATH")])])
    command = [sys.executable, idle_imports.__file__, str(seconds), str(script), argument]
    return json.loads(subprocess.check_output(command, env=environment, start_new_session=True, timeout=100))


@pytest.fixture
def stranger():
    with subprocess.Popen(["sleep", "100"]) as process:
        yield process.pid
        process.kill()


def test_leaving_covers_threads_children_and_orphans_but_no_other_process(tmp_path, stranger):
    seen = run_worker(tmp_path, 600, str(stranger))
    assert seen["start"] == [True]
    assert seen["alone"] == [False, False, True, True, True]
    assert seen["all"] == [False, False, False, False, True]


def test_the_script_runs_as_usual_and_leaves_the_background_after_the_limit(tmp_path):
    seen = run_worker(tmp_path, 0.1, "wait")
    assert seen["argv"] == [str(tmp_path / "worker.py"), "wait"]
    assert (seen["path"], seen["name"], seen["end"]) == (str(tmp_path), "__main__", [False])


@pytest.mark.parametrize("refused", [None, os.SCHED_IDLE, os.SCHED_OTHER])
def test_there_is_a_launcher_only_if_the_priority_can_be_restored(monkeypatch, refused):
    def set_policy(thread, policy, _):
        if policy == refused:
            raise PermissionError

    monkeypatch.setattr(os, "sched_getscheduler", lambda thread: os.SCHED_OTHER)
    monkeypatch.setattr(os, "sched_setscheduler", set_policy)
    command = shlex.join([sys.executable, idle_imports.__file__]) if refused is None else None
    assert idle_imports.launcher({"env_vars": {"A": "1"}, "pip": None}) == command


@pytest.mark.parametrize("field", ["py_executable", "conda", "pip", "uv", "image_uri", "nsight"])
def test_a_runtime_environment_with_its_own_interpreter_or_wrapper_keeps_it(monkeypatch, field):
    monkeypatch.setattr(idle_imports, "_can_leave_idle_priority", lambda: True)
    assert idle_imports.launcher({field: "anything"}) is None
