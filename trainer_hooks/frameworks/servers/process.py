"""Start and check `megatron-rollout-server` where an RL framework would start `sglang.launch_server`."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import shlex
import socket
import ssl
import subprocess
import sys
import threading
import time
from argparse import Namespace
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import httpx

from megatron_rollout.config.engine import ENGINE_FLAGS
from megatron_rollout.config.flags import server_words
from megatron_rollout.distributed.ports import ADMIN_TOKEN_VARIABLE, TOKEN_VARIABLE
from megatron_rollout.model.exact.agreement import compare_in_job
from megatron_rollout.serve.exits import NOT_FINITE
from megatron_rollout.serve.ignored_flags import NO_WARNINGS
from megatron_rollout.serve.speculation_flags import BY_DEFAULT
from trainer_hooks.frameworks.adapter import adapter
from trainer_hooks.frameworks.admin_token import admin_token
from trainer_hooks.frameworks.auth import authorize_engine_actor, token_of
from trainer_hooks.frameworks.option_view import view
from trainer_hooks.frameworks.servers.drafts import OUR_DRAFTS
from trainer_hooks.frameworks.servers.interpreter import check_version, compare_version
from trainer_hooks.frameworks.servers.nccl import BACKEND_REMEDY, always_broadcasts, backend_mismatch
from trainer_hooks.frameworks.servers.port_claims import claim_free_port
from trainer_hooks.frameworks.servers.states import Probe
from trainer_hooks.frameworks.settings import Settings

logger = logging.getLogger(__name__)

_MODULE = "megatron_rollout.serve"
_POLL_S = 0.05
_CONNECT_S = 10.0
#: The exit statuses of `env` for a command that is not executable or does not exist.
_CANNOT_EXECUTE = (126, 127)
#: The SSL context for clients of our own servers, which speak plain HTTP. With the default context, each client would
#: load all certificates, in about 0.1 s.
_NO_CERTIFICATES = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
#: With any of these options, a server may wake up without getting a full weight update, because its model is frozen or
#: it gets only an adapter.
_NEED_A_COPY = (
    "sglang_enable_weights_cpu_backup",
    "sglang_config",
    "eval_num_gpus",
    "lora_rank",
    "lora_adapter_path",
    "debug_rollout_only",
    "debug_skip_weight_update",
)


def token_variables(args: Namespace) -> dict[str, str]:
    """Return the environment variables that give a server its tokens. Every user could read them on a command line."""
    tokens = {TOKEN_VARIABLE: token_of(args), ADMIN_TOKEN_VARIABLE: admin_token()}
    return {name: token for name, token in tokens.items() if token}


def server_command(args: Namespace) -> list[str]:
    """Return the part of the server's command line before SGLang's flags: environment, interpreter and our own flags."""
    python = view(args).rollout_python
    unset = [name for name in (TOKEN_VARIABLE, ADMIN_TOKEN_VARIABLE) if name not in token_variables(args)]
    unset += ["PYTHONPATH", "PYTHONHOME"] if python else []  # They point to the framework's packages.
    command = ["env", *(word for name in unset for word in ("-u", name))]
    command += [python or sys.executable, "-m", _MODULE, "--end-with-parent", NO_WARNINGS, BY_DEFAULT]
    command += server_words(ENGINE_FLAGS, args)
    if (stages := args.rollout_pipeline_model_parallel_size) is not None:
        command += ["--rollout-pipeline-model-parallel-size", str(stages)]
    if timeout := view(args).rollout_request_timeout:
        command += ["--request-timeout", str(timeout)]
    if Settings(args).server_awaits_weights:  # The supervisor sets this.
        command += ["--await-weights"]
    return command + ["--discard-weights-on-sleep"] * _updates_all_after_sleep(args)


def _updates_all_after_sleep(args: Namespace) -> bool:
    """Return whether the framework sends all weights to every server after each offload, so servers need not keep them."""
    return bool(view(args).offload_rollout) and not any(view(args)[name] for name in _NEED_A_COPY)


def replace_sglang(launch_command: Callable[..., str], command: Sequence[str], *given: object, **named: object) -> str:
    """Build the framework's shell command for an engine, with `command` in place of SGLang's launcher.

    Raises:
        ValueError: The framework does not start `sglang.launch_server`.
    """
    words = shlex.split(launch_command(*given, **named))
    if "sglang.launch_server" not in words:
        raise ValueError(
            f"--rollout-backend megatron: the framework starts no sglang.launch_server but {shlex.join(words)}"
        )
    return shlex.join([*command, *words[words.index("sglang.launch_server") + 1 :]])


def server_client(url: str, token: str | None, timeout_s: float) -> httpx.Client:
    """Return a client for a server that this run has started."""
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    return httpx.Client(base_url=url, headers=headers, timeout=timeout_s, trust_env=False, verify=_NO_CERTIFICATES)


def check_backend(url: str, api_key: str | None = None, args: Namespace | None = None) -> None:
    """Raise RuntimeError unless the engine at `url` is a Megatron server that can receive the trainer's weights.

    Different versions or backends of NCCL cannot connect. That is an error if the framework's options `args` broadcast
    every weight update, and otherwise a warning.
    """
    from megatron_rollout.runtime.device import nccl_backend, nccl_version  # The framework must import torch first.

    headers = {"Authorization": f"Bearer {api_key}"} if api_key else {}
    answer = httpx.get(f"{url}/server_info", headers=headers, timeout=30.0, trust_env=False)
    backend = answer.json().get("backend", "sglang")
    if backend != "megatron":
        raise RuntimeError(
            f"--rollout-backend megatron, but the engine at {url} is {backend}: this framework version is not supported"
        )
    _check_release(url, answer.json())
    if fingerprint := answer.json().get("true_on_policy"):
        compare_in_job(f"the server at {url}", fingerprint)
    trainer = nccl_version()
    server = answer.json().get("nccl_version")
    problem, remedy = backend_mismatch(nccl_backend(), answer.json().get("nccl_backend")), BACKEND_REMEDY
    if not problem and trainer and server and trainer != server:
        problem = f"the trainer has NCCL {trainer}, the server at {url} has {server}, so weights cannot be broadcast"
        remedy = "Install the trainer's NCCL version in the environment of --rollout-python."
    if problem:
        if args is not None and always_broadcasts(args):
            raise RuntimeError(f"{problem}. {remedy}")
        if args is not None and view(args).num_trainer_cells and view(args).update_weight_transport in (None, "nccl"):
            problem += ", and the run will end if a trainer cell has to update the servers of a dead cell"
        logger.warning("%s. %s", problem, remedy)


def _check_release(url: str, server_info: Mapping[str, Any]) -> None:
    compare_version(f"a server on {httpx.URL(url).host}", server_info.get("plugin_version", "an unknown release"))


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
    """The warm spare of a server. It exits with this process.

    Args:
        args: The framework's options.
        ranks: The number of ranks on this node.
    """

    def __init__(self, args: Namespace, ranks: int) -> None:
        command = server_command(args)
        self._launcher = command[: command.index(_MODULE) + 1]
        self._environment = dict(os.environ)
        words = [*self._launcher[:-1], f"{_MODULE}.standby", str(ranks), view(args).hf_checkpoint]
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
    """A server that runs as a child process, with the parts of `multiprocessing.Process` that the frameworks use."""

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
                        return _check_release(url, client.get("/server_info").raise_for_status().json())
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
    """A mixin for a framework's engine actor whose `process` is a Megatron server."""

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
        """Arm an injected fault in the server."""
        self.process.arm_fault(moment, how)

    def call_server(self, command: str, deadline_s: float, **arguments: object) -> Any:
        """Run a command on all ranks of this actor's server, and return the leader's result. See `Server.call`."""
        return self.process.call(command, deadline_s, **arguments)


def use_our_server(args: Namespace, start: Callable[[Any], Server]) -> None:
    """Make the framework call `start` where it would launch SGLang. Call this in the engine actor."""
    targets = adapter().targets

    class ServerArgs(targets.server_args.get()):  # type: ignore[misc]
        def __post_init__(self) -> None: ...

    authorize_engine_actor(args)
    targets.server_args.replace(ServerArgs, reason="SGLang would look for a GPU, and adapt the options to it.")
    targets.launch_server.replace(start, reason="Start the Megatron server instead of SGLang.")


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
    if view(args).lora_adapter_path:  # The trainer loads that adapter, and sends it before the first rollout.
        non_default.pop("lora_paths", None)
    non_default["host"] = str(options.host).strip("[]")
    if options.node_rank:  # Only the first node's process answers over HTTP.
        check_version(args)
    server = Server([*server_command(args), *flags], non_default, ServerActor.standby, token_variables(args))
    if options.node_rank == 0:
        server.wait_until_healthy(url := f"http://{options.host}:{options.port}", options.api_key)
        if view(args).true_on_policy:  # A replacement may run on another type of GPU.
            check_backend(url, options.api_key, args)
    return server
