"""SGLang's speculative flags configure the engine, and acceptance is reported under SGLang's names."""

import json
from dataclasses import replace
from unittest import mock

import httpx
import pytest
from drafts import ModelWithHead
from megatron_ranks import end, start_loop, use_layout

from megatron_rollout.distributed.ports import FrontendSettings, bind_socket
from megatron_rollout.http.app import build_app, serve
from megatron_rollout.http.leader import LeaderClient
from megatron_rollout.serve.args import make_spec, option_problems, parse
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint


def _spec(checkpoint, flags):
    return make_spec(parse(["--model-path", str(checkpoint), *(f"--speculative-{flag}" for flag in flags.split())]))


@pytest.fixture(scope="module")
def with_head(tmp_path_factory):
    return ModelWithHead("mimo", tmp_path_factory.mktemp("mtp")).path


@pytest.mark.parametrize(
    ("flags", "algorithm", "drafts", "warning"),
    [
        ("algorithm=EAGLE num-steps=2 eagle-topk=1 num-draft-tokens=3", "mtp", 2, ""),
        ("algorithm=NEXTN eagle-topk=4", "mtp", 3, "eagle-topk 4 has no effect"),
        ("algorithm=NGRAM num-draft-tokens=16", "ngram", 8, ""),
        ("algorithm=EAGLE3 draft-model-path=other", None, 0, "EAGLE3 has no effect"),
        ("algorithm=EAGLE num-steps=0", None, 0, ""),
    ],
)
def test_flags_are_translated_or_ignored_with_a_warning(with_head, caplog, flags, algorithm, drafts, warning):
    engine = _spec(with_head, flags).engine
    assert (engine.speculative_algorithm, engine.draft_tokens) == (algorithm, drafts)
    assert warning in caplog.text if warning else "no effect" not in caplog.text


def _report(rank, world, spec, reason):
    use_layout()
    from megatron_rollout.rank.rollout_rank import RolloutRank

    with mock.patch("megatron_rollout.engine.engine.reason_to_drop_drafts", return_value=reason):
        loop = start_loop(RolloutRank(spec))
    server = serve(build_app(LeaderClient(loop), FrontendSettings()), bind_socket("127.0.0.1"))
    try:
        with httpx.Client(base_url=server.url, timeout=60, trust_env=False) as http:
            return http.get("/server_info").json(), http.get("/metrics").text
    finally:
        server.stop(60)
        end(loop)


@pytest.mark.parametrize("reason", ["", "no memory"])
def test_a_server_reports_drafts_only_if_its_engine_has_kept_them(one_rank, tmp_path, reason):
    spec = _spec(make_checkpoint(tmp_path, characters="abc"), "by-default")
    ((info, metrics),) = one_rank.run(_report, spec, reason)
    assert (info["max_draft_tokens"], info["drafts_off_reason"]) == ((0, reason) if reason else (3, None))
    assert (
        ("sglang:spec_num_steps" in metrics) == ("avg_spec_accept_length" in info["internal_states"][0]) == (not reason)
    )


def _serve(rank, world, spec):
    use_layout()
    from megatron_rollout.rank.rollout_rank import RolloutRank

    loop = start_loop(RolloutRank(spec))
    server = serve(build_app(LeaderClient(loop), FrontendSettings()), bind_socket("127.0.0.1"))
    try:
        with httpx.Client(base_url=server.url, timeout=60, trust_env=False) as http:
            sampling = dict(max_new_tokens=21, sampling_seed=1, ignore_eos=True)
            first = http.post("/generate", json=dict(text="abc", sampling_params=sampling)).json()
            stream = http.post("/generate", json=dict(text="abc", sampling_params=sampling, stream=True)).text
            metrics, stop = http.get("/metrics").text, first["text"][5:8]
            stopped = http.post("/generate", json=dict(text="abc", sampling_params=sampling | {"stop": [stop]})).json()
            assert stopped["text"] == first["text"].partition(stop)[0]
            return first, json.loads(stream.split("data: ")[-2]), metrics
    finally:
        server.stop(60)
        end(loop)


@pytest.mark.e2e
def test_a_server_streams_stops_and_reports_acceptance(one_rank, tmp_path):
    spec = _spec(make_checkpoint(tmp_path, characters="abcdefghijklmnopqrstuvwxyz"), "algorithm=NGRAM")
    ((first, second, metrics),) = one_rank.run(
        _serve, replace(spec, engine=replace(spec.engine, speculative_adaptive=False))
    )
    meta = second["meta_info"]
    assert second["text"] == first["text"] and (meta["spec_verify_ct"], meta["spec_accept_rate"]) == (5, 1.0)
    assert meta["spec_accept_token_num"] == meta["spec_draft_token_num"] == meta["spec_num_correct_drafts"] == 15
    assert f"sglang:spec_verify_calls_total {5 + first['meta_info']['spec_verify_ct']}.0" in metrics


@pytest.mark.parametrize("name", ["DFLASH", "dspark"])
def test_a_block_drafter_is_refused_with_both_alternatives(with_head, name):
    [problem] = option_problems({"speculative-algorithm": name})  # The launchers call this.
    assert "--rollout-backend sglang" in problem and "n-gram" in problem
    with pytest.raises(ValueError, match=f"--speculative-algorithm {name}: the Megatron engine loads no block drafter"):
        _spec(with_head, f"algorithm={name} draft-model-path=other")
