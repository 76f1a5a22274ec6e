"""With the README's command, the framework's own router and all times shortened alike, no hang stalls a run."""

import os
import time
from pathlib import Path

import httpx
import psutil
import pytest
from framework_modules import framework_module
from framework_runs import LIMIT_S, PYTHON, running, wait_until
from test_rollouts import servers

from tests.chaos.testbed import server_faults
from tests.chaos.testbed.differences import TIME_FACTOR, TIME_VARIABLE
from tests.chaos.testbed.job import make_job
from trainer_hooks.audit import audit
from trainer_hooks.events.log import read_events

pytestmark = [pytest.mark.only("slime"), pytest.mark.timeout(LIMIT_S + 60)]


def survive(directory, scenarios, rollouts, options=""):
    """Run the scenarios, check the audit, and return the events."""
    output, log = directory / "run", directory / "log"
    options += f""" --scenarios {scenarios} --num-rollout {rollouts} --rollout-python {PYTHON}
        --output-dir {output}"""
    with running(make_job(directory / "job", rollouts=rollouts), log, *options.split(), program="scenarios") as run:
        assert run.wait(LIMIT_S) == 0, log.read_text()[-4000:]
    events = read_events(output / "events.jsonl")
    assert audit(events).problems == []
    assert {event["rollout_id"] for event in events if event.kind == "committed"} == set(range(rollouts))
    return events


def server_deaths(events):
    return [event for event in events if event.kind == "cell_dead" and event["side"] == "rollout"]


def test_servers_of_two_ranks_compute_nan_stop_and_hang(tmp_path):
    events = survive(tmp_path, "server-nan server-stopped server-hangs server-rank-hangs", 9)
    nan, stopped, hung, one_hung = server_deaths(events)
    assert "finite" in nan["cause"] and "--rollout-silence-timeout" in stopped["cause"]
    assert "--watchdog-timeout" in hung["cause"] and "broken_step" in hung["stacks"]
    assert "--watchdog-timeout" in one_hung["cause"] and "_keep_the_gil" in one_hung["stacks"]


def test_a_trainer_rank_hangs_and_the_rollout_manager_stops(tmp_path):
    events = survive(tmp_path, "trainer-hangs manager-stopped", 8, f"--save {tmp_path}/saved --save-interval 2")
    (hung,) = [event for event in events if event.kind == "cell_dead" and event["cause"] == "hang"]
    assert "before_step" in hung["stacks"]
    assert sum(event.kind == "manager_dead" for event in events) == 1


def test_the_frameworks_own_health_check_does_no_harm(tmp_path):
    events = survive(tmp_path, "server-nan server-hangs", 5, "--use-fault-tolerance")
    one, other = [event for event in events if event.kind == "refit" and event["ok"]][-2:]
    assert one["version"] == other["version"] and {one["rollout_cell"], other["rollout_cell"]} == {0, 1}


def generate_rollout(args, rollout_id, data_source, evaluation=False):
    """Before each rollout but the first, wait until the test has injected its fault.

    After the rollout, count the router's servers. The supervisor removes a server from the router about a second after its
    death, and so small a rollout can end sooner.
    """
    marks = Path(os.environ["MARKS"])
    if rollout_id:
        (marks / f"waits-{rollout_id}").touch()
        while (marks / f"waits-{rollout_id}").exists():
            time.sleep(0.1)
    output = framework_module("rollout.sglang_rollout").generate_rollout(args, rollout_id, data_source, evaluation)
    deadline = time.monotonic() + 30
    while (listed := listed_servers(args)) > 1 and rollout_id and time.monotonic() < deadline:
        time.sleep(0.1)
    (marks / f"listed-{rollout_id}").write_text(str(listed))
    return output


def listed_servers(args):
    workers = httpx.get(f"http://{args.sglang_router_ip}:{args.sglang_router_port}/workers", trust_env=False)
    return len(workers.json()["workers"])


def run_without_cells(directory, monkeypatch, faults, options=""):
    """Do one harm to the oldest server before each rollout but the first. Return the exit status and the router's sizes."""
    monkeypatch.setenv(TIME_VARIABLE, str(TIME_FACTOR))
    monkeypatch.setenv("MARKS", str(directory))
    log, deadline = directory / "log", time.monotonic() + LIMIT_S
    options += f""" --num-rollout {len(faults) + 1} --rollout-python {PYTHON}
        --rollout-function-path {__name__}.generate_rollout"""
    with running(directory / "job", log, *options.split()) as run:
        for rollout, fault in enumerate(faults, 1):
            wait_until((directory / f"waits-{rollout}").exists, run, log, deadline)
            fault(servers()[0])
            (directory / f"waits-{rollout}").unlink()
        status = run.wait(deadline - time.monotonic())
    return status, [int(path.read_text()) for path in sorted(directory.glob("listed-*"))]


def test_without_cells_slime_replaces_a_killed_and_a_stopped_server(tmp_path, monkeypatch):
    faults = [psutil.Process.kill, lambda server: server_faults.inflict(server, "stopped")]
    found = run_without_cells(tmp_path, monkeypatch, faults, "--use-fault-tolerance")
    assert found == (0, [2, 1, 1]), (tmp_path / "log").read_text()[-4000:]
