"""A real server ends itself when it hangs or computes NaN, leaves no rank behind, and finishes its requests on SIGTERM."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from dist_utils import wait_for
from faulty_server import WAIT_S, FaultyServer
from tiny_models import load_reference, logprobs, make_model

from megatron_rollout.runtime.ray_utils import process_stat
from megatron_rollout.serve.exits import HUNG, NOT_FINITE

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]
#: Far above a step of the tiny models, even on a busy machine.
LIMIT_S = 5


@pytest.fixture(scope="module")
def checkpoints(tmp_path_factory):
    return {family: make_model(family, tmp_path_factory.mktemp(family)) for family in ("llama", "qwen3_moe")}


@pytest.fixture
def background():
    with ThreadPoolExecutor(2) as pool:
        yield pool.submit


def _assert_ends(server, status, cause):
    assert server.process.wait(WAIT_S) == status, server.errors[-3000:]
    assert not any(map(process_stat, server.ranks))
    report = server.last_report()
    assert report["status"] == status and cause in report["error"]
    assert server.errors.endswith(f"{report['stacks']}error: {report['error']}\n")
    return report["stacks"]


def test_only_a_hung_step_ends_the_server(checkpoints, tmp_path):
    with FaultyServer(tmp_path, checkpoints["llama"], f"--watchdog-timeout {LIMIT_S}") as server:
        server.fault(f"compile {LIMIT_S + 2}")
        assert server.generate().status_code == 200
        command = server.fault(f"slow {LIMIT_S + 2}")
        assert server.http.post("/flush_cache").status_code == 200 and not command.exists()
        server.fault("block")
        assert server.generate() is None
        stacks = _assert_ends(server, HUNG, f"no progress for {LIMIT_S} s while in a step (--watchdog-timeout)")
    assert "in blocked_in_a_kernel" in stacks


@pytest.mark.parametrize(
    ("family", "layout", "fault"),
    [
        ("llama", "--tp 2", "gil"),
        pytest.param("llama", "--pp 2", "stop", marks=pytest.mark.slow),
        pytest.param("qwen3_moe", "--tp 2 --attn-dp-size 2", "block", marks=pytest.mark.slow),
    ],
)
def test_one_hung_rank_of_two_ends_both(checkpoints, tmp_path, family, layout, fault):
    with FaultyServer(tmp_path, checkpoints[family], f"{layout} --watchdog-timeout {LIMIT_S}") as server:
        assert server.generate().status_code == 200
        if fault == "stop":
            os.kill(server.ranks[1], signal.SIGSTOP)
        else:
            server.fault(fault, rank=1)
        reply = server.generate(tokens=50)
        stacks = _assert_ends(server, HUNG, "--watchdog-timeout")
    assert reply is None or fault == "stop"  # That rank is continued, so that it can write its stacks.
    leader, follower = stacks.split("Rank 1, ")
    assert "step_loop.py" in leader and "step_loop.py" in follower
    assert ("in keep_the_gil" in follower) == (fault == "gil")


@pytest.mark.parametrize(
    ("family", "layout"),
    [
        ("llama", ""),
        pytest.param("llama", "--pp 2", marks=pytest.mark.slow),
        pytest.param("qwen3_moe", "--tp 2 --attn-dp-size 2", marks=pytest.mark.slow),
    ],
)
def test_a_server_that_computes_nan_sends_its_clients_elsewhere_and_ends(checkpoints, tmp_path, family, layout):
    """With attention DP, the first group stays healthy."""
    with FaultyServer(tmp_path, checkpoints[family], layout, STEP_S="0.05") as server:
        server.fault("nan", rank=-1)
        reply = server.generate(tokens=50, prompt=[[4, 5], [6, 7]])
        assert reply.status_code == 503 and "weight version 0 are not finite" in reply.text
        _assert_ends(server, NOT_FINITE, "even fixed prompts fail")


def test_sglangs_variables_reach_a_rank_that_dies_with_its_parent_even_if_it_hangs(checkpoints, tmp_path, background):
    variables = dict(
        SGLANG_HEALTH_CHECK_TIMEOUT="1", SGLANG_RETURN_ORIGINAL_LOGPROB="1", SGLANG_REQ_RUNNING_TIMEOUT="9"
    )
    with FaultyServer(tmp_path, checkpoints["llama"], **variables) as server:
        assert "SGLANG_REQ_RUNNING_TIMEOUT has no effect" in server.errors
        [[logprob, token, _]] = server.generate(1, temperature=0.001).json()["meta_info"]["output_token_logprobs"]
        [expected] = logprobs(load_reference(checkpoints["llama"]), [4, 5], [token])
        assert logprob == pytest.approx(expected, abs=1e-4)

        slow = server.fault("slow 4")
        running = background(server.generate)
        wait_for(lambda: not slow.exists())
        assert "within 1 s" in server.http.get("/health_generate").text
        assert running.result().status_code == 200

        hang = server.fault("gil")
        background(server.generate)
        wait_for(lambda: not hang.exists())
        time.sleep(0.5)
        server.process.kill()
        wait_for(lambda: not process_stat(server.ranks[0]))


def test_sigterm_to_all_processes_lets_running_requests_finish(checkpoints, tmp_path, background):
    with FaultyServer(tmp_path, checkpoints["llama"], STEP_S="0.1") as server:
        began = server.fault("slow 3")  # The signal arrives within the request's first step, as in a long prefill.
        running = background(server.generate, 50)
        wait_for(lambda: not began.exists())
        for pid in (server.process.pid, *server.ranks):
            os.kill(pid, signal.SIGTERM)
        wait_for(lambda: server.http.get("/health").status_code == 503)
        assert server.http.get("/health_generate").status_code == server.generate().status_code == 503
        assert len(running.result().json()["output_ids"]) == 50
        assert server.process.wait(WAIT_S) == 0
        assert not process_stat(server.ranks[0])
