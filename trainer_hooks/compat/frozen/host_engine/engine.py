"""`HostEngine`, which starts a `LocalCell` and translates the methods of `SGLangEngine` into HTTP requests.

A cell that starts after the run's first weight update loads no checkpoint, and joins the router after its own update.
"""

from __future__ import annotations

import ipaddress
import logging
import threading
import time
from typing import Any

import httpx

from megatron_rollout.compat.frozen.local_cell import LocalCell
from megatron_rollout.distributed.ports import FrontendSettings, HeldPort, base_url, bind_socket
from trainer_hooks.compat.frozen.host_engine.clients import deregister, register
from trainer_hooks.compat.frozen.host_engine.options import rollout_spec, visible_device
from trainer_hooks.compat.frozen.host_engine.versions import RunVersion, Versions
from trainer_hooks.frameworks.auth import token_of

logger = logging.getLogger(__name__)

_WAITS_FOR_WEIGHTS = "waiting for weights"
#: Slightly longer than the server's own deadline, whose error is more informative.
_CONTROL_S = 615.0
_START_S = 1800.0
_WATCH_S = 0.5
_GRAPH_TAG = "cuda_graph"


class CallRefused(RuntimeError):
    """The server answered with an error. The message has the route, the status and the server's text."""


class Unsupported(NotImplementedError):
    """This class does not support the call. The message names an alternative."""


class HostEngine:
    """One engine actor per node of a cell. Only the first node's actor sends requests, and the others return None."""

    def __init__(
        self,
        args: Any,
        rank: int,
        worker_type: str = "regular",
        base_gpu_id: int | None = None,
        sglang_overrides: dict | None = None,
        num_gpus_per_engine: int | None = None,
    ) -> None:
        if worker_type != "regular":
            raise Unsupported(f"worker type {worker_type!r}: a Megatron cell prefills and decodes in one engine")
        self.args = args
        self.rank = rank
        self.worker_type = worker_type
        self.base_gpu_id = base_gpu_id
        self.num_gpus = num_gpus_per_engine or args.rollout_num_gpus_per_engine
        self.overrides = sglang_overrides or {}
        self.nodes = max(1, self.num_gpus // args.num_gpus_per_node)
        self.node_rank = rank % self.nodes
        self.cell: LocalCell | None = None
        self.url: str | None = None
        self.router_url: str | None = None
        self._http: httpx.Client | None = None
        self._versions: Versions | None = None
        self._keeps_requests = False
        self._registered = False

    @staticmethod
    def _get_current_node_ip_and_free_port(start_port: int = 15000, consecutive: int = 1) -> tuple[str, int]:
        import ray

        host = str(ray.util.get_node_ip_address())
        return host, free_ports(host, start_port, consecutive)

    def start_cell(
        self, dist_init_addr: str, port: int, host: str | None, router_ip: str | None, router_port: int | None
    ) -> None:
        """Start this node's ranks, and register the server if it has weights. Raises CellStartFailed."""
        from megatron_rollout.device import on_gpu

        args = self.args
        host = (host or self._get_current_node_ip_and_free_port()[0]).strip("[]")
        router = (router_ip or args.sglang_router_ip, router_port or args.sglang_router_port)
        self.router_url = base_url(*router) if all(router) else None
        self._versions = self._run_versions("{}:{}".format(*router))
        newest = self._versions.newest()
        if newest is not None:
            logger.info("rank %d starts behind version %d: it serves after the next weight update", self.rank, newest)
        token = cell_token(args)
        self.cell = LocalCell(
            rollout_spec(
                args,
                num_gpus=self.num_gpus,
                device="cuda" if on_gpu() else "cpu",
                overrides=self.overrides,
                load_weights=newest is None,
            ),
            cell=self.rank // self.nodes,
            http=_hold(host, port) if self.node_rank == 0 else None,
            settings=FrontendSettings(host=host, token=token),
            devices=self._devices(),
            node=self.node_rank,
            nodes=self.nodes,
            store=self._store(dist_init_addr),
            seed=args.seed + self.rank,
            python=getattr(args, "rollout_python", None),
            timeout_s=_START_S,
        )
        self.cell.start()
        if (url := self.cell.wait()) is not None:
            self._speak_to(url, token)
            self._register_once_serving()
            threading.Thread(target=self._watch, args=(self.cell,), name="cell-watch", daemon=True).start()

    def _watch(self, cell: LocalCell) -> None:
        """Remove the server from the router as soon as one of its ranks exits."""
        while not cell.death():
            time.sleep(_WATCH_S)
        self._deregister()

    def take_cell(self, host: str, port: int, router_ip: str | None, router_port: int | None) -> None:
        """Attach to a server that was started elsewhere."""
        self.router_url = base_url(router_ip, router_port) if router_ip and router_port else None
        self._speak_to(base_url(host, port), cell_token(self.args))
        self._register_once_serving()

    def _speak_to(self, url: str, token: str | None) -> None:
        self.url = url
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        self._http = httpx.Client(base_url=url, headers=headers, timeout=_CONTROL_S, trust_env=False)

    def _register_once_serving(self) -> None:
        if self._registered or self._http is None or self.router_url is None or self.url is None:
            return
        if self._http.get("/health", timeout=30.0).status_code == httpx.codes.OK:
            register(self.router_url, self.url, cell_token(self.args))
            self._registered = True

    def _deregister(self) -> None:
        if self._registered and self.router_url is not None and self.url is not None:
            self._registered = False
            deregister(self.router_url, self.url)

    def _run_versions(self, model: str) -> Versions:
        return RunVersion(model)

    def _devices(self) -> list[str] | None:
        if self.base_gpu_id is None:
            return None
        return [visible_device(self.base_gpu_id + i) for i in range(self.gpus_here)]

    @property
    def gpus_here(self) -> int:
        return int(min(self.num_gpus, self.args.num_gpus_per_node))

    def _store(self, dist_init_addr: str) -> HeldPort | tuple[str, int] | None:
        if self.nodes == 1:
            return None
        host, port = split_address(dist_init_addr)
        return HeldPort(host, port) if self.node_rank == 0 else (host, port)

    def shutdown(self) -> None:
        """Leave the router and kill the cell. Calling this again has no effect."""
        self._deregister()
        if self.cell is not None:
            self.cell.kill()
        if self._http is not None:
            self._http.close()
            self._http = None

    def simulate_crash(self) -> None:
        """Kill the cell's processes, but not this actor."""
        if self.cell is not None:
            self.cell.kill()

    def _call(self, method: str, path: str, *, timeout_s: float | None = None, **request: Any) -> httpx.Response | None:
        if self.node_rank != 0:
            return None
        if self._http is None:
            raise RuntimeError(f"{path}: this engine is not started, or was shut down")
        answer = self._http.request(method, path, timeout=timeout_s or _CONTROL_S, **request)
        if answer.is_error:
            raise CallRefused(f"{path} on {self.url}: {answer.status_code}: {_message(answer)}")
        return answer

    def _post(self, path: str, body: dict[str, Any]) -> Any:
        answer = self._call("POST", path, json={name: value for name, value in body.items() if value is not None})
        return None if answer is None else answer.json()

    def _get(self, path: str, timeout_s: float = 30.0) -> Any:
        answer = self._call("GET", path, timeout_s=timeout_s)
        return None if answer is None else answer.json()

    def health_generate(self, timeout: float = 5.0) -> bool:
        """Return True if the step loop responds, even without weights, and raise otherwise."""
        if self.cell is not None and (death := self.cell.death()):
            raise RuntimeError(death)
        try:
            self._call("GET", "/health_generate", timeout_s=timeout)
        except CallRefused as error:
            if _WAITS_FOR_WEIGHTS not in str(error):
                raise
        return True

    def get_server_info(self) -> Any:
        return self._get("/server_info")

    def get_weight_version(self) -> str | None:
        info = self._get("/model_info")
        return None if info is None else info["weight_version"]

    def get_parallelism_info(self, rank: int) -> Any:
        """Return the cell's parallel sizes and the coordinates of `rank`."""
        info = self._get("/server_info")
        if info is None:
            return None
        tp, pp = info["tp_size"], info["pp_size"]
        if not 0 <= rank < tp * pp:
            raise ValueError(f"rank {rank} of a cell of {tp * pp} ranks (TP {tp} x PP {pp})")
        sizes = {name: info[name] for name in ("tp_size", "pp_size", "dp_size", "ep_size")}
        return {**sizes, "tp_rank": rank % tp, "pp_rank": rank // tp, "dp_rank": 0, "ep_rank": 0}

    def flush_cache(self) -> None:
        """Drop the prefix cache, unless a pause keeps requests that could never release it."""
        if not self._keeps_requests:
            self._call("GET", "/flush_cache", params={"timeout": 60})

    def release_memory(self, tags: list[str] | None = None) -> Any:
        """Release the tagged memory, or all of it for None."""
        chosen = _known_tags(tags)
        if chosen == []:
            return None
        self.flush_cache()
        return self._post("/release_memory_occupation", {"tags": chosen})

    def resume_memory_occupation(self, tags: list[str] | None = None) -> Any:
        chosen = _known_tags(tags)
        return None if chosen == [] else self._post("/resume_memory_occupation", {"tags": chosen})

    def pause(self, mode: str) -> Any:
        """Pause generation. "abort" ends the running requests, and "retract" and "in_place" keep them."""
        answer = self._post("/pause_generation", {"mode": mode})
        self._keeps_requests = mode != "abort"
        return answer

    def continue_generation(self) -> Any:
        self._keeps_requests = False
        answer = self._post("/continue_generation", {})
        self._register_once_serving()
        return answer

    def start_profile(
        self,
        output_dir: str | None = None,
        start_step: int | None = None,
        num_steps: int | None = None,
        activities: list[str] | None = None,
        profile_by_stage: bool = False,
        with_stack: bool | None = None,
        record_shapes: bool | None = None,
    ) -> None:
        body = dict(
            output_dir=output_dir,
            start_step=start_step,
            num_steps=num_steps,
            activities=activities,
            profile_by_stage=profile_by_stage,
            with_stack=with_stack,
            record_shapes=record_shapes,
        )
        self._call("POST", "/start_profile", json={name: value for name, value in body.items() if value is not None})

    def stop_profile(self) -> None:
        self._call("POST", "/stop_profile", json={})

    def init_weights_update_group(
        self,
        master_address: str,
        master_port: int,
        rank_offset: int,
        world_size: int,
        group_name: str,
        backend: str,
    ) -> Any:
        from megatron_rollout.device import on_gpu

        body = dict(
            master_address=master_address,
            master_port=master_port,
            rank_offset=rank_offset,
            world_size=world_size,
            group_name=group_name,
            backend=backend if on_gpu() else "gloo",
        )
        return self._post("/init_weights_update_group", body)

    def destroy_weights_update_group(self, group_name: str) -> Any:
        """Leave the group. It is no error if the server never joined it."""
        try:
            return self._post("/destroy_weights_update_group", {"group_name": group_name})
        except CallRefused as error:
            logger.info("%s", error)
            return None

    def update_from_distributed(
        self, names: Any, dtypes: Any, shapes: Any, weight_version: str | None, **options: Any
    ) -> Any:
        body = {
            "names": list(names),
            "dtypes": [str(dtype).removeprefix("torch.") for dtype in dtypes],
            "shapes": [list(shape) for shape in shapes],
            "weight_version": weight_version,
            **options,
        }
        return self._updated("/update_weights_from_distributed", body)

    def update_weights_from_tensor(
        self,
        serialized_named_tensors: list[str],
        load_format: str | None = None,
        flush_cache: bool = False,
        weight_version: str | None = None,
    ) -> Any:
        body = {
            "serialized_named_tensors": serialized_named_tensors,
            "load_format": load_format,
            "flush_cache": flush_cache,
            "weight_version": weight_version,
        }
        return self._updated("/update_weights_from_tensor", body)

    def update_weights_from_disk(
        self, model_path: str, load_format: str | None = None, weight_version: str | None = None
    ) -> Any:
        body = {"model_path": model_path, "load_format": load_format, "weight_version": weight_version}
        return self._updated("/update_weights_from_disk", body)

    def check_weights(self, action: str) -> Any:
        return self._post("/weights_checker", {"action": action})

    def update_weight_version(self, weight_version: str) -> Any:
        answer = self._post("/update_weight_version", {"new_version": weight_version, "abort_all_requests": False})
        self._took(weight_version)
        return answer

    def _updated(self, path: str, body: dict[str, Any]) -> Any:
        answer = self._post(path, body)
        self._took(body["weight_version"])
        self._register_once_serving()
        return answer

    def _took(self, version: str | int | None) -> None:
        if version is not None and self.node_rank == 0 and self._versions is not None:
            self._versions.took(int(version))

    def pull_weights(self, target_version: int) -> Any:
        raise Unsupported("deltas on disk are not supported: update weights by broadcast or from a full checkpoint")

    def get_remote_instance_transfer_engine_info(self, rank: int) -> Any:
        raise Unsupported("point-to-point transfers are not supported: update weights by broadcast")


def cell_token(args: Any) -> str | None:
    """Return the run's bearer token or None. Raises RuntimeError if it is still "auto"."""
    token = token_of(args)
    if token == "auto":
        raise RuntimeError("--rollout-http-token auto was not replaced by a token: the host was not prepared")
    return token or None


def free_ports(host: str, start: int, count: int) -> int:
    """Return the first of `count` consecutive free ports from `start` on, or raise OSError."""
    port, free = max(1, start), 0
    while port <= 65535:
        try:
            bind_socket(host, port).close()
        except OSError:
            free = 0
        else:
            free += 1
            if free == count:
                return port - count + 1
        port += 1
    raise OSError(f"no {count} consecutive free ports on {host} from {start} on")


def split_address(address: str) -> tuple[str, int]:
    """Split "host:port". An IPv6 host may be in brackets."""
    host, _, port = address.rpartition(":")
    bare = host.strip("[]")
    if ":" in bare:
        ipaddress.IPv6Address(bare)
    return bare, int(port)


def _hold(host: str, port: int) -> HeldPort:
    """Hold the port that the framework chose, or another one if it has been taken since."""
    try:
        return HeldPort(host, port)
    except OSError as error:
        held = HeldPort(host)
        logger.warning("%s; serving on %d instead", error, held.port)
        return held


def _known_tags(tags: list[str] | None) -> list[str] | None:
    return None if tags is None else [tag for tag in tags if tag != _GRAPH_TAG]


def _message(answer: httpx.Response) -> str:
    try:
        return str(answer.json()["message"])
    except (ValueError, KeyError, TypeError):
        return answer.text[:500]
