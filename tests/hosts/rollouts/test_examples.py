"""slime's example functions get the expected rewards behind the real router, also when a server dies."""

import asyncio
import contextlib
import logging
import socket
from types import SimpleNamespace

import example_cases as cases
import pytest
from example_stack import Script, Stack
from framework_modules import framework_module

from trainer_hooks.frameworks.slime.servers.router_fields import check_router

pytestmark = [pytest.mark.only("slime"), pytest.mark.timeout(300)]
RIGHT, WRONG, ABORTED = ("COMPLETED", 1), ("COMPLETED", 0), ("ABORTED", None)
#: (case, outcomes, tool calls)
EXAMPLES = [
    (cases.sampling_options, [RIGHT, RIGHT, RIGHT, WRONG] * 2, []),
    (cases.abort_and_continue, [ABORTED, RIGHT], []),
    (cases.search_r1, [RIGHT], ["life"]),
    (cases.retool, [RIGHT], ["6*7"]),
    (cases.multi_agent, [("COMPLETED", 1.2)] * 11, []),
    (cases.tau_bench, [RIGHT], ["ls", "respond"]),
    (cases.geo3k_multi_turn, [RIGHT], ["calc_score"]),
    (cases.distillation, [("TRUNCATED", 0)], []),
    (cases.whole_rollout, [RIGHT] * 4 + [ABORTED] * 4 + [RIGHT] * 2, []),
    (cases.rollout_buffer, [("stop", "a42")], []),
    (cases.fully_async, [RIGHT] * 4, []),
]
#: The same for one example of each way to call a server. These also run with a death.
CLIENT_PATHS = [
    (cases.plain_posts, [RIGHT] * 2, []),
    (cases.streaming, [RIGHT] * 2, []),
    (cases.strands, [RIGHT], ["6*7"]),
    (cases.agent_adapters, [RIGHT] * 2, ["ls"] * 2),
]


def parameters(rows, deaths):
    return [pytest.param(case, *rest, death, id=f"{case.__name__}-{death}") for case, *rest in rows for death in deaths]


@pytest.fixture(scope="module")
def stack(tmp_path_factory):
    connect = socket.socket.connect

    def on_loopback(sock, address):
        assert isinstance(address, str) or address[0] == "127.0.0.1", f"an example tried to reach {address}"
        return connect(sock, address)

    with contextlib.ExitStack() as exits:
        patches = exits.enter_context(pytest.MonkeyPatch.context())
        patches.setattr(socket.socket, "connect", on_loopback)
        patches.syspath_prepend(cases.CHECKOUT)
        stack = Stack(tmp_path_factory.mktemp("examples"), exits)
        patches.setattr(http := framework_module("utils.http_utils"), "_http_client", None)
        http.init_http_client(stack.args())
        runner = exits.enter_context(asyncio.Runner())
        stack.run = lambda coroutine: runner.run(asyncio.wait_for(coroutine, 45))
        yield stack


@pytest.mark.parametrize(
    ("case", "outcomes", "calls", "death"),
    parameters(CLIENT_PATHS, [None, "between", "within"]) + parameters(EXAMPLES, [None]),
)
def test_example(stack, monkeypatch, case, outcomes, calls, death):
    stack.begin(script := Script(death))
    assert (stack.run(case(stack, monkeypatch)), script.calls) == (outcomes, calls)
    assert sum(not tap.alive for tap in stack.taps) == bool(death)


def probe(stack, **options):
    stack.begin(Script())
    check_router(stack.args(**options), SimpleNamespace(router_ip="127.0.0.1", router_port=stack.port))


def test_a_custom_function_gets_one_warning_with_the_dropped_fields(stack, caplog):
    probe(stack)
    probe(stack, custom_generate_function_path="own.generate")
    [warning] = [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING]
    assert all(word in warning for word in ("own.generate", "routed_experts_start_len", "return_token_ids"))
    assert "return_logprob" not in warning and stack.script.bodies == []


def test_slime_logs_all_its_request_metrics(stack):
    stack.begin(Script())
    sample = stack.run(cases.episode(stack, stack.args(), [cases.RIGHT]))
    metrics = framework_module("observability.rollout_metrics")._compute_sglang_request_perf_metrics([sample])
    assert len(metrics) == 12
    decode_s = (sample.response_length - 1) / metrics["decode/throughput/mean"]
    assert 0 < metrics["request/queue_time/mean"] < metrics["request/e2e_latency/mean"] - decode_s


def test_strands_sees_a_vision_model_and_a_full_context(stack):
    from strands_sglang import SGLangClient
    from strands_sglang.exceptions import SGLangContextLengthError

    async def run():
        async with SGLangClient(stack.url, max_retries=0) as client:
            with pytest.raises(SGLangContextLengthError):
                await client.generate([5] * 20_000)
        async with SGLangClient(stack.server) as client:  # sglang-router 0.3.2 does not forward /model_info.
            return await client.is_multimodal()

    stack.begin(Script())
    assert stack.run(run())
