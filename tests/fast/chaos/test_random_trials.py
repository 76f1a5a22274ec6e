"""Random trials: what seeds draw, how a log is judged, how a campaign resumes, and the processes that are forked."""

import json
import os
import signal
import subprocess
import sys
from argparse import Namespace
from itertools import product
from pathlib import Path
from types import SimpleNamespace

import pytest
from dist_utils import wait_for

from megatron_rollout.runtime.ray_utils import process_stat
from tests.chaos import random_trials
from tests.chaos import schedules as trial_schedules
from tests.chaos.cli import chosen
from tests.chaos.schedules import Mishap, Schedule, draw
from tests.chaos.slime import Slime
from tests.chaos.testbed import forks
from tests.chaos.testbed.fork_servers import fork_servers
from trainer_hooks.events.log import Event


def test_seeds_cover_every_layout_point_and_fault():
    schedules = [draw(seed) for seed in range(300)]
    assert schedules == [draw(seed) for seed in range(300)]
    assert len({(one.parallelism, one.server_tp, one.dynamic_batches, one.colocated) for one in schedules}) == 24
    assert {one.point for one in schedules} == set(trial_schedules._PHASES)
    assert {one.faults[1].kind for one in schedules} == set(trial_schedules._SECOND)
    assert all(one.faults[0] != one.faults[1] for one in schedules)


def test_a_campaign_gives_a_failed_seed_no_second_attempt(tmp_path):
    options = Namespace(host="slime", random=3, seed=5, resume=tmp_path / "trials.jsonl")
    first, second, third = chosen(options)
    rows = [{"trial": first.name, "held": True}, {"trial": second.name, "held": False}]
    options.resume.write_text("".join(json.dumps(row) + "\n" for row in rows))
    assert chosen(options) == [third] and third.seed == 7


SCHEDULE = Schedule("dp", 1, False, False, "forward", (Mishap("rank-killed", 3), Mishap("server-killed", 0)), 0.0)
SOUND = [
    ("run_started", {}),
    ("cell_dead", {"side": "trainer", "cell": 1}),
    ("cell_dead", {"side": "rollout", "cell": 0}),
    *(("weight_versions", {"rollout_id": rollout, "trained": {"1": 16}}) for rollout in range(4)),
    ("attempt", {"cells": [0, 1]}),
    *(("refit", {"ok": True, "version": 5, "rollout_cell": server}) for server in range(2)),
]


@pytest.mark.parametrize(
    ("entries", "problem"),
    [
        (SOUND, ""),
        ([*SOUND, ("run_started", {})], "restarted from a checkpoint"),
        ([*SOUND, ("cell_dead", {"side": "trainer", "cell": 0})], "[0, 1] died instead of [1]"),
        ([*SOUND, ("gpus_excluded", {})], "healthy GPUs"),
        ([*SOUND, ("attempt", {"cells": [0]})], "1 trainer cells"),
        (SOUND[:-1], "1 servers"),
        (SOUND[:2] + SOUND[3:], "no server's death"),
        (SOUND[:3] + SOUND[4:], "were not checked"),
    ],
)
def test_a_trial_fails_on_any_harm_beyond_its_faults(entries, problem, monkeypatch):
    monkeypatch.setattr(random_trials, "audit", lambda events: SimpleNamespace(problems=[]))
    found = random_trials.problem_of(SCHEDULE, [Event(0, 0.0, kind, fields) for kind, fields in entries])
    assert problem in found and bool(found) == bool(problem)


def test_a_forked_process_has_its_proxys_input_status_and_lifetime(tmp_path_factory):
    directory = tmp_path_factory.mktemp("f")
    variables = os.environ | Slime(Path(), sys.executable)._variables() | {forks.VARIABLE: str(directory)}

    def start(*words):
        return subprocess.Popen([sys.executable, *words], env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    with start("-m", forks.__name__, "decimal") as server:
        try:
            assert server.stdout.readline() == b"ready\n"
            with start(
                "-c", "import sys; print('decimal' in sys.modules, input(), sys.argv[1]); sys.exit(3)", "b"
            ) as one:
                assert one.communicate(b"a\n", 60)[0] == b"True a b\n" and one.returncode == 3
            for kills_the_fork, number in product((True, False), (signal.SIGKILL, signal.SIGTERM)):
                with start("-c", "import os, time; print(os.getpid()); time.sleep(600)") as proxy:
                    fork = int(proxy.stdout.readline())
                    os.kill(fork if kills_the_fork else proxy.pid, number)
                    assert proxy.wait(60) == -number
                wait_for(lambda pid=fork: process_stat(pid) is None)
        finally:
            server.kill()


@pytest.mark.parametrize(
    ("code", "start_s", "said"),
    [("import time; time.sleep(600)", 0.5, "not ready within 0.5 s"), ("1 / 0", 600, "ZeroDivisionError")],
)
def test_a_fork_server_that_hangs_or_fails_at_its_start_is_reported(code, start_s, said, tmp_path):
    (tmp_path / "preloaded.py").write_text(code)
    starting = fork_servers({sys.executable: ["preloaded"]}, {"PYTHONPATH": str(tmp_path)}, start_s)
    with pytest.raises(RuntimeError, match=said), starting:
        pass
