"""The Ray actor that runs one rank of a rollout cell. The leader rank also accepts requests and serves HTTP.

Actor methods run in Ray's threads. They never touch the engine directly, but pass commands to the step loop.
"""

from __future__ import annotations

import contextlib
import gc
import logging
import os
import time
from concurrent.futures import Future
from datetime import timedelta
from functools import partial
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

import torch.distributed as dist

from megatron_rollout.distributed import parallel
from megatron_rollout.distributed.ports import FrontendSettings, base_url, bind_socket, is_loopback
from megatron_rollout.rank.agreement import require_same
from megatron_rollout.rank.progress import Activity
from megatron_rollout.runtime import device
from megatron_rollout.runtime.fault_injection import fault_point
from megatron_rollout.runtime.process import CellProcess
from megatron_rollout.runtime.ray_utils import ray
from megatron_rollout.runtime.threads import take_all
from megatron_rollout.types import CellFailed, EngineFailed, GenerationOutput, GenerationRequest, Item, RolloutSpec

if TYPE_CHECKING:
    from megatron_rollout.http.app import ServerHandle
    from megatron_rollout.http.calls import Frontend
    from megatron_rollout.rank.rollout_rank import RolloutRank
    from megatron_rollout.rank.step_loop import StepLoop

#: Seconds between two checks of a drain, and for sending its last responses.
_DRAIN_POLL_S = 0.05
_SEND_S = 60.0


class RolloutWorker(CellProcess):
    """The process of one rank of a rollout cell, usually a Ray actor. Every method that waits has a timeout."""

    def __init__(self, *, threads: int = 1, deterministic: bool = False, local_rank: int = 0) -> None:
        self.begin_process()
        if is_loopback(self.host):  # By default, gloo listens on the address that the hostname resolves to.
            os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
        logging.basicConfig()
        logging.getLogger("megatron").setLevel(logging.ERROR)
        device.setup_process(threads=threads, local_rank=local_rank, deterministic=deterministic)
        self._outbox: SimpleQueue[Item] = SimpleQueue()  # Results that the driver has not collected yet.
        self.loop: StepLoop | None = None
        self._store: dist.Store | None = None
        self._server: ServerHandle | None = None
        self._frontend: Frontend | None = None
        self._cell = 0

    @property
    def host(self) -> str:
        """Address of this node, as Ray knows it."""
        return str(ray.util.get_node_ip_address())

    def beat(self) -> tuple[int, str, str]:
        """Return a heartbeat without blocking: (progress counter, "idle" or "working", current activity)."""
        if self.loop is None:
            return 0, "idle", ""
        turns, activity = self.loop.progress()
        # A command is covered by its caller's timeout.
        is_working = self.loop.outstanding() and activity is not Activity.COMMAND
        return turns, "working" if is_working else "idle", "compile" if activity is Activity.COMPILING else "generate"

    def is_alive(self) -> bool:
        return True

    # -- start --------------------------------------------------------------------------------------------------

    def serve_world_store(self, timeout_s: float = 600.0, host: str = "", port: int = 0) -> tuple[str, int]:
        """Serve the cell's rendezvous store on rank 0, by default on a free port, and return (host, port)."""
        host = host or self.host
        self._store, port = parallel.serve_store(host, timeout_s, port)
        return host, port

    def join_world(self, host: str, port: int, rank: int, world_size: int, timeout_s: float = 600.0) -> None:
        """Join the cell's `torch.distributed` world through the store at `host:port`."""
        if self._store is None:
            self._store = dist.TCPStore(host, port, is_master=False, timeout=timedelta(seconds=timeout_s))
        parallel.init_world(self._store, rank=rank, world_size=world_size, timeout_s=timeout_s)

    def start_rollout(self, spec: RolloutSpec, *, cell: int, timeout_s: float = 600.0, seed: int = 1) -> None:
        """Build the model and the engine of this rank and start its step loop. Collective over the cell."""
        from megatron_rollout.rank.rollout_rank import RolloutRank

        layout = {"tp": spec.tp, "pp": spec.pp, "attention_dp": spec.attention_dp}
        require_same(layout, dist.group.WORLD)  # Different groups would never form.
        parallel.init_megatron(tp=spec.attention_tp, pp=spec.pp, seed=seed, timeout_s=timeout_s)
        self.host_rollout(RolloutRank(spec), cell)
        gc.freeze()  # A full collection would scan all of torch and megatron-core while the GPU waits.

    def host_rollout(self, rollout: RolloutRank, cell: int) -> None:
        """Start the step loop for a rank that has already been built."""
        from megatron_rollout.rank.step_loop import StepLoop

        assert self._store is not None  # Set by `join_world`.
        self._cell = cell
        self.loop = StepLoop(rollout, self._store, name=f"cell-{cell}", probes=True)
        self.loop.start()

    def serve_http(self, settings: FrontendSettings, *, port: int = 0) -> str:
        """Start the OpenAI and SGLang APIs on the leader, unless they are running, and return the base URL.

        For a wildcard host, the URL contains this node's address. `port` is reserved for this cell, or 0 for any free one.
        """
        from megatron_rollout.http.app import build_app, serve
        from megatron_rollout.http.leader import LeaderClient

        if self._server is None:
            client = LeaderClient(self._loop(), cell=self._cell)
            sock = bind_socket(settings.host, port, reserved=port != 0)
            app = build_app(client, settings)
            self._frontend = app.state.frontend
            self._server = serve(app, sock)
        host = self._server.host
        return base_url(self.host if host in ("0.0.0.0", "::") else host, self._server.port)

    def expect_version(self, version: int) -> None:
        """Reject HTTP generation requests until this cell has weights of at least `version`."""
        if self._frontend is not None:
            self._frontend.client.expected_version = max(self._frontend.client.expected_version, version)

    def captured(self, media: bool = False) -> list[GenerationOutput]:
        """Return the outputs that the leader served over HTTP since the last call."""
        if self._frontend is None:
            raise RuntimeError("no outputs were captured, because this server does not serve HTTP")
        return self._frontend.client.capture(media)

    # -- requests (leader) ----------------------------------------------------------------------------------------

    def submit(self, requests: list[GenerationRequest], stream: bool = False) -> None:
        """Queue requests without blocking. `collect` returns outputs, failures and, with `stream`, token deltas."""
        try:
            fault_point("generate")
            futures = self._loop().submit(requests, self._outbox.put if stream else None)
        except Exception as error:  # The driver will mark the cell as dead.
            self._outbox.put(CellFailed(f"{type(error).__name__}: {error}"))
            return
        for request, future in zip(requests, futures, strict=True):
            future.add_done_callback(partial(self._finished, request))

    def _finished(self, request: GenerationRequest, done: Future[GenerationOutput]) -> None:
        error = done.exception()
        if error is None:
            self._outbox.put(done.result())
        elif isinstance(error, EngineFailed):
            self._outbox.put(CellFailed(str(error)))
        else:
            self._outbox.put(request.ended("error", error=f"{type(error).__name__}: {error}"))

    def collect(self, max_wait_s: float = 5.0) -> list[Item]:
        """Return the results since the last call, waiting up to `max_wait_s` seconds for the first."""
        return take_all(self._outbox, max_wait_s)

    def abort(self, request_ids: list[str] | None = None) -> None:
        """Abort the given requests, or all requests if `request_ids` is None."""
        if request_ids is None and self._frontend is not None:
            self._frontend.abort(None)  # This includes HTTP calls that the engine does not know yet.
        else:
            self._loop().abort(request_ids)

    def call(self, command: str, deadline_s: float = 120.0, **arguments: Any) -> Any:
        """Run a command on every rank of the cell, and return the leader's result or raise its error.

        Raises:
            TimeoutError: The command did not finish within `deadline_s` seconds.
        """
        fault_point(command)
        return self._loop().call(command, **arguments).result(timeout=deadline_s)

    def abort_refit(self, name: str, reason: str) -> None:
        """Make this rank's transfer in refit group `name` fail now. It is safe to call from any thread."""
        if self.loop is not None:
            self.loop.rank.refit_member.abort(name, reason)

    def _loop(self) -> StepLoop:
        if self.loop is None:
            raise RuntimeError("this rank has no engine yet: start_rollout has not been called")
        return self.loop


class LocalWorker(RolloutWorker):
    """A worker that runs without Ray, in the standalone server."""

    host = ""  # The supervisor chooses the address.

    def wait(self) -> None:
        """Block until the step loop exits, which means that the engine has failed."""
        self._loop().join()

    def drain(self) -> None:
        """On the leader, reject new requests, and return once the running ones have received their responses.

        A server that is paused or asleep may never finish its requests, so it aborts them.
        """
        assert self._frontend is not None and self._server is not None  # Set by `serve_http`.
        loop = self._loop()
        self._frontend.client.stopping = True
        while loop.outstanding():
            if loop.rank.paused or loop.rank.engine.suspended:
                self.abort()
            time.sleep(_DRAIN_POLL_S)
        with contextlib.suppress(TimeoutError):  # A client does not read its response.
            self._server.stop(_SEND_S)
