"""SGLang 1.0.1's launcher starts our server, and its flags and request classes fit ours. Needs $SGLANG_PYTHON."""

import asyncio
import base64
import json
import os
import pickle
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
import torch
from safetensors.torch import load_file
from stand_in_server import VOCABULARY, StandIn

from megatron_rollout.http import control
from megatron_rollout.http.protocol import parse
from megatron_rollout.serve.args import option_problems, parser
from megatron_rollout.serve.ignored_flags import HARMLESS
from megatron_rollout.serve.sglang_plugin import VARIABLE
from tests.fast.http_api.sglang_requests import RECORD, request_fields
from trainer_hooks.compare import cli as compare
from trainer_hooks.compare.client import Client, ServerError
from trainer_hooks.compare.engines import by_name, engines_of
from trainer_hooks.compare.recording import read_recording


@pytest.fixture(scope="module")
def sglang(python_of):
    return python_of("SGLANG_PYTHON")


@pytest.fixture(scope="module")
def surface(sglang):
    output = subprocess.check_output([sglang, Path(__file__).with_name("sglang_surface.py")], text=True, timeout=200)
    return json.loads(output.splitlines()[-1])


def test_the_launcher_starts_our_server_which_takes_sglangs_requests(sglang, surface, serve, checkpoint):
    flags = ["--model-path", checkpoint, "--skip-server-warmup", "--trust-remote-code", "--enable-memory-saver"]
    weights = pickle.dumps(list(load_file(checkpoint / "model.safetensors").items()))
    filled = {"CHECKPOINT": str(checkpoint), "WEIGHTS": [base64.b64encode(weights).decode()]}
    with serve(sglang, "-m", "sglang.launch_server", *flags, **{VARIABLE: sys.executable}) as (process, url):
        assert b"megatron_rollout.serve" in Path(f"/proc/{process.pid}/cmdline").read_bytes()
        with httpx.Client(base_url=url, trust_env=False, timeout=60) as http:
            info = http.get("/server_info").json()
            assert info["backend"] == "megatron" and info["max_draft_tokens"] > 0
            failed = {}
            for route, body in surface["requests"].items():
                if route.startswith("/"):
                    body = {name: filled.get(str(value), value) for name, value in body.items()}
                    if (reply := http.post(route, json=body)).status_code != 200:
                        failed[route] = reply.text
            assert failed == {}
            meta = http.post("/generate", json=surface["requests"]["/generate"]).json()["meta_info"]
            assert meta["completion_tokens"] > 0 and meta["weight_version"] == "2"


@pytest.mark.parametrize("name", ["InitGroup", "Bucket"])
def test_the_requests_that_need_a_trainer_are_valid(surface, name):
    model, body = getattr(control, name), surface["requests"][name]
    assert parse(model, body).model_fields_set == model.model_fields.keys() <= body.keys()


def test_the_record_of_sglangs_request_classes_is_current(sglang):
    find = "import importlib.util; print(importlib.util.find_spec('sglang').origin)"
    package = Path(subprocess.check_output([sglang, "-c", find], text=True, timeout=60).strip()).parent
    assert request_fields(package) == json.loads(RECORD.read_text())


def test_a_flag_that_we_implement_has_all_of_sglangs_spellings(surface):
    ours = parser()._option_string_actions
    shared = [names for names in surface["flags"].values() if ours.keys() & names]
    assert len(shared) > 30
    assert [name for names in shared for name in names if name not in ours] == []


def test_every_flag_is_implemented_ignored_with_a_warning_or_rejected(surface, caplog):
    ours = parser()._option_string_actions
    for flag in surface["flags"].keys() - ours.keys():
        caplog.clear()
        assert bool(option_problems({flag[2:]: None})) != ("has no effect" in caplog.text), flag
    ignored = [flag for flag in surface["flags"] if flag[2:].startswith(HARMLESS)]
    assert len(ignored) > 100


@pytest.mark.parametrize(
    ("python", "flags", "message"),
    [("/missing/python", [], "not an executable file"), (sys.executable, ["--quantization", "awq"], "--quantization")],
)
def test_a_failure_stops_the_start(sglang, checkpoint, python, flags, message):
    command = [sglang, "-m", "sglang.launch_server", "--model-path", checkpoint, *flags]
    done = subprocess.run(command, env=os.environ | {VARIABLE: python}, capture_output=True, text=True, timeout=200)
    assert done.returncode == 1 and message in done.stderr.splitlines()[-1]


def test_sglang_takes_the_requests_and_the_command_lines_of_compare(sglang, tmp_path):
    server = StandIn()
    samples = [sample | {"rollout_top_p_token_ids": [1]} for sample in server.record(temperature=0.8)]
    torch.save({"samples": samples}, tmp_path / "0.pt")
    sampling = (
        "--rollout-temperature 0.8 --rollout-top-p 0.99 --rollout-top-k 60 --rollout-stop x --rollout-stop-token-ids 3"
    )

    async def with_the_other_fields():
        async with Client(server.url, routed_experts=True, seeded=True) as client:
            with pytest.raises(ServerError, match="no routed experts"):
                await client.replay(read_recording(tmp_path / "0.pt").episodes, {})

    with server.serving():
        options = f"--url a={server.url} --url b={server.url} --repeats 1 --report {tmp_path}/report.json {sampling}"
        assert compare.main([str(tmp_path / "0.pt"), *options.split()]) == 0
        asyncio.run(with_the_other_fields())
    bodies = [call["body"] for call in server.calls if call["route"] == "/generate"]
    fields = {name for body in bodies for name in (*body, *body["sampling_params"])}
    assert {"custom_params", "top_logprobs_num", "return_text_in_logprobs", "sampling_seed"} < fields
    script = """0.pt --hf-checkpoint MODEL --rollout-num-gpus-per-engine 4 --sglang-pp-size 2 --use-rollout-routing-replay
        --sglang-mem-fraction-static 0.7 --rollout-max-requests 64"""
    variant = "sglang --rollout-num-gpus-per-engine 2 --sglang-kv-cache-dtype fp8_e4m3"
    args, rest = compare.parser().parse_known_args([*script.split(), "--variant", variant])
    commands = [one.server_command(1, 30000, 30001, 1) for one in engines_of(args, by_name(rest), 8)[::2]]
    flags = [command[command.index("sglang.launch_server") + 1 :] for command in commands]
    given = json.dumps({"bodies": bodies, "commands": flags, "vocab_size": VOCABULARY})
    checker = [sglang, Path(__file__).with_name("sglang_accepts.py")]
    parsed = json.loads(subprocess.check_output(checker, input=given, text=True, timeout=200).splitlines()[-1])
    names = ("base_gpu_id", "mem_fraction_static", "kv_cache_dtype", "enable_return_routed_experts")
    assert [[one[name] for name in names] for one in parsed] == [[4, 0.7, "auto", True], [2, 0.7, "fp8_e4m3", True]]
    assert [one.get("tp_size") or one["tensor_parallel_size"] for one in parsed] == [2, 1]
