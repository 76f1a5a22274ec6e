"""The frameworks' example functions get the expected rewards behind the real routers, also when a server dies."""

import asyncio
import contextlib
import logging
import socket
from types import SimpleNamespace

import example_cases as cases
import httpx
import pytest
from example_stack import Script, Stack
from framework_modules import framework_module

from trainer_hooks.frameworks.servers.router_fields import check_router

pytestmark = pytest.mark.timeout(300)
SLIME, MILES = "slime", "miles-v0.1.0"
RIGHT, WRONG, ABORTED = ("COMPLETED", 1), ("COMPLETED", 0), ("ABORTED", None)
#: (case, frameworks, router, outcomes, tool calls). Miles' router serves those whose fields sglang-router drops.
EXAMPLES = [
    (cases.sampling_options, [SLIME, MILES], "sglang", [RIGHT, RIGHT, RIGHT, WRONG] * 2, []),
    (cases.abort_and_continue, [SLIME, MILES], "sglang", [ABORTED, RIGHT], []),
    (cases.search_r1, [SLIME, MILES], "sglang", [RIGHT], ["life"]),
    (cases.retool, [SLIME, MILES], "sglang", [RIGHT], ["6*7"]),
    (cases.multi_agent, [SLIME, MILES], "sglang", [("COMPLETED", 1.2)] * 11, []),
    (cases.tau_bench, [SLIME, MILES], "sglang", [RIGHT], ["ls", "respond"]),
    (cases.geo3k_multi_turn, [SLIME, MILES], "sglang", [RIGHT], ["calc_score"]),
    (cases.distillation, [SLIME], "sglang", [("TRUNCATED", 0)], []),
    (cases.distillation, [MILES], "miles", [("TRUNCATED", 0)] * 7, []),
    (cases.whole_rollout, [SLIME, MILES], "sglang", [RIGHT] * 4 + [ABORTED] * 4 + [RIGHT] * 2, []),
    (cases.rollout_buffer, [SLIME], "sglang", [("stop", "a42")], []),
    (cases.fully_async, [SLIME], "sglang", [RIGHT] * 4, []),
    (cases.prefill_logprobs, [MILES], "miles", [RIGHT] * 2, []),
    (cases.random_async, [MILES], "miles", ["COMPLETED"], []),
    (cases.verifiers_transport, [MILES], "sglang", ["stop"], []),
    (cases.session_replay, [MILES], "miles", [RIGHT], ["ls"]),
    (cases.session_abort, [MILES], "miles", [ABORTED], ["ls"]),
    (cases.external_eval, [MILES], "miles", ["9", "4"], []),
]
#: The same for one example of each way to call a server. These also run with a death.
CLIENT_PATHS = [
    (cases.plain_posts, [SLIME, MILES], "sglang", [RIGHT] * 2, []),
    (cases.plain_posts, [MILES], "miles", [RIGHT] * 2, []),
    (cases.streaming, [SLIME], "sglang", [RIGHT] * 2, []),
    (cases.strands, [SLIME], "sglang", [RIGHT], ["6*7"]),
    (cases.agent_adapters, [SLIME], "sglang", [RIGHT] * 2, ["ls"] * 2),
    (cases.session_server, [MILES], "miles", [RIGHT], ["ls"]),
    (cases.session_server_v2, [MILES], "miles", [RIGHT], ["ls"]),
    (cases.openenv, [MILES], "miles", [RIGHT] * 8, ["ls"] * 16),
    (cases.hud_client, [MILES], "miles", [1.0], ["ls"]),
]


def parameters(rows, deaths):
    return [
        pytest.param(case, *rest, death, marks=pytest.mark.only(*hosts), id=f"{case.__name__}-{rest[0]}-{death}")
        for case, hosts, *rest in rows
        for death in deaths
    ]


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
    ("case", "router", "outcomes", "calls", "death"),
    parameters(CLIENT_PATHS, [None, "between", "within"]) + parameters(EXAMPLES, [None]),
)
def test_example(stack, monkeypatch, case, router, outcomes, calls, death):
    stack.begin(router, script := Script(death))
    assert (stack.run(case(stack, monkeypatch)), script.calls) == (outcomes, calls)
    assert sum(not tap.alive for tap in stack.taps) == bool(death)


@pytest.mark.only(MILES)
@pytest.mark.parametrize("comes_back", [True, False])
def test_a_session_waits_for_a_server_or_is_aborted(stack, monkeypatch, comes_back):
    monkeypatch.setattr("trainer_hooks.frameworks.miles_0_1.sessions._NO_SERVER_S", 60 if comes_back else 0.5)
    stack.begin("miles", Script("between"))
    stack.loop.call_soon_threadsafe(stack.taps[1].die)

    async def run():
        episode = asyncio.create_task(cases.session_server(stack, monkeypatch))
        while any(tap.alive for tap in stack.taps) and not episode.done():
            await asyncio.sleep(0.05)
        await asyncio.sleep(1.5)
        if comes_back:
            asyncio.run_coroutine_threadsafe(stack.taps[1].start(), stack.loop)
        return await episode

    assert (stack.run(run()), stack.script.calls) == ([RIGHT if comes_back else ABORTED], ["ls"])


@pytest.mark.only(MILES)
def test_a_worker_that_is_removed_from_miles_router_loses_its_requests_to_another(stack, monkeypatch):
    from trainer_hooks.frameworks.servers.router import HttpRouter

    stack.begin("miles", Script())
    live = [tap.url for tap in stack.taps]
    control = HttpRouter(stack.args(use_miles_router=True), stack.url, None, {}, lambda work: work())

    async def run(silent):
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        control.change([url], live)
        episodes = asyncio.create_task(cases.plain_posts(stack, monkeypatch))
        connection, _ = await asyncio.to_thread(silent.accept)
        with connection:
            control.change(live, [url])
            assert httpx.get(f"{stack.url}/list_workers").json()["urls"] == live
            return await episodes

    with socket.create_server(("127.0.0.1", 0)) as silent:  # It never answers, like a lost node.
        silent.settimeout(60)
        assert stack.run(run(silent)) == [RIGHT] * 2


def probe(stack, router, **options):
    stack.begin(router, Script())
    check_router(stack.args(**options), SimpleNamespace(router_ip="127.0.0.1", router_port=stack.port))


@pytest.mark.only(MILES)
def test_a_run_stops_if_its_router_drops_a_field_that_it_needs(stack, caplog):
    with pytest.raises(
        RuntimeError, match=r"input_ids on /v1/chat/completions, which --use-session-server needs.*--use-miles-router"
    ):
        probe(stack, "sglang", use_session_server=True)
    with pytest.raises(RuntimeError, match="token_ids_logprob_positions on /generate"):
        probe(stack, "sglang", opd_topk_per_position=True, opd_top_k_strategy="union")
    probe(stack, "miles", use_session_server=True, custom_generate_function_path="own.generate")
    assert "The router" not in caplog.text


@pytest.mark.only(SLIME, MILES)
def test_a_custom_function_gets_one_warning_with_the_dropped_fields(stack, caplog):
    probe(stack, "sglang")
    probe(stack, "sglang", custom_generate_function_path="own.generate")
    [warning] = [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING]
    assert all(word in warning for word in ("own.generate", "routed_experts_start_len", "return_token_ids"))
    assert "return_logprob" not in warning and stack.script.bodies == []


@pytest.mark.only(SLIME)
def test_slime_logs_all_its_request_metrics(stack):
    stack.begin("sglang", Script())
    sample = stack.run(cases.episode(stack, stack.args(), [cases.RIGHT]))
    metrics = framework_module("observability.rollout_metrics")._compute_sglang_request_perf_metrics([sample])
    assert len(metrics) == 12
    decode_s = (sample.response_length - 1) / metrics["decode/throughput/mean"]
    assert 0 < metrics["request/queue_time/mean"] < metrics["request/e2e_latency/mean"] - decode_s


@pytest.mark.only(MILES)
@pytest.mark.parametrize("mode", ["direct", "router"])
def test_the_dashboard_of_miles_finds_all_series_but_those_of_disaggregation(stack, mode):
    stack.begin("sglang", Script())
    own, found = framework_module("dashboard.sglang_scraper"), []
    scraper = own.SglangScraper(
        found.append, mode=own.ScrapeMode(mode), router_addr=stack.url, engine_addrs=lambda: [stack.server]
    )
    stack.run(cases.episode(stack, stack.args(), [cases.RIGHT]))
    stack.run(asyncio.sleep(1))
    scraper.scrape_once(0)
    disaggregation = {
        name
        for name in own.DEFAULT_METRIC_WHITELIST
        if "_prefill_" in name or "_decode_" in name or "_kv_transfer_" in name
    }
    assert len(disaggregation) == 6
    assert {one.metric for one in found} == set(own.DEFAULT_METRIC_WHITELIST) - disaggregation
    assert any(one.value > 0 for one in found if one.metric == "sglang_gen_throughput")


@pytest.mark.only(SLIME)
def test_strands_sees_a_vision_model_and_a_full_context(stack):
    from strands_sglang import SGLangClient
    from strands_sglang.exceptions import SGLangContextLengthError

    async def run():
        async with SGLangClient(stack.url, max_retries=0) as client:
            with pytest.raises(SGLangContextLengthError):
                await client.generate([5] * 20_000)
        async with SGLangClient(stack.server) as client:  # sglang-router 0.3.2 does not forward /model_info.
            return await client.is_multimodal()

    stack.begin("sglang", Script())
    assert stack.run(run())
