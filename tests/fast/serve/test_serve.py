"""Test the standalone server without Ray: startup, shutdown, and use by the built-in trainer."""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import httpx
import pytest
from dist_utils import wait_for

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.distributed.ports import TOKEN_VARIABLE, answers, bind_socket
from megatron_rollout.driver import external
from megatron_rollout.driver.external import output_of, payload
from megatron_rollout.serve.supervisor import WATCH_S
from megatron_rollout.types import CellFailed, GenerationRequest, RolloutSpec, SamplingParams
from trainer_hooks.frameworks.servers.command import check_backend
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

START_S = 300.0
pytestmark = pytest.mark.timeout(900)


@contextlib.contextmanager
def server(checkpoint: Path, log: Path, *options: str) -> Iterator[subprocess.Popen[str]]:
    """Start a server process, which prints its URL once it is ready."""
    command = [sys.executable, "-m", "megatron_rollout.serve", "--hf-checkpoint", str(checkpoint), *options]
    with log.open("w") as errors:
        process = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=errors, text=True, env={**os.environ, TOKEN_VARIABLE: "secret"}
        )
    try:
        yield process
    finally:
        process.kill()
        process.wait(30)


def children(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def is_gone(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] in ("Z", "X")
    except OSError:
        return True


@pytest.fixture(scope="module")
def model(tmp_path_factory) -> Path:
    return make_checkpoint(tmp_path_factory.mktemp("model"), characters="abcdefghij", kind="llama", tied=False)


@pytest.mark.slow
def test_training_on_external_servers_and_their_shutdown(model, tmp_path):
    """`--rollout-backend sglang`, with two of our own servers in the place of SGLang's, one of them with TP 2."""
    prompts = tmp_path / "prompts.jsonl"
    prompts.write_text("".join(json.dumps({"input": a + b}) + "\n" for a in "abcd" for b in "efgh"))
    (tmp_path / "my_rewards.py").write_text(
        "def share_of_a(args, sample):\n    return sample.response.count('a') / args.rollout_max_response_len\n"
    )
    common = ["--rollout-kv-cache-gb", "0.01"]
    with (
        server(model, tmp_path / "a.log", *common) as first,
        server(model, tmp_path / "b.log", *common, "--tensor-model-parallel-size", "2") as second,
    ):
        a, b = (process.stdout.readline().strip() for process in (first, second))
        assert a and b, [(tmp_path / log).read_text()[-2000:] for log in ("a.log", "b.log")]
        assert httpx.get(f"{a}/health").status_code == 200
        assert httpx.post(f"{a}/generate", json={"input_ids": [4]}).status_code == 401
        options = (
            f"--rollout-backend sglang --rollout-external-engine-addrs {a} {b.removeprefix('http://')}"
            f" --hf-checkpoint {model} --prompt-data {prompts} --custom-rm-path my_rewards.share_of_a"
            f" --rollout-batch-size 8 --n-samples-per-prompt 4 --num-rollout 2 --rollout-max-response-len 6 --lr 1e-3"
            f" --output-dir {tmp_path / 'run'}"
        )
        path = os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])
        ended = subprocess.run(
            [sys.executable, "-m", "trainer_hooks.trainer", *options.split()],
            env={**os.environ, TOKEN_VARIABLE: "secret", "PYTHONPATH": path},
            capture_output=True,
            text=True,
            timeout=600,
        )
        assert ended.returncode == 0, ended.stdout[-3000:] + ended.stderr[-3000:]
        metrics = [json.loads(line) for line in (tmp_path / "run" / "metrics.jsonl").read_text().splitlines()]
        assert [m["weight_version"] for m in metrics] == [2, 3]
        assert max(m["train/train_rollout_logprob_abs_diff"] for m in metrics) <= 1e-4
        for url in (a, b):  # The servers outlive the run and keep its last weights.
            headers = {"Authorization": "Bearer secret"}
            assert httpx.get(f"{url}/model_info", headers=headers).json()["weight_version"] == "3"

        ranks = children(first.pid)
        assert len(ranks) == 1
        first.send_signal(signal.SIGKILL)
        wait_for(lambda: all(map(is_gone, ranks)))

        ranks = children(second.pid)
        assert len(ranks) == 2
        os.kill(ranks[1], signal.SIGKILL)
        assert second.wait(120) == 1
        wait_for(lambda: all(map(is_gone, ranks)))
        assert (tmp_path / "b.log").read_text().endswith("error: rank 1 is gone (signal SIGKILL)\n")


@pytest.mark.parametrize("follows", [True, False])
@pytest.mark.e2e
def test_a_server_can_be_told_to_exit_with_its_parent(model, follows):
    """This also holds during startup, and with a shell in between as in Miles."""
    command = [sys.executable, "-m", "megatron_rollout.serve", "--model-path", str(model), "--tp", "2"]
    command += ["--rollout-kv-cache-gb", "0.01", *["--end-with-parent"] * follows]
    shell = subprocess.Popen(["sh", "-c", f"{shlex.join(command)}; true"])
    (server,) = wait_for(lambda: children(shell.pid), START_S)
    ranks = wait_for(lambda: len(found := children(server)) == 2 and found, START_S)
    shell.kill()
    shell.wait()
    if not follows:
        time.sleep(2 * WATCH_S)
        assert not any(map(is_gone, [server, *ranks]))
        os.kill(server, signal.SIGTERM)
    wait_for(lambda: all(map(is_gone, [server, *ranks])))


@pytest.mark.slow
def test_a_cell_over_two_machines_starts_when_its_gate_opens(model, tmp_path, monkeypatch, caplog):
    host = "[::1]" if Path("/proc/net/if_inet6").exists() and Path("/proc/net/if_inet6").read_text() else "127.0.0.1"
    with bind_socket(host) as one, bind_socket(host) as other:
        gate, meeting = one.getsockname()[1], other.getsockname()[1]
    options = f"--tp 2 --nnodes 2 --host {host} --dist-init-addr {host}:{meeting} --gated-launch-port {gate}".split()
    # The GPUs of two nodes never have quite the same memory. These caches are small enough to overflow.
    caches = [["--rollout-kv-cache-gb", size] for size in ("0.0003", "0.00033")]
    monkeypatch.delenv("NCCL_CUMEM_ENABLE", raising=False)
    with (
        server(model, tmp_path / "b.log", *options, *caches[0], "--node-rank", "1") as follower,
        server(model, tmp_path / "a.log", *options, *caches[1]) as leader,
        httpx.Client(headers={"Authorization": "Bearer secret"}, timeout=60, trust_env=False) as client,
    ):
        wait_for(lambda: answers((host.strip("[]"), gate)), START_S)
        time.sleep(2 * WATCH_S)
        assert children(leader.pid) == children(follower.pid) == []
        client.post(f"http://{host}:{gate}/gate/activate").raise_for_status()
        assert (url := leader.stdout.readline().strip()), (tmp_path / "a.log").read_text()[-2000:]
        asked = {"input_ids": [4], "sampling_params": {"max_new_tokens": 3, "ignore_eos": True}}
        assert len(client.post(f"{url}/generate", json=asked).json()["output_ids"]) == 3
        asked["input_ids"] = [[4 + i % 8] * 20 for i in range(64)]
        asked["sampling_params"]["max_new_tokens"] = 20
        assert [len(one["output_ids"]) for one in client.post(f"{url}/generate", json=asked).json()] == [20] * 64
        assert b"NCCL_CUMEM_ENABLE=0" in Path(f"/proc/{children(follower.pid)[0]}/environ").read_bytes()
        check_backend(url, "secret")
        assert "NCCL" not in caplog.text
        monkeypatch.setattr("megatron_rollout.runtime.device.nccl_version", lambda: 1)
        check_backend(url, "secret")
        assert "the trainer has NCCL 1, the server at" in caplog.text
        follower.kill()
        assert leader.wait(120) == 1, "a host looks at the first machine alone"


@pytest.mark.e2e
def test_a_failed_start_prints_its_cause_in_one_line(tmp_path):
    command = [sys.executable, "-m", "megatron_rollout.serve", "--hf-checkpoint"]
    ended = subprocess.run([*command, str(tmp_path)], capture_output=True, text=True, timeout=START_S)
    assert ended.returncode == 1
    assert ended.stderr.splitlines()[-1].startswith("error: ") and str(tmp_path) in ended.stderr


def test_samples_round_trip_through_the_sglang_api():
    """A resumed sample sends what it has as part of its prompt, and only the rest is generated."""
    sampling = SamplingParams(temperature=0.5, max_new_tokens=8, seed=1 << 40, stop=("x",))
    request = GenerationRequest("r", (1, 2), sampling, output_ids=(3,), logprobs=(-0.5,), weight_versions=((0, 4),))
    sent = payload(request)
    assert sent["input_ids"] == [1, 2, 3] and sent["sampling_params"]["max_new_tokens"] == 7
    assert 0 <= sent["sampling_params"]["sampling_seed"] < 1 << 31
    meta = {
        "finish_reason": {"type": "stop", "matched": "x"},
        "output_token_logprobs": [[-1.0, 5, None], [-2.0, 6, None]],
        "weight_version": "7",
    }
    output = output_of(request, {"text": "", "meta_info": meta})
    assert output.output_ids == (3, 5, 6) and output.logprobs == (-0.5, -1.0, -2.0)
    assert output.weight_versions == ((0, 4), (1, 7)) and output.matched_stop == "x"
    meta["weight_versions"] = [{"version": "7", "start": 0, "end": 1}, {"version": "8", "start": 1, "end": 2}]
    assert output_of(request, {"text": "", "meta_info": meta}).weight_versions == ((0, 4), (1, 7), (2, 8))
    meta["routed_experts"] = "AQAAAA=="
    assert output_of(request, {"text": "", "meta_info": meta}).routed_experts == b"\1\0\0\0"
    with pytest.raises(KeyError):
        output_of(request, {"meta_info": {"finish_reason": {"type": "stop"}}})


@pytest.mark.e2e
def test_a_hung_external_server_is_reported_dead(monkeypatch: pytest.MonkeyPatch) -> None:
    """A hung server keeps its connections open. A slow but healthy one is not reported."""
    monkeypatch.setattr(external, "_QUIET_S", 0.0)
    hangs, over = threading.Event(), threading.Event()
    aborted = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            if self.path == "/generate":
                over.wait()
            aborted.append(body["rid"])
            self.do_GET()

        def do_GET(self) -> None:
            if hangs.is_set() and self.path == "/health_generate":
                over.wait()
            self.send_response(200)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        engine = external.ExternalEngine(f"127.0.0.1:{server.server_port}")
        engine.submit([GenerationRequest("r", (1,), SamplingParams())])
        try:
            assert engine.collect(0.1) == []
            engine.abort(["a", "b"])
            assert aborted == ["a", "b"]
            monkeypatch.setattr(external, "_HEALTH_S", 1.0)
            hangs.set()
            (failed,) = engine.collect(0.1)
            with pytest.raises(TimeoutError):  # The same server does not count as its own replacement.
                engine.start_rollout(RolloutSpec("", EngineConfig()), cell=0, timeout_s=0.1)
        finally:
            over.set()
            server.shutdown()
    assert isinstance(failed, CellFailed) and engine.url in failed.cause and "ReadTimeout" in failed.cause
