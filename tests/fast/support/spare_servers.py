"""A scenario for CPU and GPU tests: a warm spare becomes a server and copies the weights of a running one."""

import contextlib
import os
import signal
from argparse import ArgumentParser
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest
from dist_utils import find_free_port, wait_for

from megatron_rollout.runtime.ray_utils import process_stat
from trainer_hooks.frameworks.options.args import add_launcher_arguments
from trainer_hooks.frameworks.servers.command import server_command
from trainer_hooks.frameworks.slime.servers.process import Server, StandbyServer
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint


def children(pid):
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def check_takeover_and_copy(directory, sender_tp=1, **shape):
    args = add_launcher_arguments(ArgumentParser()).parse_args(
        ["--rollout-kv-cache-gb", "0.05", "--rollout-max-requests", "4"]
    )
    args.hf_checkpoint = str(make_checkpoint(directory, characters="abcdefghij", tied=False, **shape))
    with contextlib.ExitStack() as stack:

        def start(standby=None, **options):
            port = find_free_port()
            server = Server(server_command(args), {"model_path": args.hf_checkpoint, "port": port, **options}, standby)
            stack.callback(os.kill, server.pid, signal.SIGKILL)
            server.wait_until_healthy(url := f"http://127.0.0.1:{port}", None)
            assert "libtorch" not in Path(f"/proc/{server.pid}/maps").read_text()
            return server, stack.enter_context(httpx.Client(base_url=url, timeout=300, trust_env=False))

        standby = StandbyServer(args, 1)
        stack.callback(standby.process.kill)
        warm = wait_for(lambda: children(standby.process.pid))
        sender, old = start(tp_size=sender_tp)
        receiver, new = start(standby, load_format="dummy", base_gpu_id=sender_tp)
        assert children(receiver.pid) == warm, "the warm rank has exited, as it does if it holds GPU memory"
        with pytest.raises(RuntimeError, match="no refit has loaded weights"):
            receiver.call("offer_weights", 60)
        old.post("/update_weight_version", json={"new_version": "7"}).raise_for_status()
        plan = {"name": "copy"} | sender.call("offer_weights", 60)
        plan |= receiver.call("expect_weights", 60, host="127.0.0.1", timeout_s=120)
        with ThreadPoolExecutor(1) as pool:
            sent = pool.submit(sender.call, "send_weights", 300, plan=plan, address="127.0.0.1")
            receiver.call("receive_weights", 300, plan=plan, address="127.0.0.1")
            sent.result()
        assert receiver.call("checksum", 60) == sender.call("checksum", 60)
        for client in (old, new):
            answer = client.post("/generate", json={"input_ids": [4, 5], "sampling_params": {"max_new_tokens": 2}})
            assert answer.json()["meta_info"]["weight_version"] == "7"
    wait_for(lambda: process_stat(warm[0]) is None)
