"""Run `megatron-rollout-server` as a child of slime's engine actor, which would start `sglang.launch_server`."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import socket
import ssl
import subprocess
import threading
import time
from argparse import Namespace
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import httpx

from megatron_rollout.serve.exits import NOT_FINITE
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.security.auth import authorize_engine_actor
from trainer_hooks.frameworks.servers.command import (
    SERVER_MODULE,
    check_backend,
    check_release,
    server_command,
    token_variables,
)
from trainer_hooks.frameworks.servers.drafts import OUR_DRAFTS
from trainer_hooks.frameworks.servers.interpreter import check_version
from trainer_hooks.frameworks.servers.port_claims import claim_free_port
from trainer_hooks.frameworks.slime.servers.states import Probe
from trainer_hooks.frameworks.slime.targets import SlimeTargets

logger = logging.getLogger(__name__)

_POLL_S = 0.05
_CONNECT_S = 10.0
#: The exit statuses of `env` for a command that is not executable or does not exist.
_CANNOT_EXECUTE = (126, 127)
#: The SSL context for clients of our own servers, which speak plain HTTP. With the default context, each client would
#: load all certificates, in about 0.1 s.
_NO_CERTIFICATES = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


def server_client(url: str, token: str | None, timeout_s: float) -> httpx.Client:
    """Return a client for a server that this run has started."""
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    return httpx.Client(base_url=url, headers=headers, timeout=timeout_s, trust_env=False, verify=_NO_CERTIFICATES)


def refuses(url: str) -> bool:
    """Return whether the server's port refuses connections. An unreachable node gives False."""
    address = httpx.URL(url)
    try:
        socket.create_connection((address.host, address.port or 80), timeout=1.0).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return False


def _spawn(words: Sequence[str], variables: Mapping[str, str]) -> tuple[subprocess.Popen[bytes], socket.socket]:
    """Start a process with more environment `variables`. Return it, and a socket connected to its standard input."""
    parent_end, child_end = socket.socketpair()
    with child_end:
        return subprocess.Popen(words, stdin=child_end.fileno(), env={**os.environ, **variables}), parent_end


class StandbyServer:
    """The warm spare of a server that has `ranks` ranks on this node. It exits with this process."""

    def __init__(self, args: Namespace, ranks: int) -> None:
        command = server_command(args)
        self._launcher = command[: command.index(SERVER_MODULE) + 1]
        self._environment = dict(os.environ)
        words = [*self._launcher[:-1], f"{SERVER_MODULE}.standby", str(ranks), view(args).hf_checkpoint]
        self.process, self.channel = _spawn(words, token_variables(args))

    def become(self, words: Sequence[str]) -> bool:
        """Turn the spare into the server with the command line `words`. If it cannot be, stop it and return False."""
        launcher = list(words[: len(self._launcher)])
        flags = words[len(self._launcher) :]
        if changed := sorted({name for name, _ in set(os.environ.items()) ^ set(self._environment.items())}):
            logger.warning("The warm spare is not used, because these variables have changed: %s", ", ".join(changed))
        elif launcher == self._launcher and self.process.poll() is None:
            with contextlib.suppress(OSError):
                self.channel.sendall(json.dumps(flags).encode() + b"\n")
                return True
        self.channel.close()
        self.process.kill()
        self.process.wait()
        return False


class Server:
    """A server that runs as a child process, with the parts of `multiprocessing.Process` that slime uses."""

    def __init__(
        self,
        command: Sequence[str],
        options: dict[str, object],
        standby: StandbyServer | None = None,
        variables: Mapping[str, str] | None = None,
    ) -> None:
        """Start the server, in the warm spare `standby` if possible.

        `options` has the fields of SGLang's `ServerArgs` that differ from their defaults. `variables` are added to the
        environment.
        """
        words = [*command, "--faults-from-stdin"]
        for name, value in options.items():
            values = value if isinstance(value, list | tuple) else [] if value is True else [value]
            words += [f"--{name.replace('_', '-')}", *map(str, values)]
        if standby is not None and standby.become(words):
            self._process, self._channel = standby.process, standby.channel
        else:
            self._process, self._channel = _spawn(words, variables or {})
        self._answers = self._channel.makefile()
        self._reading = threading.Lock()
        self.pid = self._process.pid
        self._ending: Probe | None = None

    def is_alive(self) -> bool:
        return self._process.poll() is None

    def wait_until_healthy(self, url: str, api_key: str | None) -> None:
        """Wait until the server generates.

        Raises:
            RuntimeError: It has exited first, as it does after its startup timeout.
            ConfigError: It is of another release.
        """
        with server_client(url, api_key, 30.0) as client:
            while self.is_alive():
                try:
                    if client.get("/health_generate").status_code == httpx.codes.OK:
                        return check_release(url, client.get("/server_info").raise_for_status().json())
                except httpx.TransportError:
                    pass  # It is not listening yet.
                time.sleep(_POLL_S)
        status, cause = self._process.returncode, "its output says why"
        if status in _CANNOT_EXECUTE:
            cause = f"--rollout-python cannot be run on {socket.gethostname()}; give DIR/bin/python of install.py DIR"
        raise RuntimeError(f"the rollout server for {url} ended with status {status}; {cause}")

    def arm_fault(self, moment: str, how: str) -> None:
        """Arm a fault at the injection point `moment`, for chaos tests."""
        self._channel.sendall(f"{moment} {how}\n".encode())

    def call(self, command: str, deadline_s: float, **arguments: object) -> Any:
        """Run `RolloutRank.do_<command>` on all ranks, and return the leader's result.

        Raises:
            RuntimeError: The command failed or exceeded `deadline_s`.
            OSError: The server does not answer.
        """
        request = json.dumps({"command": command, "deadline_s": deadline_s, **arguments})
        with self._reading:
            self._channel.settimeout(deadline_s + _CONNECT_S)
            self._channel.sendall(request.encode() + b"\n")
            answer = self._read_answer(f"during {command}")
        if "error" in answer:
            raise RuntimeError(answer["error"])
        return answer["result"]

    def ending(self, wait_s: float) -> Probe | None:
        """Return the server's own report of why it is exiting, or None if it sends none within `wait_s`.

        Any thread may call this. Do so only before stopping the server, because `call` fails after a timeout here.
        """
        if not self._reading.acquire(timeout=wait_s):  # A `call` is under way, and it would have read the report.
            return self._ending
        try:
            with contextlib.suppress(OSError, ValueError):
                self._channel.settimeout(wait_s)
                while self._ending is None:
                    self._read_answer("without a word")
        finally:
            self._reading.release()
        return self._ending

    def _read_answer(self, moment: str) -> dict[str, Any]:
        line = self._answers.readline()
        if not line:
            raise ConnectionError(f"the rollout server exited {moment}")
        answer: dict[str, Any] = json.loads(line)
        if "status" in answer:
            self._ending = Probe(answer["error"], non_finite=answer["status"] == NOT_FINITE, stacks=answer["stacks"])
        return answer


class ServerActor:
    """A mixin for slime's engine actor whose `process` is a Megatron server."""

    process: Any
    #: The spare server of this process, if the actor is a warm spare.
    standby: StandbyServer | None = None

    @staticmethod
    def stand_by(args: Namespace, *_: object, num_gpus_per_engine: int | None = None, **__: object) -> None:
        ranks = min(num_gpus_per_engine or view(args).rollout_num_gpus_per_engine, view(args).num_gpus_per_node)
        ServerActor.standby = StandbyServer(args, ranks)

    def _get_current_node_ip_and_free_port(
        self, start_port: int | None = None, consecutive: int = 1
    ) -> tuple[str, int]:
        """Override the framework's port search, so that no other job on this node chooses the same port.

        Return the node's address and the first of `consecutive` free ports, which are claimed. Without `start_port`, the
        framework wants only the address, and nothing is claimed.
        """
        find = super()._get_current_node_ip_and_free_port  # type: ignore[misc]
        address, port = find()
        if start_port is not None:
            port = claim_free_port(lambda start: find(start, consecutive)[1], start_port, consecutive)
        return address, port

    def arm_fault(self, moment: str, how: str) -> None:
        self.process.arm_fault(moment, how)

    def call_server(self, command: str, deadline_s: float, **arguments: object) -> Any:
        """Run a command on all ranks of this actor's server, and return the leader's result. See `Server.call`."""
        return self.process.call(command, deadline_s, **arguments)


def use_our_server(args: Namespace, start: Callable[[Any], Server]) -> None:
    """Make the framework call `start` where it would launch SGLang. Call this in the engine actor."""

    class ServerArgs(SlimeTargets.server_args.get()):  # type: ignore[misc]
        def __post_init__(self) -> None: ...

    authorize_engine_actor(args)
    SlimeTargets.server_args.replace(ServerArgs, reason="SGLang would look for a GPU, and adapt the options to it.")
    SlimeTargets.launch_server.replace(start, reason="Start the Megatron server instead of SGLang.")


def start_server(args: Namespace, options: Any, flags: Sequence[str] = ()) -> Server:
    """Start a server from SGLang's `ServerArgs` and further `flags`. On its first node, wait until it generates."""
    defaults = type(options)(model_path="")
    # In SGLang 0.5.21, the options are not a dataclass.
    names = getattr(options, "__struct_fields__", None) or vars(options)
    non_default = {
        name: value
        for name in names
        if (value := getattr(options, name)) not in (None, False, [], OUR_DRAFTS, getattr(defaults, name))
    }
    non_default["host"] = str(options.host).strip("[]")
    if options.node_rank:  # Only the first node's process answers over HTTP.
        check_version(args)
    server = Server([*server_command(args), *flags], non_default, ServerActor.standby, token_variables(args))
    if options.node_rank == 0:
        server.wait_until_healthy(url := f"http://{options.host}:{options.port}", options.api_key)
        if view(args).true_on_policy:  # A replacement may run on another type of GPU.
            check_backend(url, options.api_key, args)
    return server
