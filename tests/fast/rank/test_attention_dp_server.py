"""A server with attention DP behind its HTTP API: weight updates, LoRA, sleep, aborts, status and copies to a peer."""

import base64
import contextlib
import pickle
import random
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest
import torch
from dist_utils import wait_for
from megatron_ranks import build_rank, start_loop
from refit_payloads import _checksums
from safetensors.torch import load_file, save_file
from tiny_models import load_reference, logprobs, make_model

from trainer_hooks.frameworks.slime.rollouts.partial_response import updated

pytestmark = pytest.mark.e2e
WAIT_S = 120
_running = {}


def _start(rank, world, checkpoint, options):
    from megatron_rollout.distributed.ports import bind_socket
    from megatron_rollout.http.app import build_app, serve
    from megatron_rollout.http.leader import LeaderClient

    rollout = build_rank(checkpoint, tp=world, attention_dp=2, async_scheduling=True, **options)
    rollout.do_steps = lambda count: [rollout.engine.step() for _ in range(count)] and None
    _running["loop"] = start_loop(rollout)
    if rank == 0:
        _running["server"] = serve(build_app(LeaderClient(_running["loop"])), bind_socket("127.0.0.1"))
        return _running["server"].url


def _call(rank, world, command, arguments):
    return None if rank else _running["loop"].call(command, **arguments).result(WAIT_S)


def _stop(rank, world):
    if rank == 0:
        _running["loop"].abort(None)
        _running.pop("server").stop(WAIT_S)
        _running["loop"].call("exit")
    _running.pop("loop").join(WAIT_S)


class Server:
    def __init__(self, pool, http):
        self._pool, self.http = pool, http

    def call(self, command, **arguments):
        return self._pool.run(_call, command, arguments)[0]

    def post(self, path, **body):
        return self.http.post(path, json=body).raise_for_status().json()

    def generate(self, prompts, tokens=4, **body):
        sampling = {"max_new_tokens": tokens, "ignore_eos": True}
        return self.post("/generate", input_ids=prompts, sampling_params=sampling, return_logprob=True, **body)

    def check(self, model, **body):
        """Compare both groups with transformers, and expect a second sample to find the prefix of the first."""
        rng = random.Random(0)
        prompts = [rng.choices(range(120), k=20 + number) for number in range(3)]
        for cached, order in ((0, prompts), (16, prompts[1:])):
            for prompt, reply in zip(order, self.generate(order, **body), strict=True):
                found = [entry[0] for entry in reply["meta_info"]["output_token_logprobs"]]
                assert found == pytest.approx(logprobs(model, prompt, reply["output_ids"]), abs=1e-4)
                assert reply["meta_info"]["cached_tokens"] == cached


@contextlib.contextmanager
def _server(pool, checkpoint, **options):
    url, *_ = pool.run(_start, str(checkpoint), options)
    with httpx.Client(base_url=url, trust_env=False, timeout=WAIT_S) as http:
        try:
            yield Server(pool, http)
        finally:
            pool.run(_stop)


def _payload(tensors):
    return {"serialized_named_tensors": [base64.b64encode(pickle.dumps(tensors)).decode()]}


def _weights(checkpoint):
    return load_file(Path(checkpoint, "model.safetensors"))


def test_updates_adapters_and_sleep_reach_every_group(four_ranks, checkpoints, tmp_path):
    first, second = checkpoints["deepseek_v3"], make_model("deepseek_v3", tmp_path, seed=1)
    with _server(four_ranks, first, releasable_weights=True, kv_cache_management_mode="offload") as server:
        server.check(load_reference(first))
        server.post("/release_memory_occupation")
        server.post("/resume_memory_occupation")
        named = list(_weights(second).items())
        for bucket in (named[::2], named[1::2]):
            server.post("/update_weights_from_tensor", weight_version=1, **_payload(bucket))
        server.check(load_reference(second))
        assert server.call("checksum") == _checksums(dict(named))

        server.post("/update_weights_from_disk", model_path=str(first), weight_version=2)
        weights, matrices = {name: tensor.clone() for name, tensor in _weights(first).items()}, {}
        for name in (name for name in weights if name.endswith(("down_proj.weight", "o_proj.weight"))):
            a, b = 0.2 * torch.randn(4, weights[name].shape[1]), 0.2 * torch.randn(len(weights[name]), 4)
            matrices |= {name.replace("weight", "lora_A.weight"): a, name.replace("weight", "lora_B.weight"): b}
            weights[name] += b @ a
        config = {"r": 4, "lora_alpha": 4}
        server.post("/load_lora_adapter_from_tensors", lora_name="a", config_dict=config, **_payload(matrices))
        merged = make_model("deepseek_v3", tmp_path / "merged")
        save_file(weights, merged / "model.safetensors", metadata={"format": "pt"})
        server.check(load_reference(merged), lora_path="a")


def test_the_leader_sees_and_aborts_the_requests_of_all_groups(two_ranks, checkpoints):
    with _server(two_ranks, checkpoints["qwen3_moe"]) as server, ThreadPoolExecutor() as threads:
        server.post("/pause_generation", mode="in_place")
        replies = {}
        for rid in "ab":
            replies[rid] = threads.submit(server.generate, [3, 4], tokens=30, rid=rid)
            wait_for(lambda rid=rid: rid in server.post("/partial_responses", known={}))
        server.call("steps", count=6)
        info = server.http.get("/server_info").json()
        (load,) = info["internal_states"]
        assert (info["tp_size"], info["attention_dp_size"], info["max_running_requests"]) == (2, 2, 32)
        assert (load["num_running_reqs"], load["num_used_tokens"]) == (2, 2 * 16)
        copies = updated({}, server.post("/partial_responses", known={}))
        for rid in "ab":
            assert not server.call("flush_cache"), "at the second time, only the other group has a request"
            server.post("/abort_request", rid=rid)
            reply = replies[rid].result(WAIT_S)
            assert len(reply["output_ids"]) == 5
            logged = copies[rid].as_aborted()["meta_info"]["output_token_logprobs"]
            assert logged == reply["meta_info"]["output_token_logprobs"]
        assert server.call("flush_cache")


def test_a_replacement_copies_the_experts_of_all_groups(four_ranks, two_ranks, checkpoints):
    checkpoint = checkpoints["qwen3_moe"]
    with (
        _server(four_ranks, checkpoint) as sender,
        _server(two_ranks, checkpoint, load_weights=False) as receiver,
        ThreadPoolExecutor() as threads,
    ):
        plan = {"name": "copy"} | sender.call("offer_weights")
        plan |= receiver.call("expect_weights", host="127.0.0.1", timeout_s=WAIT_S)
        sent = threads.submit(sender.call, "send_weights", plan=plan, address="127.0.0.1")
        receiver.call("receive_weights", plan=plan, address="127.0.0.1")
        sent.result(WAIT_S)
        receiver.check(load_reference(checkpoint))
