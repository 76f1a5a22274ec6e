"""`compare` starts servers from a script's options, and leaves no process behind."""

import asyncio
import json
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import stand_in_server
import torch
from dist_utils import wait_for

from megatron_rollout.serve.args import parser as server_parser
from trainer_hooks.compare.budget import Budget
from trainer_hooks.compare.cli import main, parser
from trainer_hooks.compare.client import Client
from trainer_hooks.compare.engines import by_name, engines_of
from trainer_hooks.compare.report import shared_text
from trainer_hooks.compare.servers import free_ports
from trainer_hooks.frameworks.servers.port_claims import claim_free_port
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint


def engines(*words, gpus=8):
    args, rest = parser().parse_known_args(["0.pt", "--hf-checkpoint", "MODEL", *words])
    return engines_of(args, by_name(rest), gpus)


def test_each_engine_gets_the_scripts_options_and_a_variant_changes_only_its_own():
    script = """--rollout-num-gpus-per-engine 4 --sglang-mem-fraction-static=0.7 --sglang-cuda-graph-bs 1 2
        --rollout-max-requests 64 --router-policy round_robin --sglang-router-port 1 --rollout-python /opt/python"""
    variant = "megatron --rollout-num-gpus-per-engine 1 --rollout-drafts --sglang-mem-fraction-static 0.8"
    sglang, megatron, changed = engines(*script.split(), "--variant", variant)
    assert [(one.servers, one.concurrency) for one in (sglang, megatron, changed)] == [(2, 1024), (2, 1024), (8, 4096)]
    assert "--rollout-max-requests" not in sglang.flags and sglang.router_flags == ["--policy", "round_robin"]
    for engine, expected in ((megatron, (4, 4, 0.7, False)), (changed, (1, 1, 0.8, True))):
        command = engine.server_command(1, 30000, 30001, seed=1)
        args, rest = server_parser().parse_known_args(command[command.index("megatron_rollout.serve") + 1 :])
        assert (args.tp_size, args.base_gpu_id, args.mem_fraction_static, args.rollout_drafts) == expected
        assert args.max_running_requests == 64 and "/opt/python" in command
        assert rest == ["--skip-server-warmup", "--enable-metrics", "--cuda-graph-bs", "1", "2"]
    assert " ".join(changed.script_options) == (
        "--rollout-backend megatron --rollout-python /opt/python --rollout-num-gpus-per-engine 1 "
        "--sglang-mem-fraction-static 0.8 --sglang-cuda-graph-bs 1 2 --router-policy round_robin "
        "--rollout-max-requests 64 --rollout-drafts"
    )


def test_only_sglang_gets_a_block_drafter():
    sglang, megatron = engines("--sglang-speculative-algorithm", "DSPARK", "--sglang-speculative-draft-model-path", "D")
    assert {"DSPARK", "D"} <= set(sglang.flags) and not {"DSPARK", "D"} & set(megatron.flags)


def test_eight_servers_and_their_router_get_ports_that_sglang_accepts_and_nobody_else_has():
    """SGLang 0.5.15 checks its port plus 10,000. With attention DP, it binds seven ports from --dist-init-addr on."""
    with socket.create_server(("127.0.0.1", free_ports(1)[0] + 3)) as taken:
        router, *ports = free_ports(1 + 8)
        used = [taken.getsockname()[1], router, router + 1]
    for number, port in enumerate(ports):
        given = by_name(engines()[0].server_command(number, port, port + 1, seed=1))
        meeting = int(given["--dist-init-addr"][0].rpartition(":")[2])
        used += [int(given["--port"][0]), int(given["--nccl-port"][0]), *range(meeting, meeting + 7)]
    assert len(set(used)) == 3 + 8 * 9 and min(used) >= 15000 and max(used) < 32768
    program = "from trainer_hooks.compare.servers import free_ports; print(*free_ports(9))"
    others = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stdout.split()
    assert len(others) == 9 and not {*map(int, others)} & {*used}
    # A training job on the same node asks for single ports, and must not get one from the middle of a block.
    program = f"from {claim_free_port.__module__} import claim_free_port; print(claim_free_port(int, {router}))"
    single = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stdout
    assert int(single) not in used


def test_keys_and_paths_of_the_script_stay_out_of_the_report():
    script = """--router-api-key SECRET --sglang-ssl-keyfile-password SECRET --router-prometheus-host 0.0.0.0
        --rollout-python /home/me/python --sglang-chat-template /home/me/chat.jinja"""
    both = engines(*script.split())
    assert not both[0].router_flags and "SECRET" not in both[0].flags
    shared = shared_text({one.name: " ".join(one.script_options) for one in both})
    assert "SECRET" not in shared and "/home" not in shared
    assert "--rollout-python PATH2" in shared and shared.count("--sglang-chat-template PATH1") == 2


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--variant", "vllm"], "must begin with sglang or megatron"),
        (["--variant", "sglang --rollout-drafts"], "only megatron takes"),
        (["--variant", "megatron --kv-cache-dtype fp8_e4m3"], "those of SGLang begin with --sglang-"),
        (["--variant", "megatron --rollout-temperature 0.5"], "not a server option"),
        (["--variant", "megatron --rollout-num-gpus-per-engine 0"], "must be an integer >= 1"),
        (["--rollout-num-gpus-per-engine", "16"], "for servers on several nodes, give --url"),
        (["--sglang-config", "a.yaml"], "start them yourself"),
        (["--url", "localhost:30000"], "NAME=http://HOST:PORT"),
        (["--no-sglang"], "at least two engines"),
    ],
)
def test_options_that_describe_no_comparison_are_rejected(words, message):
    with pytest.raises(ValueError, match=message):
        engines(*words)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--repeat", "5"], "did you mean --repeats?"),
        (["--time-budget", "0"], "must be a finite number > 0"),
        (["--report", "0.pt"], "is a directory or a dump"),
    ],
)
def test_a_mistake_gets_one_line_before_the_dump_is_read(words, message, capsys):
    assert main(["0.pt", *words]) == 2
    assert [message in line for line in capsys.readouterr().err.splitlines()] == [True]


@pytest.fixture
def command(tmp_path):
    """The command for two engines of stand-ins. The model's path is on the command line of all their processes."""
    torch.save({"samples": stand_in_server.StandIn().record()}, tmp_path / "0.pt")
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nexec {sys.executable} {stand_in_server.__file__} "$@"\n')
    python.chmod(0o755)
    options = f"--hf-checkpoint {tmp_path}/model --sglang-python {python} --rollout-python {python} --repeats 2"
    return [str(tmp_path / "0.pt"), *options.split(), "--report", str(tmp_path / "report.json")]


def processes_of(directory):
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            if f"--model-path\0{directory}".encode() in path.read_bytes():
                found.append(int(path.parent.name))
        except OSError:
            pass
    return found


@pytest.mark.e2e
def test_engines_take_alternating_turns_and_a_slowed_one_comes_last(command, tmp_path, capsys):
    slowed = "megatron --sglang-token-s 0.05"
    assert main([*command, "--rollouts-per-start", "1", "--variant", slowed]) == 0
    starts = [line.partition(": ")[2] for line in capsys.readouterr().err.splitlines() if " starts " in line]
    order = [line.partition(" starts")[0] for line in starts]
    assert order == [slowed, "megatron", "sglang", "sglang", "megatron", slowed]
    entries = json.loads((tmp_path / "report.json").read_text())["engines"]
    assert min(entries, key=lambda name: entries[name]["ratio"]) == slowed
    assert not list(tmp_path.glob("*.log"))
    assert processes_of(tmp_path) == []


@pytest.mark.e2e
def test_a_server_that_dies_gets_one_line_with_its_error(command, tmp_path, capsys):
    assert main([*command, "--sglang-dies-at", "20"]) == 1
    output = capsys.readouterr()
    assert output.err.splitlines()[-2].startswith(
        "error: megatron: server 0 has exited with status 3: RuntimeError: CUDA"
    )
    assert output.err.count("error: megatron") == 1
    assert output.out == "There is no winner, because megatron has failed in the first round.\n"
    assert processes_of(tmp_path) == []


@pytest.mark.e2e
def test_a_death_in_the_last_round_leaves_the_earlier_one_and_the_servers_log(command, tmp_path, capsys):
    assert main([*command, "--no-rollout-drafts", "--sglang-dies-at", "20", "--sglang-dies-with-seed", "1001"]) == 1
    output, log = capsys.readouterr(), tmp_path / "report-server-0.log"
    assert "warning: only 1 of 2 rounds have finished" in output.out and str(log) in output.err
    report = json.loads((tmp_path / "report.json").read_text())
    assert report["groups_by_round"] == [3]
    assert [len(entry["rounds"][0]["seconds_by_rollout"]) for entry in report["engines"].values()] == [2, 2]
    assert log.read_text() == "The stand-in starts.\nRuntimeError: CUDA error: an illegal memory access\n"


@pytest.mark.e2e
def test_a_server_that_hangs_leaves_its_log(command, tmp_path, monkeypatch):
    """The budget ends when the warm-up begins, however long the start has taken."""
    timeouts, timeout = [], asyncio.timeout
    monkeypatch.setattr(asyncio, "timeout", lambda seconds: timeouts.append(timeout(seconds)) or timeouts[-1])

    async def hang(*_, **__):
        monkeypatch.setattr(Budget, "left_s", 0.0)
        timeouts[0].reschedule(0)
        await asyncio.sleep(600)

    monkeypatch.setattr(Client, "replay", hang)
    assert main(command) == 2
    assert (tmp_path / "report-server-0.log").read_text() == "The stand-in starts.\n"


@pytest.mark.e2e
@pytest.mark.parametrize("how", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_no_process_outlives_the_command(command, tmp_path, how):
    words = [sys.executable, "-m", "trainer_hooks", "compare", *command, "--sglang-token-s", "100"]
    with subprocess.Popen(words, stderr=subprocess.PIPE, text=True, preexec_fn=_allow_ctrl_c) as process:
        assert any("warms up" in line for line in process.stderr)
        assert len(processes_of(tmp_path)) >= 2
        process.send_signal(how)
        if how == signal.SIGINT:
            assert (process.stderr.read(), process.wait(), processes_of(tmp_path)) == ("interrupted\n", 130, [])
    wait_for(lambda: not processes_of(tmp_path))


def _allow_ctrl_c():
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # A shell's background jobs ignore it.


@pytest.mark.slow
def test_our_own_servers_behind_a_real_router_give_the_logprobs_of_transformers(tmp_path):
    from transformers import AutoModelForCausalLM

    checkpoint = make_checkpoint(tmp_path / "model", characters=stand_in_server.LETTERS[:60], max_positions=256)
    model = AutoModelForCausalLM.from_pretrained(checkpoint)
    samples = stand_in_server.StandIn().record()
    for sample in samples:
        sample["tokens"][0] = 63  # The likeliest tokens are then the whole vocabulary, so the temperature is exact.
        tokens = torch.tensor(sample["tokens"])
        logprobs = (model(tokens[None]).logits[0, :-1] / 0.8).log_softmax(-1).gather(1, tokens[1:, None])
        sample.update(rollout_log_probs=logprobs[-sample["response_length"] :, 0].tolist(), response=None)
    torch.save({"samples": samples}, tmp_path / "0.pt")
    options = f"""{tmp_path}/0.pt --hf-checkpoint {checkpoint} --no-sglang --rollout-num-gpus 2 --rollout-temperature 0.8
        --rollout-kv-cache-gb 0.01 --repeats 1 --report {tmp_path}/report.json"""
    assert main([*options.split(), "--variant", "megatron --rollout-num-gpus-per-engine 2"]) == 0
    report = json.loads((tmp_path / "report.json").read_text())
    assert [entry["servers"] for entry in report["engines"].values()] == [2, 1]
    for entry in report["engines"].values():
        assert entry["logprob_diff"] < 1e-4 and entry["server"]["backend"] == "megatron"
    assert processes_of(tmp_path) == []
