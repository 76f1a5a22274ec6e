"""A client's copy from `/partial_responses` equals what an abort would have returned. The engine is real."""

from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor

import pytest
from dist_utils import wait_for

from trainer_hooks.frameworks.slime.rollouts.partial_response import known, updated

TOP_P = {"top_p": 0.8, "custom_params": {"return_top_p_token_ids": True}}


def _poll_centering(rank, world, checkpoint, fields):
    from megatron_ranks import build_rank, end, start_loop
    from starlette.testclient import TestClient

    from megatron_rollout.distributed.ports import FrontendSettings
    from megatron_rollout.http.app import build_app
    from megatron_rollout.http.leader import LeaderClient

    rollout = build_rank(checkpoint)
    rollout.paused = True
    rollout.do_steps = lambda count: [rollout.engine.step() for _ in range(count)] and None
    loop = start_loop(rollout)
    app = build_app(LeaderClient(loop), FrontendSettings(score_centering=True))
    with TestClient(app) as http, ThreadPoolExecutor() as pool:
        reply = pool.submit(
            http.post, "/generate", json={"rid": "a", "input_ids": [3], "return_logprob": True} | fields
        )
        wait_for(lambda: http.post("/partial_responses").json())
        entries = []
        for start in (0, 3):
            loop.call("steps", count=3).result(60)
            entries.append(http.post("/partial_responses", json={"known": {"a": [0, start]}}).json()["a"])
        http.post("/abort_request", json={"rid": "a"})
        meta = reply.result(60).json()["meta_info"]
    end(loop)
    return entries, meta


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("fields", "names"),
    [
        (
            {"top_logprobs_num": 5, "sampling_params": {"ignore_eos": True}},
            "output_topk_token_ids output_topk_log_probs",
        ),
        ({"sampling_params": TOP_P | {"ignore_eos": True}}, "top_p_token_ids top_p_log_probs"),
    ],
)
def test_the_entries_have_the_arrays_of_score_centering(one_rank, checkpoints, fields, names):
    [(entries, meta)] = one_rank.run(_poll_centering, str(checkpoints["llama"]), fields)
    for name in names.split():
        assert b"".join(b64decode(entry[name]) for entry in entries) == b64decode(meta[name]) != b""


def _poll_and_abort(rank, world, checkpoint, sampling):
    import httpx
    from megatron_ranks import build_rank, end, start_loop

    from megatron_rollout.distributed.ports import bind_socket
    from megatron_rollout.http.app import build_app, serve
    from megatron_rollout.http.leader import LeaderClient

    rollout = build_rank(checkpoint, tp=world)
    rollout.paused = True
    rollout.do_steps = lambda count: [rollout.engine.step() for _ in range(count)] and None
    loop = start_loop(rollout)
    if rank:
        return loop.join(120.0)
    server = serve(build_app(LeaderClient(loop)), bind_socket("127.0.0.1"))
    with httpx.Client(base_url=server.url, timeout=60, trust_env=False) as http, ThreadPoolExecutor() as pool:

        def poll(copies):
            reply = http.post("/partial_responses", json={"known": known(copies)}).raise_for_status().json()
            return updated(copies, reply), {rid: entry["start"] for rid, entry in reply.items()}

        def start(rid, seed):
            params = {"max_new_tokens": 30, "ignore_eos": True, "sampling_seed": seed} | sampling
            body = {"rid": rid, "input_ids": [3, 4], "return_logprob": True, "sampling_params": params}
            reply = pool.submit(http.post, "/generate", json=body)
            wait_for(lambda: rid in poll({})[0])
            return reply

        def abort(rid, reply):
            http.post("/abort_request", json={"rid": rid}).raise_for_status()
            return reply.result(60).json()["meta_info"]

        replies, copies, starts = {"a": start("a", 1), "b": start("b", 2)}, {}, []
        for count in (0, 3, 0, 5):
            loop.call("steps", count=count).result(60)
            copies, start_of = poll(copies)
            starts.append(start_of["a"])
        abort("b", replies["b"])
        replies["b"] = start("b", 3)  # A retry has the same ID and other tokens.
        loop.call("steps", count=9).result(60)
        copies, start_of = poll(copies)
        pairs = [(copies[rid].as_aborted()["meta_info"], abort(rid, replies[rid])) for rid in "ab"]
        left, rejected = poll(copies)[0], http.post("/partial_responses", json={"known": {"a": [0, -1]}})
    server.stop()
    end(loop)
    return starts, start_of, pairs, left, (rejected.status_code, rejected.text)


@pytest.mark.e2e
@pytest.mark.parametrize(("ranks", "sampling"), [("one_rank", {}), ("one_rank", TOP_P), ("two_ranks", {})])
def test_a_copy_equals_the_aborted_response(request, checkpoints, ranks, sampling):
    found, *_ = request.getfixturevalue(ranks).run(_poll_and_abort, str(checkpoints["llama"]), sampling)
    starts, last_starts, pairs, left, (status, error) = found
    assert (starts, last_starts) == ([0, 0, 3, 3], {"a": 8, "b": 0})
    assert [copy["completion_tokens"] for copy, _ in pairs] == [17, 9]
    for copy, real in pairs:
        assert copy.pop("finish_reason")["type"] == real["finish_reason"]["type"] == "abort"
        assert copy == {name: real[name] for name in copy}
        assert ("top_p_token_ids" in copy) == bool(sampling)
    assert left == {} and status == 400 and "known" in error
