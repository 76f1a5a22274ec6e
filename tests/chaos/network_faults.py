"""Inject network faults into a run on the hosts of `testbed/hosts.py`, and time its recovery with the default timeouts."""

from __future__ import annotations

import contextlib
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from types import MappingProxyType

from megatron_rollout.runtime.threads import wait_until
from tests.chaos.testbed import forks, holds
from tests.chaos.testbed.fork_servers import fork_servers
from tests.chaos.testbed.hosts import ADDRESS_VARIABLE, Host, Network, network_of
from tests.chaos.trials import SessionFailed
from trainer_hooks.events.log import Event, read_events

ON_HOST = "tests.chaos.testbed.on_host"
#: The pauses in seconds before each of the rollouts within which a run must have all its cells and servers back.
_RETURN_S = (20.0, 20.0, 40.0, 80.0)
_SHORT_CUT_S = 20.0
_WAIT_S = 660.0
_GONE_S = 60.0
_RAY_ATTEMPTS = 3
_VARIABLES = {
    "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
    "PYTHONUNBUFFERED": "1",
    "TESTBED_GC_THRESHOLD": "100000",
    "RAY_ENABLE_AUTO_CONNECT": "0",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "0",
    "RAY_worker_niceness": "0",
    "RAY_enable_worker_prestart": "0",  # A driver would wait forever for a prestarted worker that dies.
    "RAY_prestart_worker_first_driver": "0",
}


@dataclass(frozen=True)
class Stack:
    """The software environment in which a trainer and its servers run on the simulated hosts.

    Attributes:
        python: The interpreter of the trainer and of Ray.
        variables: The environment variables of all processes.
        paths: The directories that the hosts must see, besides the parent of the run's output directory.
        has_gpus: Whether Ray places the ranks by simulated GPUs. Otherwise each needs one CPU.
    """

    python: str
    variables: Mapping[str, str]
    paths: Sequence[Path] = ()
    has_gpus: bool = True


@dataclass(frozen=True)
class Layout:
    """The size of a test cluster and of its run.

    `ranks` has the number of ranks that fit on each host. Each trainer cell and server has one rank, and the driver
    runs on the first host.
    """

    ranks: Sequence[int]
    cells: int = 2
    servers: int = 2
    colocated: bool = False
    options: Sequence[str] = ()


def rollouts_of(scenarios: int) -> int:
    """Return how many rollouts a run needs for this many scenarios, including those in which it recovers between two."""
    return 2 + scenarios + len(_RETURN_S) * (scenarios - 1)


@contextlib.contextmanager
def with_forks(
    stack: Stack,
    imports: Mapping[str, Sequence[str]],
    variables: Mapping[str, str] = MappingProxyType({}),
    name: str = forks.VARIABLE,
) -> Iterator[Stack]:
    """Start fork servers, and yield a copy of `stack` whose processes use them.

    `name` is the environment variable that points to the fork servers. See `fork_servers` for the other arguments.
    """
    # The forks run on the hosts, where process 1 takes the role of their raylet.
    overrides = {
        holds.VARIABLE: "",
        ADDRESS_VARIABLE: "127.0.0.1",
        "SGLANG_HOST_IP": "127.0.0.1",
        "RAY_RAYLET_PID": "1",
    }
    with fork_servers(imports, {**_VARIABLES, **stack.variables, **overrides, **variables}) as servers:
        interpreters = [path.parents[1] for python in map(Path, imports) for path in (python, python.resolve())]
        paths = [*stack.paths, *interpreters, servers.directory]
        yield replace(stack, variables={**stack.variables, name: str(servers.directory)}, paths=paths)


@contextlib.contextmanager
def network_run(stack: Stack, layout: Layout, program: Sequence[str], output: Path) -> Iterator[NetworkRun]:
    """Start `program` of `testbed/on_host.py`, and yield the run once it has trained a rollout.

    Raises:
        NoTestNetwork: This machine cannot make the hosts.
        SessionFailed: The run did not finish its first rollout.
    """
    output.mkdir(parents=True, exist_ok=True)
    with network_of(len(layout.ranks), output / "hosts", [output.parent, *stack.paths]) as network:
        yield NetworkRun(network, stack, layout, program, output)


class NetworkRun:
    """A training run on simulated hosts that pauses before each rollout, so that a scenario can break the network.

    Each scenario is a method, which returns the seconds from its fault until the next rollout begins.
    """

    def __init__(self, network: Network, stack: Stack, layout: Layout, program: Sequence[str], output: Path) -> None:
        self._network = network
        self._hosts = network.hosts
        self._stack = stack
        self._layout = layout
        self._variables = {**_VARIABLES, **stack.variables, holds.VARIABLE: str(output / "holds")}
        self._variables["RAY_ADDRESS"] = f"{self._hosts[0].address}:6379"
        self._output = output
        self._holds = holds.Holds(output / "holds")
        self._gate = output / "gate"
        self._first_event = 0
        self._driver: subprocess.Popen[bytes] | None = None
        self._start_ray(self._hosts[:1])
        self._start_ray(self._hosts[1:])
        command = [stack.python, "-m", ON_HOST, *program, "--output-dir", str(output)]
        self._driver = self._hosts[0].start(command, self._variables, output / "output.txt")
        self._until(self._gate.exists, "the first rollout")
        self._advance()

    def run(self, scenario: str) -> float:
        """Run the named scenario, and return the run's recovery time in seconds. Raises SessionFailed."""
        seconds: float = getattr(self, scenario.replace("-", "_"))()
        return seconds

    def finish(self) -> None:
        """Let the run finish without further pauses. Raises SessionFailed if it fails, hangs or leaves processes behind."""
        assert (driver := self._driver) is not None

        def has_ended() -> bool:
            self._gate.unlink(missing_ok=True)
            return driver.poll() is not None

        if not wait_until(has_ended, _WAIT_S, 0.1):
            raise SessionFailed(f"training did not finish within {_WAIT_S:g} s")
        self._expect("the driver's exit status", driver.returncode, 0)
        wait_until(lambda: not self._job_processes(), _GONE_S, 0.5)
        self._expect("leftover processes", self._job_processes(), [])

    # The scenarios

    def silent_in_generation(self) -> float:
        return self._silent_at("generate", self._hosts)

    def silent_in_reduce(self) -> float:
        return self._silent_at("in_reduce", self._cell_hosts()[-1:])

    def silent_in_save(self) -> float:
        return self._silent_at("checkpoint", self._hosts)

    def silent_in_update(self) -> float:
        """Make a server's host unreachable during a weight update, if possible a host that also has a trainer cell.

        The surviving cell and server then wait for the lost ones.
        """
        hosts = [host for host in self._hosts if self._holds.has_reached(host.name, "generate")]
        with_a_cell = self._cell_hosts()[-1:] if self._layout.colocated or max(self._layout.ranks) > 1 else []
        return self._silent_at("refit", with_a_cell or hosts)

    def silent_sender(self) -> float:
        return self._silent_at("refit", self._cell_hosts()[-1:])

    def silent_in_heal(self) -> float:
        """Make a trainer cell's host unreachable for a second time, while the cell's replacement is being healed."""
        host = self._cell_hosts()[-1]
        if host.is_on:
            self.silent_in_reduce()
        self._holds.request("heal_destination", [host.name])
        self._reboot([host])
        for pause_s in _RETURN_S:
            time.sleep(pause_s)
            self._gate.unlink()
            self._until(lambda: self._gate.exists() or self._holds.holder(), "the next rollout")
            if self._holds.holder():
                break
        self._expect("the host that is healing", self._holds.holder(), host.name)
        self._first_event = len(self._events())
        began = self._lose(host)
        self._holds.release()
        self._until(self._gate.exists, "the next rollout")
        seconds = self._survived(began)
        self._expect("the cells that have died", [death["cell"] for death in self._deaths("trainer")], [1])
        return seconds

    def short_cut(self) -> float:
        self._begin()
        host = self._hold("in_reduce", self._cell_hosts()[-1:])
        began = time.monotonic()
        self._network.cut(host)
        self._holds.release()
        time.sleep(_SHORT_CUT_S)
        self._network.mend(host)
        self._until(self._gate.exists, "the next rollout")
        return self._survived(began, deaths=0)

    def cell_cut_from_server(self) -> float:
        return self._cut_pair(self._cell_hosts()[-1], self._hosts[-1], "rollout")

    def cells_cut(self) -> float:
        first, second = self._cell_hosts()
        return self._cut_pair(first, second, "trainer")

    def restart_shrinks(self) -> float:
        """Power off the hosts of all trainer cells, reboot all but one, and expect a restart with fewer cells or servers."""
        began = self._begin()
        hosts = self._cell_hosts()
        for host in hosts:
            self._lose(host)
        self._gate.unlink()
        self._until(lambda: len(self._deaths("trainer")) == self._layout.cells, "the death of all cells")
        self._reboot(hosts[1:])
        self._until(lambda: self._new("restored") and self._gate.exists(), "the restart")
        seconds = time.monotonic() - began
        self._advance()
        self._expect("the restarts", len(self._new("restored")), 1)
        cells, servers = self._in_service()
        if not 0 < cells + servers < self._layout.cells + self._layout.servers:
            raise SessionFailed(
                f"the run restarted with {cells} of {self._layout.cells} trainer cells and {servers} of "
                f"{self._layout.servers} servers; with one host off, some but not all should be in service"
            )
        return seconds

    def restart_grows(self) -> float:
        """Reboot the missing host, and expect a restart that loses no rollout. Return the seconds since the reboot."""
        self._first_event = len(self._events())
        began = time.monotonic()
        self._reboot([host for host in self._hosts if not host.is_on])
        for pause_s in _RETURN_S:
            self._advance()
            if self._new("restored"):
                break
            time.sleep(pause_s)
        self._expect("the lost rollouts", [event["lost_rollouts"] for event in self._new("restored")], [[]])
        return time.monotonic() - began

    # Helpers of the scenarios

    def _silent_at(self, point: str, hosts: Sequence[Host]) -> float:
        self._begin()
        host = self._hold(point, hosts)
        began = self._lose(host)
        self._holds.release()
        self._until(self._gate.exists, "the next rollout")
        workers = self._layout.ranks[self._hosts.index(host)] * (2 if self._layout.colocated else 1)
        return self._survived(began, deaths=workers)

    def _cut_pair(self, one: Host, other: Host, side_that_leaves: str) -> float:
        began = self._begin()
        self._network.cut(one, [other])
        self._advance()
        seconds = self._survived(began)
        # The partition persists, so a replacement on the same host may fail too.
        left_out = {(death["side"], death["cell"]) for death in self._new("cell_dead")}
        self._expect("the sides of those that are left out", [side for side, _ in left_out], [side_that_leaves])
        self._network.mend(one)
        return seconds

    def _begin(self) -> float:
        self._restore()
        self._first_event = len(self._events())
        return time.monotonic()

    def _survived(self, began: float, deaths: int | None = None) -> float:
        seconds = time.monotonic() - began
        self._expect("restarts from a checkpoint", self._new("restored"), [])
        self._expect("excluded GPUs", self._new("gpus_excluded"), [])
        if deaths is not None:
            # A death that blocks nobody may be logged late.
            wait_until(lambda: len(self._new("cell_dead")) >= deaths, _GONE_S, 0.5)
            causes = [f"{death['side']} {death['cell']}: {death['cause']}" for death in self._new("cell_dead")]
            self._expect(f"the number of the deaths {causes}", len(causes), deaths)
        return seconds

    def _hold(self, point: str, hosts: Sequence[Host]) -> Host:
        """Begin the next rollout, pause the first process on `hosts` that reaches `point`, and return its host."""
        self._holds.request(point, [host.name for host in hosts])
        self._gate.unlink()
        self._until(lambda: self._holds.holder() or self._gate.exists(), f"the point {point}")
        if self._gate.exists():
            raise SessionFailed(f"the rollout ended, but no process on {hosts} reached the injection point {point}")
        return next(host for host in hosts if host.name == self._holds.holder())

    def _lose(self, host: Host) -> float:
        """Drop a host's packets and then power it off, so that its peers get no connection resets. Return the time."""
        self._network.cut(host)
        began = time.monotonic()
        host.power_off()
        return began

    def _reboot(self, hosts: Sequence[Host]) -> None:
        for host in hosts:
            host.boot()
            self._network.mend(host)
        for host in self._hosts:
            if not host.is_on:
                self._network.cut(host)
        self._start_ray(hosts)

    def _start_ray(self, hosts: Sequence[Host], attempts: int = _RAY_ATTEMPTS) -> None:
        """Start a Ray node on each host, in up to `attempts` attempts.

        On a busy machine, a raylet may time out on its agents and exit before it has joined the cluster.
        """
        ready = [self._output / f"{host.name}.ready" for host in hosts]
        nodes = []
        for host, file in zip(hosts, ready, strict=True):
            file.unlink(missing_ok=True)
            ranks = self._layout.ranks[self._hosts.index(host)]
            cpus, gpus = (ranks + 5, ranks) if self._stack.has_gpus else (ranks, 0)
            # -B keeps it from being forked, which would also change the environment of Ray's own processes.
            command = [self._stack.python, "-B", "-m", ON_HOST, "node", str(cpus), str(gpus), str(file)]
            nodes.append(host.start(command, self._variables, file.with_suffix(".txt")))
        starts = list(zip(hosts, ready, nodes, strict=True))
        self._until(lambda: all(file.exists() or node.poll() for _, file, node in starts), f"Ray on {hosts}")
        if failed := [host for host, file, _ in starts if not file.exists()]:
            if attempts == 1:
                raise SessionFailed(f"Ray has not started on {failed}")
            for host in failed:
                host.power_off()
                host.boot()
            self._start_ray(failed, attempts - 1)

    def _restore(self) -> None:
        """Bring back the lost hosts, and train until all cells and servers are in service."""
        self._reboot([host for host in self._hosts if not host.is_on])
        full = self._layout.cells, self._layout.servers
        for pause_s in _RETURN_S:
            if self._in_service() == full:
                return
            time.sleep(pause_s)
            self._advance()
        self._expect("the cells and servers in service", self._in_service(), full)

    def _advance(self) -> None:
        self._gate.unlink()
        self._until(self._gate.exists, "the next rollout")

    def _until(self, condition: Callable[[], object], what: str) -> None:
        def status() -> int | None:
            return None if self._driver is None else self._driver.poll()

        if not wait_until(lambda: condition() or status() is not None, _WAIT_S, 0.25):
            raise SessionFailed(f"timed out after {_WAIT_S:g} s waiting for {what}")
        if status() is not None:
            lines = (self._output / "output.txt").read_text(errors="replace").strip().splitlines()
            last = next((line for line in reversed(lines) if "error:" in line.lower()), "".join(lines[-1:]))
            raise SessionFailed(f"the run exited with status {status()} before {what}: {last}")

    @staticmethod
    def _expect(what: str, found: object, expected: object) -> None:
        if found != expected:
            raise SessionFailed(f"{what}: expected {expected}, found {found}")

    def _cell_hosts(self) -> list[Host]:
        return [host for host in self._hosts if self._holds.has_reached(host.name, "forward")]

    def _job_processes(self) -> list[str]:
        marks = ("ray::", "sglang::", "megatron_rollout.serve")
        titles = [title for host in self._hosts for title in host.commands() if any(mark in title for mark in marks)]
        return [title for title in titles if "IDLE" not in title and "Agent" not in title]

    def _events(self) -> list[Event]:
        return read_events(self._output / "events.jsonl")

    def _new(self, kind: str) -> list[Event]:
        return [event for event in self._events()[self._first_event :] if event.kind == kind]

    def _deaths(self, side: str) -> list[Event]:
        return [event for event in self._new("cell_dead") if event["side"] == side]

    def _in_service(self) -> tuple[int, int]:
        """Return the number of live cells among those of the last step, and of live servers that have the latest weights."""
        cells: set[int] = set()
        versions: dict[int, int] = {}
        for event in self._events():
            if event.kind == "run_started":
                cells, versions = set(), {}
            elif event.kind == "attempt":
                cells = set(event["cells"])
            elif event.kind == "refit" and event["ok"]:
                versions[event["rollout_cell"]] = event["version"]
            elif event.kind == "cell_dead" and event["side"] == "trainer":
                cells.discard(event["cell"])
            elif event.kind == "cell_dead":
                versions.pop(event["cell"], None)
        return len(cells), list(versions.values()).count(max(versions.values(), default=0))
