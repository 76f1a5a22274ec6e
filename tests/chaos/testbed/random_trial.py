"""Run slime's `train.py` on several Ray nodes, and inflict the two faults of a seed on it from outside.

`chaos/random_trials.py` starts this program and checks the run's output. The run has the default timeouts, which are
shortened by one factor if a server breaks without dying.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import httpx
import psutil

from megatron_rollout.runtime.ray_utils import process_stat, send_signal
from tests.chaos.schedules import CELL_SIZE, CELLS, FAULTY_ROLLOUT, SETTLED_ROLLOUT, Mishap, Schedule, draw
from tests.chaos.testbed import server_faults
from tests.chaos.testbed.differences import TIME_FACTOR, TIME_VARIABLE
from tests.chaos.testbed.job import options
from tests.chaos.testbed.nodes import Nodes, local_nodes, session_commands
from tests.chaos.testbed.scenarios import GATED, GatedRun, ScenarioFailed, expect, is_healthy_server, port_of
from tests.chaos.testbed.train_host import live_options

#: Seconds for which the run may stay before or in one rollout.
_WAIT_S = 300.0
#: How long a process is paused or a node is away, in seconds. It exceeds the timeout of a request to the router.
_AWAY_S = 8.0
#: Seconds into a rollout at which its requests are in flight.
_GENERATING_S = 0.2
#: Seconds within which the supervisor notices that a new server is healthy.
_NOTICE_S = 2.0
_MAIN = threading.main_thread()


class Trial(GatedRun):
    """One random trial: the main thread steps the run through its rollouts while another thread injects the faults.

    There is one method for each kind of fault.
    """

    def __init__(self, schedule: Schedule, nodes: Nodes, command: list[str], output: Path) -> None:
        self._schedule = schedule
        self._workers = {number: nodes.add() for number in range(1, schedule.nodes)}
        self._threads = ThreadPoolExecutor()
        self._tasks: list[Future[None]] = []
        self._due: list[tuple[float, Callable[[], object]]] = []
        self._ranks: list[int] = []
        self._servers: list[psutil.Process] = []
        self._stopped: set[int] = set()
        #: The ranks that the faults end. A cell that still lists one has not been found dead yet.
        self._doomed: set[int] = set()
        #: The port of each server that was broken, and must end.
        self._broken: dict[psutil.Process, int] = {}
        self._has_ended = False
        self._killed_driver: subprocess.Popen[bytes] | None = None
        super().__init__(nodes, command, output)

    def run(self) -> None:
        """Run the trial. Raise ScenarioFailed unless the training run exits with status 0 and leaves no process behind."""
        try:
            while (rollout := self._arrive()) is not None:
                if rollout == FAULTY_ROLLOUT and not self._tasks:
                    self._begin_faults()
                    continue
                if rollout == SETTLED_ROLLOUT:
                    self._settle()
                self._gate.unlink()
            self._await_job_end()
        finally:
            self._has_ended = True
            self.driver.kill()
            self._threads.shutdown()

    def _arrive(self) -> int | None:
        """Wait until the run pauses before its next rollout, and return that rollout's ID, or None if the run has ended."""

        def has_arrived() -> bool:
            for task in self._tasks:
                if task.done():
                    task.result()
            return self._gate.exists() or self.driver.poll() is not None

        self._until(has_arrived, "the next rollout")
        if self.driver is self._killed_driver:
            self._await_job_end()
            self._gate.unlink(missing_ok=True)
            self._start_driver()
            return self._arrive()
        if self.driver.poll() is not None:
            expect("the driver's exit status", self.driver.returncode, 0)
            return None
        self._read_gate()
        return self.rollout

    def _begin_faults(self) -> None:
        self._ranks = self._rank_pids()
        self._servers = [server for server, _ in sorted(_servers().items(), key=lambda item: port_of(item[1]))]
        sizes = CELLS * CELL_SIZE, self._schedule.servers
        expect("ranks and servers before the faults", (len(self._ranks), len(self._servers)), sizes)
        for cell in self._schedule.dying_cells:
            self._doomed.update(self._cells()[cell]["pids"])
        if self._schedule.point != "generate":
            (self._output / f"stop-at-{self._schedule.held_rank}").write_text(self._schedule.point)
        self._gate.unlink()
        self._tasks.append(self._threads.submit(self._inflict))

    def _inflict(self) -> None:
        """Inject the trial's two faults.

        Unless they are due during generation, this first waits until a rank of cell 0 has stopped itself at the
        schedule's injection point, so that the first fault happens exactly there.
        """
        schedule = self._schedule
        held = self._ranks[schedule.held_rank]
        if schedule.point == "generate":
            time.sleep(_GENERATING_S)
        else:
            self._until(lambda: psutil.Process(held).status() == psutil.STATUS_STOPPED, f"the point {schedule.point}")
        first, second = schedule.faults
        self._cause(first)
        if not schedule.delay_s:
            self._cause(second)
        if held not in self._stopped:
            send_signal(held, signal.SIGCONT)
        if schedule.delay_s:
            time.sleep(schedule.delay_s)
            self._cause(second)

    def _cause(self, fault: Mishap) -> None:
        print(f"chaos: {fault}", flush=True)
        getattr(self, f"_{fault.kind.replace('-', '_')}")(fault.target)

    def _rank_killed(self, rank: int) -> None:
        send_signal(self._ranks[rank], signal.SIGKILL)

    def _rank_frozen(self, rank: int) -> None:
        self._stopped.add(self._ranks[rank])
        send_signal(self._ranks[rank], signal.SIGSTOP)

    def _rank_paused(self, rank: int) -> None:
        self._rank_frozen(rank)
        factor = TIME_FACTOR if self._schedule.breaks_a_server else 1
        self._later(lambda: send_signal(self._ranks[rank], signal.SIGCONT), _AWAY_S / factor)

    def _replacement_killed(self, _: int) -> None:
        """Kill the dying cell's replacement as soon as it has processes, which is while it starts or heals."""
        (cell,) = self._schedule.dying_cells

        def kill() -> None:
            self._until(lambda: set(self._cells()[cell]["pids"]) - set(self._ranks), "a replacement")
            rank = self._cells()[cell]["pids"][-1]
            self._doomed.add(rank)
            send_signal(rank, signal.SIGKILL)

        self._tasks.append(self._threads.submit(kill))

    def _node_lost(self, number: int) -> None:
        self._nodes.kill(self._workers.pop(number))
        self._later(self._nodes.add)

    def _server_killed(self, number: int) -> None:
        send_signal(self._servers[number].pid, signal.SIGKILL)

    def _server_hangs(self, number: int) -> None:
        self._break(number, "hangs")

    def _server_rank_hangs(self, number: int) -> None:
        self._break(number, "rank-hangs")

    def _server_stopped(self, number: int) -> None:
        self._break(number, "stopped")

    def _server_nan(self, number: int) -> None:
        self._break(number, "nan")

    def _break(self, number: int, fault: str) -> None:
        server = self._servers[number]
        with contextlib.suppress(psutil.NoSuchProcess, ValueError):  # It was lost with its node.
            self._broken[server] = port_of(server.cmdline())
            server_faults.inflict(server, fault)

    def _await_broken_servers(self) -> None:
        """Wait until each broken server has exited. Send it a request first, since the router may not have sent it any."""
        for server, port in self._broken.items():
            if process_stat(server.pid):
                with contextlib.suppress(httpx.HTTPError):
                    httpx.post(f"http://127.0.0.1:{port}/generate", json={"input_ids": [3]}, trust_env=False)
        self._until(lambda: not any(process_stat(server.pid) for server in self._broken), "the broken servers to end")

    def _all_servers_killed(self, _: int) -> None:
        for number in range(len(self._servers)):
            self._server_killed(number)

    def _router_killed(self, _: int) -> None:
        self._router().kill()

    def _router_paused(self, _: int) -> None:
        router = self._router()
        router.suspend()
        self._later(lambda: send_signal(router.pid, signal.SIGCONT))

    def _manager_killed(self, _: int) -> None:
        send_signal(self._manager, signal.SIGKILL)

    def _driver_killed(self, _: int) -> None:
        self._killed_driver = self.driver
        self.driver.kill()

    def _later(self, undo: Callable[[], object], delay_s: float = _AWAY_S) -> None:
        """Schedule `undo`, which reverts a fault, to run on the main thread after `delay_s` seconds.

        It must be the main thread, because a Ray node that `undo` starts exits with the thread that started it.
        """
        self._due.append((time.monotonic() + delay_s, undo))

    def _settle(self) -> None:
        """Wait until the faults are over, and until every replacement that can start between two rollouts has started."""
        self._until(lambda: all(task.done() for task in self._tasks) and not self._due, "the end of the faults")
        if self.driver is self._killed_driver or not process_stat(self._manager):
            return
        self._await_broken_servers()
        self._until(self._cells_are_back, "the trainer cells")
        self._until(lambda: sum(map(is_healthy_server, _servers())) == self._schedule.servers, "the servers")
        time.sleep(_NOTICE_S)

    def _cells_are_back(self) -> bool:
        # A colocated cell starts during the next training phase.
        started = {"ready", "empty", "starting"} if self._schedule.colocated else {"ready", "empty"}
        return all(cell["state"] in started and self._doomed.isdisjoint(cell["pids"]) for cell in self._cells())

    def _await_job_end(self) -> None:
        self._until(lambda: not _job_processes(), "the job's processes to exit")

    def _until(self, condition: Callable[[], object], what: str) -> None:
        deadline = time.monotonic() + _WAIT_S
        while not condition():
            if self._has_ended or time.monotonic() > deadline:
                raise ScenarioFailed(f"the trial timed out waiting for {what}")
            while self._due and self._due[0][0] < time.monotonic() and threading.current_thread() is _MAIN:
                self._due.pop(0)[1]()
            time.sleep(0.2)


def _servers() -> dict[psutil.Process, list[str]]:
    return {process: words for process, words in session_commands().items() if "megatron_rollout.serve" in words}


def _job_processes() -> list[str]:
    titles = [" ".join(words) for words in session_commands().values()]
    marks = ("ray::", "sglang::", "megatron_rollout.serve")
    return [
        title
        for title in titles
        if any(mark in title for mark in marks) and "IDLE" not in title and "Agent" not in title
    ]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("job", type=Path)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("--output-dir", type=Path, required=True)
    parser.add_argument("--schedule", type=int, required=True, metavar="SEED")
    args, more = parser.parse_known_args()
    schedule = draw(args.schedule)
    # The nodes share one address, so the framework must allocate ports as if they were one node.
    trial_options = [
        *GATED,
        "--num-gpus-per-node",
        str(schedule.nodes * CELL_SIZE),
        "--output-dir",
        str(args.output_dir),
    ]
    if schedule.point == "checkpoint":
        trial_options += ["--cell-save-timeout", "150"]
    run_options = [*live_options(args.job), *schedule.options, *trial_options, *more]
    command = [sys.executable, "-m", "trainer_hooks.slime", str(args.checkout / "train.py")]
    command += options(args.job, *run_options, gpus=CELLS * CELL_SIZE, generates=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if schedule.breaks_a_server:
        os.environ[TIME_VARIABLE] = str(TIME_FACTOR)
    with local_nodes(CELL_SIZE) as nodes:
        try:
            Trial(schedule, nodes, command, args.output_dir).run()
        except ScenarioFailed as failure:
            print(f"error: {failure}", flush=True)
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
