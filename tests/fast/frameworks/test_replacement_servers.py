"""Only the servers that the supervisor starts wait for their first weights."""

import argparse
import ssl
from dataclasses import dataclass

from megatron_rollout.serve.args import make_settings, parser
from trainer_hooks.cells.supervision.hardware import Slot
from trainer_hooks.frameworks.options.args import add_launcher_arguments
from trainer_hooks.frameworks.servers.command import server_command
from trainer_hooks.frameworks.slime.servers.actors import ActorServer
from trainer_hooks.frameworks.slime.servers.process import server_client


@dataclass
class Group:
    args: object
    pg: tuple
    all_engines: list
    router_ip: str = "router"
    gpu_offset: int = 0
    nodes_per_engine: int = 1


def awaits_weights(args):
    command = server_command(args)
    flags = command[command.index("megatron_rollout.serve") + 1 :]
    return make_settings(parser().parse_args(["--model-path", "model", *flags])).await_weights


def test_a_replacement_awaits_weights():
    parsed = argparse.ArgumentParser()
    add_launcher_arguments(parsed)
    args = parsed.parse_args([])
    group = Group(args, (None, [0], [0]), [None])
    server = ActorServer(None, group, slice(0, 1), [], joined=False)
    assert awaits_weights(server._group_on([Slot("group", 0, gpu=0)]).args)
    assert not awaits_weights(group.args)


def test_a_client_for_a_server_of_the_run_loads_no_certificates(monkeypatch):
    """The supervisor makes one for every reading of a weight version, and loading them takes about 0.1 s of CPU time."""
    loads = []
    monkeypatch.setattr(ssl.SSLContext, "load_verify_locations", lambda *given, **named: loads.append(given))
    with server_client("http://127.0.0.1:1", "secret", 1.0) as client:
        assert client.headers["Authorization"] == "Bearer secret"
    assert not loads
