"""Run slime's or Miles' `train.py` on two Ray nodes and inflict cluster failures on it from outside.

Each node holds one trainer cell and one engine. The run uses the framework's router and the default timeouts, which are
shortened by one factor if something hangs. If one rank of a server hangs, there is one node, whose servers have two ranks.
`chaos/cluster.py` starts this program and reads its results from OUTPUT_DIR/scenarios.json.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import httpx
import psutil

from megatron_rollout.runtime.ray_utils import process_stat, send_signal
from megatron_rollout.runtime.threads import wait_until
from tests.chaos.proc_files import proc_file
from tests.chaos.testbed import gates, server_faults
from tests.chaos.testbed.differences import TIME_FACTOR, TIME_VARIABLE
from tests.chaos.testbed.job import ANSWERS, PROMPTS, options
from tests.chaos.testbed.no_gpu import FRAMEWORK
from tests.chaos.testbed.nodes import Nodes, listener, local_nodes
from tests.chaos.testbed.train_host import live_options
from trainer_hooks.events.log import Event, read_events

_WAIT_S = 600.0
#: Seconds for a job's processes to end, which includes noticing that one of them is stopped.
_GONE_S = 240.0
#: Seconds within which a framework notices that a new server is healthy.
_POLL_S = 5.0
#: Longer than a request to the router may take.
_ROUTER_PAUSE_S = 8.0
#: The scenarios in which the run waits for a timeout, or its clients use up their retries.
_HANGS = {"server-hangs", "server-rank-hangs", "server-stopped", "server-nan", "trainer-hangs", "manager-stopped"}
#: The options that let a `GatedRun` hold and inspect the run.
GATED = f"""--rollout-backend megatron --control-port 0
    --rollout-function-path {gates.__name__}.generate_rollout
    --custom-megatron-before-train-step-hook-path {gates.__name__}.before_step""".split()


class ScenarioFailed(RuntimeError):
    """The run did not behave as the scenario requires."""


def expect(what: str, found: Any, expected: Any) -> None:
    """Raise ScenarioFailed unless `found` equals `expected`."""
    if found != expected:
        raise ScenarioFailed(f"{what}: expected {expected}, found {found}")


def port_of(command: list[str]) -> int:
    return int(command[command.index("--port") + 1])


def is_healthy_server(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess, httpx.TransportError):
        if "megatron_rollout.serve" in (command := process.cmdline()):
            return httpx.get(f"http://127.0.0.1:{port_of(command)}/health", trust_env=False).is_success
    return False


class GatedRun:
    """A training run that `gates.py` pauses before each rollout. `rollout` is the ID at which it last paused."""

    def __init__(self, nodes: Nodes, command: list[str], output: Path) -> None:
        self._nodes, self._command, self._output = nodes, command, output
        self._gate = output / "gate"
        self.rollout = self._manager = 0
        self._start_driver()

    def _start_driver(self) -> None:
        self.driver = subprocess.Popen(self._command, env=self._nodes.environment)

    def _read_gate(self) -> None:
        self.rollout, self._manager, position = map(int, self._gate.read_text().split())
        expect(f"the samples drawn before rollout {self.rollout}", position, self.rollout * PROMPTS * ANSWERS)

    def _router(self) -> psutil.Process:
        return listener(httpx.URL((self._output / "router").read_text()).port)

    def _cells(self) -> Any:
        url = json.loads((self._output / "control.json").read_text())["url"]
        return httpx.get(f"{url}/status", timeout=30.0, trust_env=False).json()["trainer"]

    def _rank_pids(self) -> list[int]:
        return [pid for cell in self._cells() for pid in cell["pids"]]


class Scenarios(GatedRun):
    """The cluster failure scenarios, one method each. Each starts and ends with the run paused before a rollout."""

    def __init__(self, nodes: Nodes, command: list[str], output: Path, *, one_node: bool = False) -> None:
        self._worker = None if one_node else nodes.add()
        self._first_event = 0
        super().__init__(nodes, command, output)

    def run(self, name: str) -> None:
        self._arrive()
        self._first_event = len(read_events(self._output / "events.jsonl"))
        getattr(self, name.replace("-", "_"))()

    def finish(self) -> int:
        """Let the run go to its end, and return its exit status."""
        processes = self._nodes.job_processes()
        while self.driver.poll() is None:
            self._gate.unlink(missing_ok=True)
            time.sleep(0.2)
        self._expect_gone(processes)
        return self.driver.returncode

    def straggler(self) -> None:
        (self._output / "slow").touch()
        self._advance(3)
        (self._output / "slow").unlink()
        expect("stragglers", [event["cell"] for event in self._events("straggler")], [1])
        shard_sizes = {event["cell"]: len(event["samples"]) for event in self._events("trained")}
        expect(
            f"the cell with the smaller of the shards {shard_sizes}", min(shard_sizes, key=shard_sizes.__getitem__), 1
        )
        expect("deaths", self._deaths(), [])

    def pause(self) -> None:
        (pid,) = self._cells()[1]["pids"]
        (self._output / "pause").touch()
        self._gate.unlink()
        self._until(lambda: not (self._output / "pause").exists())
        time.sleep(30.0)
        send_signal(pid, signal.SIGCONT)
        self._arrive()
        expect("deaths", self._deaths(), [])
        expect("decisions", {event["decision"] for event in self._events("decision")}, {"commit"})

    def server_killed(self) -> None:
        self._servers()[0].kill()
        killed = time.time()
        self._advance()
        expect("deaths", self._deaths(), ["rollout"])
        expect("stalled for a minute", self._events("accepted")[0].time - killed >= 60, False)
        self._expect_engine_back()

    def server_hangs(self) -> None:
        self._break_a_server("hangs")

    def server_rank_hangs(self) -> None:
        self._break_a_server("rank-hangs")

    def server_stopped(self) -> None:
        self._break_a_server("stopped")

    def server_nan(self) -> None:
        self._break_a_server("nan")

    def _break_a_server(self, fault: str) -> None:
        """Inject `fault` into the oldest server, which the router prefers.

        Expect the rollout to finish without that server, and the server to be replaced.
        """
        victim = min(self._servers(), key=psutil.Process.create_time)
        processes = [victim, *victim.children()]
        server_faults.inflict(victim, fault)
        self._advance()
        expect("deaths", self._deaths(), ["rollout"])
        self._expect_gone(processes)
        self._expect_engine_back()
        self._expect_no_harm()

    def trainer_hangs(self) -> None:
        """Hang a trainer cell, and expect a replacement. One rollout runs first, to shorten the adaptive timeout."""
        self._advance()
        (self._output / "hang").touch()
        self._advance()
        expect(
            "deaths", [(death["side"], death["cause"]) for death in self._events("cell_dead")], [("trainer", "hang")]
        )
        self._until(lambda: {cell["state"] for cell in self._cells()} <= {"ready", "empty"})
        self._advance(2)
        expect("cells and engines", self._in_service(), (2, 2))

    def manager_stopped(self) -> None:
        self._lose_manager(signal.SIGSTOP)

    def node_lost(self) -> None:
        self._nodes.kill(self._worker)
        for _ in range(2):
            self._advance()
            expect("cells and engines", self._in_service(), (1, 1))

    def node_joins(self) -> None:
        self._worker = self._nodes.add()
        # A colocated cell starts during the next training phase, and heals at its end.
        state = "starting" if "--colocate" in self._command else "empty"
        self._until(lambda: any(cell["state"] == state for cell in self._cells()))
        self._advance()
        expect("heals", len(self._events("heal")), 1)
        if state == "empty":
            expect("cells", self._in_service()[0], 2)
        self._expect_engine_back()

    def _servers(self) -> list[psutil.Process]:
        processes = self._nodes.job_processes()
        return [
            process
            for process in processes
            if "megatron_rollout.serve" in proc_file(process.pid, "cmdline").split("\0")
        ]

    def _expect_engine_back(self) -> None:
        """Wait for a replacement server that starts in the background, and expect it to receive the next weights."""
        self._until(lambda: sum(map(is_healthy_server, self._servers())) == 2)
        time.sleep(_POLL_S)
        self._advance()
        expect("cells and engines", self._in_service(), (2, 2))

    def all_cells_lost(self) -> None:
        self._lose_everything(self._rank_pids)

    def all_servers_lost(self) -> None:
        """Kill all servers while the router is paused, so that it misses their removal. Expect no restore."""
        router = self._router()
        router.suspend()
        for process in self._servers():
            send_signal(process.pid, signal.SIGKILL)
        time.sleep(_ROUTER_PAUSE_S)
        router.resume()
        self._advance()
        expect("deaths", self._deaths(), ["rollout", "rollout"])
        self._expect_engine_back()
        self._expect_no_harm()

    def router_killed(self) -> None:
        self._router().kill()
        self._advance()
        expect("deaths", self._deaths(), [])
        self._expect_no_harm()

    def _expect_no_harm(self) -> None:
        expect("restarts from a checkpoint", self._events("restored"), [])
        expect("stale samples", [event["masked"] for event in self._events("weight_versions") if event["masked"]], [])
        listing = httpx.get(f"{(self._output / 'router').read_text()}/workers", trust_env=False).json()
        answers = [httpx.get(f"{worker['url']}/health", trust_env=False).status_code for worker in listing["workers"]]
        expect("the health of the router's workers", answers, [httpx.codes.OK] * 2)

    def manager_killed(self) -> None:
        self._lose_manager(signal.SIGKILL)

    def driver_killed(self) -> None:
        self._lose_everything(lambda: [self.driver.pid])

    def restart_shrinks(self) -> None:
        def lose_node() -> list[int]:
            pids = self._rank_pids()
            self._nodes.kill(self._worker)
            return pids

        self._lose_everything(lose_node)
        expect("cells", len(self._cells()), 1)

    def restart_grows(self) -> None:
        self._worker = self._nodes.add()
        self._advance()
        expect("cells and engines before the checkpoint", self._in_service(), (1, 1))
        self._advance(2)
        expect("cells and engines", self._in_service(), (2, 2))
        expect("rolled back", [event["lost_rollouts"] for event in self._events("restored")], [[]])

    def _lose_manager(self, how: signal.Signals) -> None:
        """Kill or stop the rollout manager after a rollout that has no checkpoint.

        The cells must save their state before the restart, so that no rollout is lost.
        """
        self._advance()
        due, processes = self.rollout, self._nodes.job_processes()
        send_signal(self._manager, how)
        self._gate.unlink()
        self._expect_gone(processes)
        self._arrive()
        expect("the first rollout after the restart", self.rollout, due)
        expect("rolled back", [event["lost_rollouts"] for event in self._events("restored")], [[]])
        self._advance()

    def _lose_everything(self, victims: Callable[[], list[int]], how: signal.Signals = signal.SIGKILL) -> None:
        """Kill processes one rollout after a checkpoint, so that this rollout has to be trained again."""
        self._advance(3)
        lost, processes, pids = self.rollout - 1, self._nodes.job_processes(), victims()
        for pid in pids:
            send_signal(pid, how)
        self._gate.unlink()
        self._expect_gone(processes)
        if self.driver.pid in pids:
            self.driver.wait()
            self._start_driver()
        self._arrive()
        expect("the first rollout after the restart", self.rollout, lost)
        expect("rolled back", [event["lost_rollouts"][0] for event in self._events("restored")], [lost])

    def _expect_gone(self, processes: list[Any]) -> None:
        wait_until(lambda: not any(process_stat(process.pid) for process in processes), _GONE_S, 0.5)
        expect("leftover processes", [process for process in processes if process_stat(process.pid)], [])

    def _advance(self, rollouts: int = 1) -> None:
        for _ in range(rollouts):
            self._gate.unlink()
            self._arrive()

    def _arrive(self) -> None:
        self._until(self._gate.exists)
        self._read_gate()

    def _until(self, condition: Callable[[], bool]) -> None:
        if not wait_until(lambda: condition() or self.driver.poll() is not None, _WAIT_S, 0.3):
            raise ScenarioFailed(f"the run hung for {_WAIT_S:g} s in rollout {self.rollout}")
        expect("the driver's exit status", self.driver.poll(), None)

    def _events(self, kind: str) -> list[Event]:
        return [
            event for event in read_events(self._output / "events.jsonl")[self._first_event :] if event.kind == kind
        ]

    def _deaths(self) -> list[str]:
        return [event["side"] for event in self._events("cell_dead")]

    def _in_service(self) -> tuple[int, int]:
        """Return how many cells took the last step, and how many engines received the last weights."""
        refits = self._events("refit")
        engines = {
            refit["rollout_cell"] for refit in refits if refit["ok"] and refit["version"] == refits[-1]["version"]
        }
        return len(self._events("attempt")[-1]["cells"]), len(engines)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("job", type=Path)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("--output-dir", type=Path, required=True)
    parser.add_argument("--scenarios", nargs="+", required=True)
    parser.add_argument("--script", default="train.py")
    args, more = parser.parse_known_args()
    one_node = "server-rank-hangs" in args.scenarios
    server_gpus = 4 if one_node else 2
    gpus = server_gpus if "--colocate" in more else 2 + server_gpus
    trainer_gpus = gpus if "--colocate" in more else 2
    more += ["--rollout-num-gpus-per-engine", str(server_gpus // 2)]
    # The nodes share one address, so the framework must allocate ports as if they were one node.
    more += [*GATED, "--num-trainer-cells", "2", "--num-gpus-per-node", str(gpus)]
    more += ["--restart-gpu-wait", "10"] if "restart-shrinks" in args.scenarios else []
    command = [sys.executable, "-m", f"trainer_hooks.{FRAMEWORK}", str(args.checkout / args.script)]
    command += options(args.job, *live_options(args.job, server_gpus), *more, gpus=trainer_gpus, generates=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    passed: dict[str, float] = {}
    if _HANGS.intersection(args.scenarios):
        os.environ[TIME_VARIABLE] = str(TIME_FACTOR)
    with local_nodes(gpus if one_node else gpus // 2) as nodes:
        run = Scenarios(nodes, [*command, "--output-dir", str(args.output_dir)], args.output_dir, one_node=one_node)
        try:
            for name in args.scenarios:
                began = time.monotonic()
                run.run(name)
                passed[name] = time.monotonic() - began
                (args.output_dir / "scenarios.json").write_text(json.dumps(passed))
            return run.finish()
        except ScenarioFailed as failure:
            print(f"error: {failure}", flush=True)
            return 1
        finally:
            run.driver.kill()


if __name__ == "__main__":
    sys.exit(main())
