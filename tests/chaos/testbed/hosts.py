"""Simulated hosts with their own address, hostname, processes, /tmp and /dev/shm, on a network that can drop packets.

The hosts and their bridge are Linux namespaces without a default route, so no packet can leave. The namespaces have no
names. Only children of the creating thread hold them, so the kernel removes them even if this process is killed.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import subprocess
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from megatron_rollout.runtime.process import end_with_parent
from megatron_rollout.runtime.threads import wait_until
from tests.chaos.proc_files import proc_file

#: The variable with the address of the host on which a process runs.
ADDRESS_VARIABLE = "TESTBED_HOST"
#: The Debian package of each program that is needed.
_PACKAGES = {"ip": "iproute2", "nft": "nftables", "unshare": "util-linux", "nsenter": "util-linux"}
_SUBNET = "10.209.0"
#: Each host has a second interface with this address, which leads nowhere, as Docker's does.
_DECOY = "10.210.0.1"
_COMMAND_S = 60.0


class NoTestNetwork(RuntimeError):
    """This machine cannot create the simulated hosts, for example without root or nftables."""


def check_machine() -> None:
    """Raise NoTestNetwork, listing all that is missing, unless this process can create simulated hosts."""
    packages = sorted({package for program, package in _PACKAGES.items() if shutil.which(program) is None})
    missing = ["root"] * (os.geteuid() != 0) + [f"the package {name} (apt-get install {name})" for name in packages]
    if missing:
        raise NoTestNetwork(f"hosts with their own addresses need {' and '.join(missing)}")


def _hold(namespaces: str, script: Iterable[str], idle: str = "exec sleep infinity") -> subprocess.Popen[str]:
    """Start a process in new namespaces, and return it once it has run `script` there."""
    process = subprocess.Popen(
        [*namespaces.split(), "bash", "-ec", "\n".join([*script, "echo up", idle])],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        preexec_fn=end_with_parent,
    )
    assert process.stdout is not None
    if (line := process.stdout.readline()) != "up\n":
        _end(process)
        raise NoTestNetwork(f"`{namespaces}` has failed: {line.strip()}")
    return process


def _end(process: subprocess.Popen[str]) -> None:
    with process:
        process.kill()


class _NetworkNamespace:
    """A Linux network namespace. `enter` is the command prefix that runs a program inside it."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        holder = _hold("unshare --net", ["ip link set lo up"])
        stack.callback(_end, holder)
        self.pid = holder.pid
        self.enter = ["nsenter", f"--net=/proc/{holder.pid}/ns/net"]

    def run(self, command: str, *lines: str) -> None:
        argv = [*self.enter, *command.split()]
        done = subprocess.run(argv, input="\n".join([*lines, ""]), text=True, capture_output=True, timeout=_COMMAND_S)
        if done.returncode:
            raise NoTestNetwork(f"`{command}` has failed in a test host: {done.stderr.strip()}")


class Host:
    """A simulated machine that resolves no hostname but its own. Its /tmp is stored in `disk`, and survives a reboot."""

    def __init__(self, number: int, network: _NetworkNamespace, disk: Path, shared: Iterable[Path]) -> None:
        self.name = f"host{number}"
        self.address = f"{_SUBNET}.{number + 1}"
        self.network = network
        self._disk = disk
        self._shared = sorted({path for path in shared if path.is_relative_to("/tmp")})
        self._init: subprocess.Popen[str] | None = None
        self._first_pid = 0
        self._started: list[subprocess.Popen[bytes]] = []

    def __repr__(self) -> str:
        return self.name

    @property
    def is_on(self) -> bool:
        return self._init is not None

    def boot(self) -> None:
        """Start the host's first process."""
        for path in (Path("/tmp"), *self._shared):
            Path(f"{self._disk}{path}").mkdir(parents=True, exist_ok=True)
        (self._disk / "hosts").write_text(f"127.0.0.1 localhost\n{self.address} {self.name}\n")
        (self._disk / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
        mounts = [("--bind", f"{self._disk}/{name}", f"/etc/{name}") for name in ("hosts", "nsswitch.conf")]
        mounts += [("--bind", str(path), f"{self._disk}{path}") for path in self._shared]
        mounts += [("--rbind", f"{self._disk}/tmp", "/tmp"), ("--types=tmpfs", "none", "/dev/shm")]
        script = [*(shlex.join(["mount", *mount]) for mount in mounts), f"echo {self.name} > /proc/sys/kernel/hostname"]
        namespaces = f"{' '.join(self.network.enter)} unshare --mount --uts --ipc --pid --kill-child --mount-proc"
        self._init = _hold(namespaces, script, "while :; do sleep 1000 & wait; done")  # It collects the orphans.
        self._first_pid = int(proc_file(self._init.pid, f"task/{self._init.pid}/children"))

    def power_off(self) -> None:
        """Kill every process of the host. Its peers get connection resets, unless its packets are being dropped."""
        if self._init is None:
            return
        _end(self._init)
        self._init = None
        for process in self._started:
            process.wait(_COMMAND_S)
        self._started.clear()
        wait_until(lambda: not os.path.exists(f"/proc/{self._first_pid}/ns/net"), _COMMAND_S, 0.05)

    def start(self, command: Sequence[str], variables: Mapping[str, str], log: Path) -> subprocess.Popen[bytes]:
        """Start a program with only these environment variables and the host's own, and append its output to `log`."""
        if not self.is_on:
            raise NoTestNetwork(f"{self.name} is off; boot it first")
        enter = ["nsenter", f"--target={self._first_pid}", "--mount", "--uts", "--ipc", "--pid", "--net"]
        # Without these, each library would look for its address through a route to a public one.
        address_variables = dict.fromkeys(
            (ADDRESS_VARIABLE, "SLIME_HOST_IP", "MILES_HOST_IP", "SGLANG_HOST_IP"), self.address
        )
        with log.open("ab") as output:
            process = subprocess.Popen(
                [*enter, "sh", "-c", 'cd /tmp; "$@"; exit $?', "sh", *command],  # Its parent must be on the host too.
                env={"PATH": os.environ["PATH"], "HOME": "/tmp", **variables, **address_variables},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,  # Otherwise all hosts would get one share of a busy processor between them.
            )
        self._started.append(process)
        return process

    def commands(self) -> list[str]:
        """Return the command line of each process on the host."""
        table = Path(f"/proc/{self._first_pid}/root/proc")
        command_lines = []
        for path in table.glob("[0-9]*/cmdline") if self.is_on else ():
            with contextlib.suppress(OSError):  # The process has just ended.
                command_lines.append(path.read_text(errors="replace").replace("\0", " ").strip())
        return command_lines


class Network:
    """Simulated hosts on one Linux bridge, with firewall rules that can partition them."""

    def __init__(self, hosts: Sequence[Host]) -> None:
        self.hosts = hosts
        self._cuts: set[frozenset[Host]] = set()

    def cut(self, host: Host, others: Iterable[Host] | None = None) -> None:
        """Partition the network: drop all packets between `host` and `others`, by default all other hosts.

        ARP still works, so no sender gets an error.
        """
        peers = self.hosts if others is None else others
        self._apply(self._cuts | {frozenset((host, peer)) for peer in peers if peer is not host})

    def mend(self, host: Host) -> None:
        """Remove every network partition that involves `host`."""
        self._apply({pair for pair in self._cuts if host not in pair})

    def _apply(self, cuts: set[frozenset[Host]]) -> None:
        self._cuts = cuts
        for host in self.hosts:
            drops = [f"ip saddr {peer.address} drop" for peer in self.hosts if frozenset((host, peer)) in cuts]
            chain = ["chain input {", "type filter hook input priority 0", *drops, "}"]
            host.network.run("nft -f -", "table ip cuts", "delete table ip cuts", "table ip cuts {", *chain, "}")


@contextlib.contextmanager
def network_of(count: int, directory: Path, shared: Iterable[Path] = ()) -> Iterator[Network]:
    """Yield `count` running hosts, whose disks are in `directory`. Of this machine's /tmp, they see only `shared`.

    Raises:
        NoTestNetwork: This process lacks a program or a permission.
    """
    check_machine()
    visible = [path.resolve() for path in shared]
    with contextlib.ExitStack() as stack:
        switch = _NetworkNamespace(stack)
        switch.run("ip -batch -", "link add bridge0 type bridge", "link set bridge0 up")
        hosts = []
        for number in range(count):
            host = Host(number, _NetworkNamespace(stack), directory.resolve() / f"host{number}", visible)
            cable = f"link add {host.name} type veth peer name eth0 netns {host.network.pid}"
            switch.run("ip -batch -", cable, f"link set {host.name} master bridge0 up")
            decoy = "link add docker0 type bridge", f"addr add {_DECOY}/24 dev docker0", "link set docker0 up"
            host.network.run("ip -batch -", *decoy, f"addr add {host.address}/24 dev eth0", "link set eth0 up")
            stack.callback(host.power_off)
            host.boot()
            hosts.append(host)
        yield Network(hosts)
