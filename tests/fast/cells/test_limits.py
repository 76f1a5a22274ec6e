"""The learned limits one by one. `test_stalls.py` has them in whole runs."""

import math
import os
import signal
import subprocess
import sys
import threading
import time
from argparse import Namespace
from concurrent.futures import Future
from dataclasses import replace
from types import SimpleNamespace

import pytest
import ray
from cells_threads import Threads

from megatron_rollout.runtime.placement import start_ray
from megatron_rollout.runtime.process import CellProcess
from megatron_rollout.runtime.ray_utils import is_stopped, own_host, process_stat
from megatron_rollout.runtime.threads import wait_until
from trainer_hooks.cells.ranks.rank import CellRank
from trainer_hooks.cells.supervision import health, save_watch
from trainer_hooks.cells.supervision.calls import collect, failed_calls
from trainer_hooks.cells.supervision.cell import Cell, State
from trainer_hooks.cells.supervision.health import CellTimeouts, Phase, Pulse
from trainer_hooks.cells.supervision.limits import MEMORY, AdaptiveTimeout, Stopwatch
from trainer_hooks.cells.supervision.pace import HangTimeouts
from trainer_hooks.cells.supervision.stacks import stacks_of, summarize
from trainer_hooks.events.log import EventLog, read_events
from trainer_hooks.frameworks.driver.manager_watch import ManagerWatch

TIMES = CellTimeouts(heartbeat_s=1.0, progress_s=1200.0, progress_margin_s=120.0)


def test_a_limit_is_long_until_a_case_is_known_and_forgets_old_ones():
    limit = AdaptiveTimeout(margin_s=120.0, longest_s=1200.0)
    assert limit.seconds() == 1200
    limit.observe(30.0)
    limit.observe(10.0)
    assert [limit.seconds(timeouts=count) for count in (0, 1, 3, 5000)] == [210, 420, 1200, 1200]
    for _ in range(MEMORY):
        assert limit.seconds() == 210
        limit.age()
    assert limit.seconds() == 120


def test_a_stopwatch_leaves_out_the_pauses_of_its_own_process():
    watch = Stopwatch(poll_s=5.0)
    watch.restart(100.0)
    assert [watch.read(now) for now in (105.0, 112.0, 4000.0, 4005.0)] == [5, 12, 22, 27]


class Beats(Pulse):
    """A `Heartbeat` whose beats the test provides."""

    round_s = 0.0
    patience_s = math.inf
    responsive = True
    pulse = property(lambda self: self)


class Cells:
    """Cells that have trained one batch, in micro-batches of 30 s with samples of up to 1,000 tokens."""

    def __init__(self, count, timeouts=TIMES):
        self.live = [Cell(index, state=State.READY, heartbeat=Beats(timeouts)) for index in range(count)]
        self.pace = HangTimeouts(timeouts)
        self._counter = 0
        self.pace.begin_batch(1000)
        assert self.stall(range(count), 30) is None
        self.stall((), 1)
        self.pace.end_batch(self.live)

    def stall(self, stuck, seconds=1199, phase="train"):
        """Let the other cells wait, and return after how many seconds a cell is found to hang, and which ones are."""
        self._counter += 1
        for second in range(1, seconds + 1):
            hung = []
            for cell in self.live:
                beat = self._counter, "working" if cell.index in stuck else "waiting", phase
                if cell.heartbeat.judge(beat, 1.0, patience_s=cell.heartbeat.patience_s):
                    self.pace.note_alarm(cell)
                    hung.append(cell)
            self.live = [cell for cell in self.live if cell not in hung]
            self.pace.update(self.live)
            if hung:
                return second, *(cell.index for cell in hung)
        return None


def test_a_slowness_that_follows_the_samples_gets_more_time_in_each_cell_and_spares_the_last():
    cells = Cells(3)
    assert [cells.stall([index]) for index in range(3)] == [(211, 0), (421, 1), None]


def test_cells_that_hang_together_are_found_together_if_another_one_is_healthy():
    cells = Cells(3)
    assert cells.stall([0, 1]) == (211, 0, 1)
    assert Cells(2).stall([0, 1]) is None


def test_a_silent_cell_is_no_reason_to_kill_a_slow_one():
    cells = Cells(2)
    cells.live[1].heartbeat.responsive = False
    assert cells.stall([0]) is None


def test_a_longer_sample_gets_more_time():
    cells = Cells(2)
    cells.pace.begin_batch(2000)
    assert cells.stall([0]) == (3 * 30 * 4 + 121, 0)


def test_a_new_process_keeps_the_long_limit():
    cells = Cells(2)
    cells.live[0] = replace(cells.live[0], incarnation=2)
    assert cells.stall([0]) is None


def test_a_compiler_has_a_fixed_limit():
    cells = Cells(2)
    assert cells.stall([0], 10, "compile") is None and cells.stall([0], 2000, "compile") == (1201, 0)


def test_an_onload_within_a_save_must_make_progress():
    pulse = Pulse(TIMES)
    pulse.is_saving = True
    beat = health._of_cell([(1, "working", "save"), (1, "working", "offload")])
    verdicts = [pulse.judge(beat, 1.0, last=True) for _ in range(int(TIMES.progress_s) + 1)]
    assert not any(verdicts[:-1]) and "no progress in phase 'offload'" in str(verdicts[-1])


@pytest.mark.parametrize("last", [False, True])
def test_neither_silence_nor_a_standstill_counts_while_the_files_are_the_judge(last):
    pulse = Pulse(TIMES)
    pulse.is_saving = True
    beats = [(1, "working", "save")] * 2000 + [(2, "working", "offload")] + [None] * 2000
    assert not any(pulse.judge(beat, 1.0, last=last, patience_s=1.0) for beat in beats)
    pulse.is_saving = False
    assert pulse.judge(None, 1.0, last=last) is None and any(pulse.judge(None, 1.0, last=last) for _ in range(600))


@pytest.mark.parametrize("advances", [True, False])
def test_a_call_runs_into_its_deadline_only_if_no_cell_advances(advances):
    class Moving:
        moved_at = property(lambda _: time.monotonic() if advances else 0.0)

    waiting, working = (Cell(0, actors=[None], heartbeat=SimpleNamespace(moved_at=0.0)), Cell(1, actors=[None]))
    working.heartbeat = Moving()
    call = answered(0.3) if advances else Future()
    failed = []

    def abort(cell, cause):
        failed.append(cause)
        if not call.done():
            call.set_result(None)

    with Threads():
        calls = {waiting: call, working: Future()}
        call.add_done_callback(lambda _: calls[working].set_result(None))
        collect([waiting, working], lambda cell: {0: calls[cell]}, 0.05, failed=abort, died=print)
    assert failed[:1] == ([] if advances else ["it had not answered at the deadline"])


def test_an_update_is_interrupted_before_its_cell_is_killed_and_teaches_nothing():
    cells = Cells(2)
    assert cells.stall([0], phase="refit") is None, "this update cannot be repeated"
    cells = Cells(2)
    interrupted = []
    cells.pace.interrupt_update = lambda cell, why: interrupted.append(cell.heartbeat.still_s)
    assert cells.stall([0], 130, "refit") is None
    cells.pace.end_batch(cells.live)
    assert cells.stall([0], phase="refit") == (182, 0) and interrupted == [121, 121]


def test_a_rank_reports_a_compiler_on_any_of_its_threads():
    rank = CellRank()
    rank.join_cells("actor", 0, 0, TIMES, host="nowhere")
    began = threading.Event()
    done = threading.Event()
    code = compile("began.set(); done.wait(60)", "/site-packages/triton/compiler/compiler.py", "exec")
    backward = threading.Thread(target=lambda: exec(code, {"began": began, "done": done}))
    with rank.phase("train"):
        backward.start()
        began.wait(60)
        during = rank.beat()
        done.set()
        backward.join()
        assert (during, rank.beat()) == ((1, "working", Phase.COMPILE), (1, "working", "train"))


def answered(seconds=0.0):
    call = Future()
    threading.Timer(seconds, call.set_result, [None]).start()
    return call


def test_servers_that_are_all_slow_keep_the_long_limit_and_a_single_late_one_does_not():
    limit = AdaptiveTimeout(margin_s=0.05, longest_s=600.0)
    limit.observe(0.0)
    with Threads():
        assert [key for key, _ in failed_calls({0: answered(), 1: Future()}, limit)] == [1]
        assert [key for key, _ in failed_calls({0: Future()}, limit)] == [0]
        slow = answered(limit.seconds() + 0.2)
        also_slow = Future()
        slow.add_done_callback(lambda _: also_slow.set_result(None))
        assert list(failed_calls({0: slow, 1: also_slow}, limit)) == []


def test_the_driver_tells_whether_the_storage_takes_a_write_and_leaves_no_file(tmp_path):
    assert save_watch._storage_answers([str(tmp_path / "iter_0000001")]) and not list(tmp_path.iterdir())
    assert not save_watch._storage_answers([str(tmp_path / "unmounted" / "iter_0000001")])


def test_equal_stacks_are_listed_once_and_the_deepest_first():
    idle = 'Thread 0x01 (most recent call first):\n  File "a.py", line 1 in idle\n\n'
    busy = 'Current thread 0x02 (most recent call first):\n  File "b.py", line 2 in inner\n  File "b.py", line 9 in outer\n'
    lines = summarize({0: idle, 1: idle + busy}, "rank").splitlines()
    assert [line for line in lines if line.startswith("rank")] == [
        "rank 1 (most recent call first):",
        "rank 0, 1 (most recent call first):",
    ]
    assert "inner" in lines[1]


HANGS_WITH_THE_GIL = """
import ctypes
from megatron_rollout.runtime.process import CellProcess
CellProcess().begin_process()
def blocked_in_a_kernel():
    print(flush=True)
    while True:
        ctypes.PyDLL(None).sleep(600)
blocked_in_a_kernel()
"""


@pytest.mark.e2e
def test_the_stacks_of_a_rank_that_holds_the_gil_are_recorded_and_a_stopped_one_stays_stopped():
    commands = [[sys.executable, "-c", HANGS_WITH_THE_GIL]] * 2 + [["sh", "-c", "echo; exec sleep 600"]]
    processes = [subprocess.Popen(command, stdout=subprocess.PIPE) for command in commands]
    try:
        for process in processes:
            process.stdout.readline()
        _, stopped, foreign = processes
        stopped.send_signal(signal.SIGSTOP)
        assert wait_until(lambda: is_stopped(stopped.pid), 60, 0.01)
        stacks = stacks_of([(own_host(), process.pid) for process in processes])
        assert f"rank 1:\n  Process {stopped.pid} is stopped" in stacks
        assert "blocked_in_a_kernel" in stacks.partition("rank 0 (most recent call first)")[2]
        assert is_stopped(stopped.pid) and foreign.poll() is None
    finally:
        for process in processes:
            process.kill()
            process.communicate()


@pytest.mark.e2e
def test_a_silent_manager_is_reported_and_then_killed_with_its_stacks_in_the_log(tmp_path, caplog):
    class Manager:
        def pid(self):
            CellProcess().begin_process()
            return os.getpid()

        def generate(self, began):
            began.touch()
            threading.Event().wait()

    start_ray(num_cpus=1, object_store_memory=100 << 20)
    try:
        manager = ray.remote(Manager).remote()
        pid = ray.get(manager.pid.remote(), timeout=120)
        generating = manager.generate.remote(tmp_path / "began")
        assert wait_until((tmp_path / "began").exists, 120, 0.05)
        with EventLog(tmp_path / "log") as log, pytest.MonkeyPatch.context() as patches:
            patches.setattr("trainer_hooks.cells.supervision.stacks._NODES_S", 120.0)
            log.append("run_started", run="r", trainer_cells=2, rollout_cells=0)
            watch = ManagerWatch(Namespace(rollout_manager_timeout=0.2), manager, log)
            with watch.asking():
                watch.run(threading.Event())
        with pytest.raises(ray.exceptions.RayActorError):
            ray.get(generating, timeout=120)
        _, event = read_events(tmp_path / "log")
        assert event.kind == "manager_dead" and "in generate" in event["stacks"] and process_stat(pid) is None
        warning, _ = [message for message in caplog.messages if "rollout manager" in message]
        assert "will be killed after" in warning and "in generate" in warning
    finally:
        ray.shutdown()
