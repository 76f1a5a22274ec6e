"""The server that a script's options start. The framework's own code builds its command, and the server's reads it."""

import contextlib
import genericpath
import os
import shlex
from types import SimpleNamespace
from unittest import mock

from framework_modules import framework_module

from megatron_rollout.serve import args as server_args
from trainer_hooks.frameworks.slime.servers import process


class Started(Exception):
    """Carries a command line out of the code that would run it."""


def carry(command, *_):
    raise Started(command)


def command_of(start):
    """Return the server's flags in the command that `start` hands to `carry`."""
    try:
        start()
    except Started as started:
        words = list(map(str, started.args[0]))
        return words[words.index("megatron_rollout.serve") + 1 :]
    raise AssertionError("no server was started")


def start_first_worker(config):
    """Build the command as Miles' worker manager does."""
    specs = framework_module("ray.specs.entrypoint").compute_specs(config)
    spec = next(spec for spec in specs if hasattr(spec, "server_command"))
    scaling = framework_module("utils.args.configs.scaling").ScalingConfig.slice_from(config)
    gate = framework_module("ray.specs.inference").GATE_PORT_NAME
    names = "primary", "dist_init", "nccl", "engine_info_bootstrap", gate
    context = SimpleNamespace(
        args=spec.args,
        scaling=scaling,
        cell_index=0,
        worker_in_cell_index=0,
        num_workers_per_cell=spec.scheduling(scaling).num_workers_per_cell,
        local_gpu_ids=[0],
        self_addrs={name: SimpleNamespace(host="127.0.0.1", port=port) for port, name in enumerate(names, 1)},
        reachable_host="127.0.0.1",
    )
    carry(shlex.split(spec.launch_command(context)))


def _start_first_server(args):
    if hasattr(args, "frozen"):
        return start_first_worker(args.frozen)
    engine = framework_module("backends.sglang_utils.sglang_engine")
    place = dict(dist_init_addr="127.0.0.1:1", nccl_port=2, host="127.0.0.1", port=3, base_gpu_id=0)
    process.use_our_server(args, None)
    with mock.patch.object(process, "_spawn", carry):
        process.start_server(args, engine.ServerArgs(**engine._compute_server_args(args, 0, **place)[0]))


def options_of_server(args):
    """Return the parsed flags of a run's first server, or raise ConfigError. This changes the process."""
    # For the script, every path exists, and so no name is one of the Hub.
    with mock.patch.object(os.path, "exists", genericpath.exists):
        # --sglang-config may name the model again, by a path of the script's author.
        return server_args.parse([*command_of(lambda: _start_first_server(args)), "--model-path", args.hf_checkpoint])


@contextlib.contextmanager
def on_hopper(memory):
    """Let the server's option code see a GPU of so many bytes, and an MTP head if the model's family has one."""
    with (
        mock.patch.multiple("megatron_rollout.runtime.device", on_gpu=lambda: True, total_memory=lambda: memory),
        mock.patch("megatron_rollout.engine.speculation.support.HFReader"),
        mock.patch("megatron_rollout.model.weights.MTPWeightMap.shapes", return_value={}),
    ):
        yield
