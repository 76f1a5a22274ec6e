"""Make Miles' worker manager start Megatron servers, and follow the servers of either engine from the driver."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import shlex
import time
from argparse import Namespace
from collections.abc import Collection, Sequence
from typing import Any, ClassVar

from miles.ray.specs.inference import POOL_CATEGORY_INFERENCE_ENGINE, InferenceEngineSpec

from megatron_rollout.distributed.ports import ADMIN_TOKEN_VARIABLE, TOKEN_VARIABLE
from megatron_rollout.patches import Original
from megatron_rollout.serve.args import option_problems
from trainer_hooks.cells.supervision.cell import Cell
from trainer_hooks.cells.supervision.health import DeathCause, DeathKind
from trainer_hooks.frameworks.driver.run import Run
from trainer_hooks.frameworks.miles.rollouts.clients import retry_requests, send_token
from trainer_hooks.frameworks.miles.specs import change_specs
from trainer_hooks.frameworks.miles.targets import MilesTargets
from trainer_hooks.frameworks.miles.workers import Handle, Pool, ask_manager, checks, last_output, watched
from trainer_hooks.frameworks.options.args import wants_megatron
from trainer_hooks.frameworks.servers.command import check_backend, replace_sglang, server_command, token_variables
from trainer_hooks.frameworks.servers.losses import NoLiveEngines
from trainer_hooks.frameworks.servers.pinger import Pinger, Silence

#: The variable for each entry of a server's description from which Miles' clients take a token. Miles logs neither.
_TOKENS = {"sglang_api_key": TOKEN_VARIABLE, "sglang_admin_api_key": ADMIN_TOKEN_VARIABLE}
_MOVES = ("offload", "offload_kv", "offload_weights", "onload", "onload_kv", "onload_weights")
_WAITS = ("init", "prepare_rollout", "prepare_eval", "pause_generation", "continue_generation", "flush_cache")

servers = Pool(category=POOL_CATEGORY_INFERENCE_ENGINE, side="rollout")
#: The servers whose health Miles does not check, by its ID.
_pinged: dict[str, tuple[Pinger, Silence]] = {}


class MegatronEngineSpec(InferenceEngineSpec):
    """Miles' engine specification, with `server_command` in place of the command line before SGLang's flags."""

    server_command: list[str]

    def launch_command(self, ctx: object) -> str:
        """Raise ValueError if Miles has added an unsupported flag. The server would exit, and Miles would wait for it."""
        for entry, variable in _TOKENS.items():
            if token := self.partial_static_meta.values[entry]:
                _pass_token(shlex.join(self.server_command), variable, token)
        command = replace_sglang(super().launch_command, self.server_command, ctx)
        names = [word[2:].partition("=")[0] for word in shlex.split(command) if word.startswith("--")]
        if unsupported := option_problems(dict.fromkeys(names), warn=False):
            raise ValueError(f"--rollout-backend megatron: Miles starts its engines with --{'; --'.join(unsupported)}")
        return command


@functools.cache
def _pass_token(command: str, variable: str, token: str) -> None:
    """In the worker manager, give the token to the servers. Ray would log the variables that a specification names."""

    @MilesTargets.call_worker.wrapper()
    def run_with_token(original: Original, worker: object, method: str, /, **options: Any) -> None:
        """Put a token into a server's environment."""
        if command in options.get("cmd", ""):
            options["envs"] = options["envs"] | {variable: token}
        original(worker, method, **options)


def use_our_servers(args: Namespace) -> None:
    """Make Miles start Megatron servers. Call this in the driver, which may choose its admin token later."""
    watch_servers(args)
    send_token(args)

    def with_command(spec: Any) -> MegatronEngineSpec:
        meta, variables = spec.partial_static_meta, token_variables(args)
        tokens = {entry: variables.get(name, meta.values[entry]) for entry, name in _TOKENS.items()}
        meta = meta.model_copy(update={"values": meta.values | tokens})
        return MegatronEngineSpec(**dict(spec) | {"partial_static_meta": meta}, server_command=server_command(args))

    change_specs(
        MilesTargets.create_engines,
        lambda specs: list(map(with_command, specs)),
        "Start Megatron servers instead of SGLang.",
    )


def watch_servers(args: Namespace) -> None:
    """End the launch if a server fails in its start. With an event log, also do so once Miles has lost its servers."""
    if "servers" in checks:
        return
    checks["servers"] = functools.partial(_check_servers, args)
    retry_requests(args)

    @MilesTargets.start_workers.wrapper()
    def start_and_look(original: Original, *arguments: object, **options: object) -> object:
        """Note the servers' processes, which Miles forgets when one exits."""
        manager = original(*arguments, **options)
        servers.look()
        return manager

    @MilesTargets.inference_handle.wrapper()
    def watched_handle(original: Original, **options: object) -> InferenceHandle:
        """Notice a dead server, for which Miles would wait."""
        InferenceHandle.current = InferenceHandle(original(**options), args)
        return InferenceHandle.current


def _check_servers(args: Namespace, error: BaseException | None) -> None:
    if InferenceHandle.has_served and Run.current is None:
        return
    servers.look(probes=error is not None)
    for name, (pinger, silence) in _pinged.items():
        if cause := silence.check(pinger.owes_reply(), time.monotonic(), args.rollout_silence_timeout):
            servers.mark_dead(servers.cells[name], DeathCause(DeathKind.NO_HEARTBEAT, cause))
    dead = [server for server in servers.cells.values() if not server.alive]
    problem = ""
    if dead and not InferenceHandle.has_served:
        output = last_output(dead[0])
        problem = f"rollout server {dead[0].index} has exited in its start ({output.rpartition('\n')[2]})\n{output}"
    elif dead and "rollout" not in (args.ft_components or ()):
        problem = (
            f"rollout server {dead[0].index} has died ({servers.last_death}), and Miles cannot replace it in this run"
        )
    elif InferenceHandle.has_served and servers.cells and not servers.ready:
        problem = "no rollout server that has the weights is left"
    if problem:
        Handle.is_abandoned = True
        raise NoLiveEngines(problem)


def stop_colocated_servers(args: Namespace) -> None:
    """Free the trainer's GPU memory."""
    if args.colocate:
        ask_manager("stop_cells", list(servers.cells))


def log_updates(version: int, sender: Cell, names: Sequence[str], failed: Collection[str], **fields: float) -> None:
    """Log the outcome of one cell's weight update for each of these servers, apart from external ones."""
    servers.look()
    for name in names:
        if Run.current and name in servers.cells:
            cells = {"trainer_cell": sender.index, "rollout_cell": servers.cells[name].index}
            Run.current.log.append("refit", version=version, **cells, ok=name not in failed, **fields)


class InferenceHandle(Handle):
    """The driver's handle on Miles' inference controller."""

    #: Whether the servers have got their first weights.
    has_served = False
    current: ClassVar[InferenceHandle]

    def __init__(self, handle: Any, args: Namespace) -> None:
        super().__init__(handle)
        self._args = args

    def __getattr__(self, name: str) -> Any:
        method = getattr(self.handle, name)

        async def call(*arguments: object, **options: object) -> object:
            with Run.current.timed("offload") if Run.current and name in _MOVES else contextlib.nullcontext():
                return await watched(method(*arguments, **options))

        return call if name in (*_MOVES, *_WAITS) else method

    async def start_update_weights(self, **options: object) -> Any:
        """Start a weight update. Raise RuntimeError if the engines are not the Megatron servers that were asked for."""
        engines = await watched(self.handle.start_update_weights(**options))
        try:
            for client in engines.rollout_engines if wants_megatron(self._args) and not self.has_served else ():
                await asyncio.to_thread(check_backend, client.server_url, client.api_key, self._args)
        except Exception:  # Miles needs the update lock to shut down.
            await self.handle.abort_update_weights()
            raise
        if not self.has_served and "rollout" not in (self._args.ft_components or ()):
            for name, client in zip(engines.engine_cell_ids, engines.rollout_engines, strict=True):
                if name in servers.cells:  # Others are external.
                    _pinged[name] = Pinger(client.server_url, self._args), Silence()
        return engines

    async def end_update_weights(self, **options: Any) -> object:
        """End a weight update, after which the servers that it has reached generate."""
        servers.look()
        updated = options["snapshot_cell_id_to_hashes"].keys() - set(options["failed_cell_ids"])
        for name, server in servers.cells.items():
            if name in updated or not self.has_served:  # Some models take no updates.
                servers.set_ready(server)
        result = await watched(self.handle.end_update_weights(**options))
        InferenceHandle.has_served = True
        return result
