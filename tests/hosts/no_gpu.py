"""Lets the unmodified trainers of Miles and slime run without GPUs, in float32 and on this machine alone.

Each hook runs when the module that it is about has been imported. They are there for who imports this module first, and in
every process with this folder on PYTHONPATH (`sitecustomize.py`): Ray's workers, too. In a process that sees a GPU the
trainer computes and sends there as it always does, in its own precision.
"""

from __future__ import annotations

import contextlib
import ctypes.util
import functools
import importlib
import importlib.util
import os
import sys
import types
from typing import Any
from unittest import mock

import wrapt

_find: Any = importlib.util.find_spec
_slime = _find("slime")
#: The host that this environment is for. slime's has the package miles, too; a folder named slime is no package.
HOST = "slime" if _slime and _slime.origin else "miles"
#: The package miles-rl is Miles as of May 2026, without its scripts.
PACKAGED = HOST == "miles" and not os.path.isdir(os.path.join(os.path.dirname(_find("miles").origin), "ray", "specs"))


def host_module(name: str) -> Any:
    return importlib.import_module(f"{HOST}.{name}")


@functools.cache  # not the answer that SGLang gets below
def on_gpu() -> bool:
    import torch

    return torch.cuda.is_available()


@wrapt.when_imported("torch")
def compile_nothing(torch: Any) -> None:
    """megatron-core and the hosts decorate functions while they are imported, which loads torch's compiler: half of the
    time that a process takes to start."""
    torch.compile = lambda model=None, **options: (lambda f: f) if model is None else model


@wrapt.when_imported("megatron.core")
def stand_in_for_cuda(_: Any) -> None:
    from megatron_rollout import device

    device.setup_process(threads=1)


@wrapt.when_imported(f"{HOST}.utils.misc")
def stay_on_this_machine(misc: Any) -> None:
    misc.get_current_node_ip = lambda: "127.0.0.1"


@wrapt.when_imported(f"{HOST}.utils.arguments")
def train_in_float32(arguments: Any) -> None:
    """The hosts know half precision only, in which two runs cannot be compared."""
    import torch

    if on_gpu():
        return
    parse = arguments.parse_args

    def parse_args(*given: Any, **options: Any) -> Any:
        parsed = parse(*given, **options)
        args = parsed[0] if isinstance(parsed, tuple) else parsed
        args.bf16, args.params_dtype = False, torch.float32
        return parsed

    arguments.parse_args = parse_args


@wrapt.when_imported("slime.utils.accelerator")
def register_cpu(accelerator: Any) -> None:
    """slime lets backends be added; Miles asks `torch.cuda`."""
    import torch
    from slime.utils.accelerator.torch_accelerator import TorchAccelerator

    class CPU(TorchAccelerator):
        name = device_type = "cpu"
        communication_backend_name = "gloo"

        def _module(self) -> Any:
            return torch.cpu

        def device(self, index: Any = None) -> torch.device:
            return torch.device("cpu")

        def current_device(self) -> str:
            return "cpu"

        def empty_cache(self) -> None: ...

        def mem_get_info(self, device: Any = None) -> tuple[int, int]:
            return (1 << 36, 1 << 36)  # with little memory free slime collects garbage before each collective

        def memory_allocated(self, device: Any = None) -> int:
            return 0

        memory_reserved = memory_allocated

    accelerator.register_accelerator("cpu", CPU, is_available=lambda: True)


@wrapt.when_imported("torch_memory_saver")
def stand_in_for_memory_saver(module: Any) -> None:
    if "torch_memory_saver" not in os.environ.get("LD_PRELOAD", ""):  # how the real one starts
        module.torch_memory_saver = Memory()


@wrapt.when_imported("torch_memory_saver.utils")
def preload_nothing(utils: Any) -> None:
    """Miles lets its train actors start with the real one, which they cannot where there is no driver."""
    if ctypes.util.find_library("cuda") is None:
        utils.get_binary_path_from_package = lambda name: ""


class Memory:
    """Nothing is given back, but whoever breaks torch_memory_saver's rule ends: only what is there can be paused, only what
    was paused can come back."""

    paused = False

    def pause(self, tag: str | None = None) -> None:
        self._set(True)

    def resume(self, tag: str | None = None) -> None:
        self._set(False)

    def _set(self, paused: bool) -> None:
        if self.paused == paused:
            print(f"torch_memory_saver: paused was {paused} already", file=sys.stderr, flush=True)
            os._exit(1)
        self.paused = paused

    def region(self, **options: Any) -> Any:
        return contextlib.nullcontext()

    def disable(self) -> Any:
        return contextlib.nullcontext()


@wrapt.when_imported("sglang.srt.utils.patch_torch")
def send_tensors_without_devices(patch_torch: Any) -> None:
    """SGLang changes which device a tensor says it is on when it goes to another process. Shared memory goes there by name:
    torch hands descriptors to relatives only."""
    import torch

    if not on_gpu():
        patch_torch.monkey_patch_torch_reductions = lambda: None
        torch.multiprocessing.set_sharing_strategy("file_system")


@wrapt.when_imported("sglang")
def do_without_its_kernels(_: Any) -> None:
    """SGLang looks for CUDA once, while it is imported, and wants its kernels then. A trainer needs none of them."""
    import torch

    if not on_gpu():
        return
    with mock.patch.object(torch.cuda, "is_available", lambda: False):
        for name in ("layers.quantization", "server_args", "utils", "weight_sync.tensor_bucket"):
            importlib.import_module(f"sglang.srt.{name}")


@wrapt.when_imported("slime.backends.sglang_utils.sglang_engine")
def say_what_is_given_back(module: Any) -> None:
    """To the file $GPU_MEMORY_LOG: calls that give a server's memory back or take it again, and the bytes that are free
    on the GPU before and after it."""
    import torch

    def logged(call: Any) -> Any:
        @functools.wraps(call)
        def wrapper(engine: Any, **tags: Any) -> Any:
            before = torch.cuda.mem_get_info()[0]
            answer = call(engine, **tags)
            with open(path, "a") as log:
                print(call.__name__, before, torch.cuda.mem_get_info()[0], *tags.get("tags", ()), file=log)
            return answer

        return wrapper

    if path := os.environ.get("GPU_MEMORY_LOG"):
        for name in ("release_memory_occupation", "resume_memory_occupation"):
            setattr(module.SGLangEngine, name, logged(getattr(module.SGLangEngine, name)))


@wrapt.when_imported("miles.utils.http_utils")
def say_what_is_asked(_: Any) -> None:
    """To the file $REQUEST_LOG: port, path and status of each request that Miles makes."""
    import httpx

    async def logged(client: Any, request: Any, **options: Any) -> Any:
        answer = await send(client, request, **options)
        with open(path, "a") as log:
            print(request.url.port, request.url.path, answer.status_code, file=log)
        return answer

    if path := os.environ.get("REQUEST_LOG"):
        send, httpx.AsyncClient.send = httpx.AsyncClient.send, logged


@wrapt.when_imported("miles.utils.replay_base")
def replay_as_slime_does(replay_base: Any) -> None:
    """megatron-core is patched for the routing replay of Miles; slime has a patch that says the same of its own."""
    if HOST != "slime":
        return
    from slime.utils import routing_replay

    manager = replay_base.routing_replay_manager
    manager.register_to_module = lambda router, name: routing_replay.register_routing_replay(router)
    manager.get_topk_fn = lambda topk, return_probs: routing_replay.get_routing_replay_compute_topk(topk)


@wrapt.when_imported("miles.utils.distributed_utils")
def push_weights_over_gloo(distributed_utils: Any) -> None:
    """Miles names NCCL there; slime asks its accelerator."""
    join = distributed_utils.init_process_group
    distributed_utils.init_process_group = lambda backend=None, **options: join(backend="gloo", **options)


@wrapt.when_imported("sglang.srt.server_args")
def add_launch_gate(server_args: Any) -> None:
    """Miles needs an SGLang with a gate before its launch, which no index has, and an option of later releases. Nothing is
    looked up on the missing GPU."""
    import dataclasses

    released = server_args.ServerArgs
    sizes = dict(tensor="tp", pipeline="pp", data="dp", expert="ep", attention_context="attn_cp", moe_data="moe_dp")
    later = {f"{name}_parallel_size": f"{short}_size" for name, short in sizes.items()}
    if HOST != "miles" or hasattr(released, "gated_launch_port"):
        return

    @dataclasses.dataclass
    class ServerArgs(released):
        gated_launch_port: int | None = None
        cuda_graph_backend_prefill: str | None = None

        def __post_init__(self) -> None:
            self.device = self.device or "cpu"

        @staticmethod
        def add_cli_args(parser: Any) -> None:
            released.add_cli_args(parser)
            parser.add_argument("--gated-launch-port", type=int)
            parser.add_argument("--cuda-graph-backend-prefill")
            for action in parser._actions:  # later releases name options as fields
                action.dest = later.get(action.dest, action.dest)
            known = {action.dest for action in parser._actions}  # Miles has options of the same names
            fields = [f for f in dataclasses.fields(released) if f.name not in known]
            parser.set_defaults(**{f.name: f.default for f in fields if f.default is not dataclasses.MISSING})

        @classmethod
        def from_cli_args(cls, args: Any) -> Any:
            return cls(**{field.name: getattr(args, field.name) for field in dataclasses.fields(cls)})

    server_args.ServerArgs = ServerArgs


@wrapt.when_imported("sglang.srt.entrypoints.openai")
def add_encoding(openai: Any) -> None:
    """Another module that only Miles' SGLang has."""
    name = f"{openai.__name__}.encoding_dsv4"
    if importlib.util.find_spec(name) is None:
        sys.modules[name] = openai.encoding_dsv4 = types.ModuleType(name)


if HOST == "miles":  # imports it for weights pushed from peer to peer; the package wants InfiniBand's libraries
    engine: Any = types.ModuleType("mooncake.engine")
    engine.TransferEngine = None
    sys.modules.update({"mooncake": types.ModuleType("mooncake"), "mooncake.engine": engine})
    updates = "miles.backends.megatron_utils.update_weight.update_weight_from_distributed.p2p"
    sys.modules[updates] = types.ModuleType(updates)
    sys.modules[updates].UpdateWeightP2P = None  # type: ignore[attr-defined]
