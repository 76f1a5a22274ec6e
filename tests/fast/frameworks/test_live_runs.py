"""Which live runs have a process on this node."""

import pytest
from own_runs import see_only_runs_in, sleeper

from trainer_hooks.events import heartbeat
from trainer_hooks.runs.live_runs import live_runs, worker_variables


@pytest.fixture(autouse=True)
def overlook_other_tests(tmp_path, monkeypatch):
    see_only_runs_in(tmp_path, monkeypatch)


def test_a_run_counts_only_with_a_process_here_and_a_driver_anywhere(tmp_path, monkeypatch, request):
    beat = heartbeat.Heartbeat(tmp_path)  # This process does not count, so it stands for a driver on another node.
    request.addfinalizer(beat.stop)
    monkeypatch.setattr(heartbeat, "_is_renewed", lambda directory, last: bool(last[1]))
    log = str(tmp_path / "events.jsonl")
    assert live_runs() == {}
    with (
        sleeper(tmp_path, variables=worker_variables(str(tmp_path))) as worker,
        sleeper(tmp_path, f"log = open({log!r}, 'a')") as writer,
        sleeper(tmp_path, f"log = open({log!r})"),  # A dashboard.
    ):
        assert live_runs() == {str(tmp_path): sorted([worker.pid, writer.pid])}
        beat.stop()
        assert live_runs() == {}, "a launch script is there to remove what a dead run has left"


def test_a_driver_counts_in_the_pause_before_its_restart_but_its_fork_does_not(tmp_path):
    code = """
import os
from trainer_hooks.frameworks.restart.relaunch import _replace_process
if not os.fork():
    sys.stdin.read(); os._exit(0)
_replace_process(["/bin/sh", "-c", "echo; read _"], {})
"""
    with sleeper(tmp_path, code, is_driver=True) as driver:
        assert live_runs() == {str(tmp_path): [driver.pid]}
        driver.kill()
        driver.wait()
        assert live_runs() == {}


@pytest.mark.e2e
def test_rays_workers_carry_the_mark_beside_their_own_variables(tmp_path, monkeypatch):
    """Ray gives a worker a title, which could overwrite its environment in /proc."""
    code = f"""
import os, ray
from megatron_rollout.runtime.placement import start_ray
from trainer_hooks.frameworks.seam.init_hooks import add_worker_variables
add_worker_variables({worker_variables(str(tmp_path))})
start_ray(num_cpus=1, num_gpus=0, object_store_memory=100 << 20)
actor = ray.remote(runtime_env=dict(env_vars=dict(OWN="1")))(type("Rank", (), dict(pid=lambda self: os.getpid()))).remote()
with open({str(tmp_path / "pid")!r}, "w") as file:
    file.write(str(ray.get(actor.pid.remote())))
"""
    monkeypatch.setattr("trainer_hooks.runs.live_runs.keeps_beating", bool)
    with sleeper(tmp_path, code):
        assert int((tmp_path / "pid").read_text()) in live_runs()[str(tmp_path)]
