"""A reply names the weights that computed it, whatever the server holds when it is sent."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest
from dist_utils import wait_for
from rank_server import rank_server, step_loop
from tiny_models import load_reference, logprobs, make_model, random_prompts

pytestmark = pytest.mark.e2e
PROMPTS = random_prompts(8, shortest=50, longest=50)


@pytest.fixture(scope="module")
def weights(tmp_path_factory):
    return [make_model("qwen3", tmp_path_factory.mktemp("weights"), seed=seed) for seed in range(2)]


def _pause_after(rank, world, steps):
    """Pause after so many steps, so that the update falls into the call also on a busy machine."""
    loop = step_loop()
    last = loop.steps + steps

    def pause(*_):
        if loop.steps == last:
            loop.call("pause", mode="in_place")

    loop.rank.model.embedding.register_forward_hook(pause)


def _update_when_paused(http, path):
    wait_for(lambda: http.get("/health").json()["status"] == "paused")
    http.post("/update_weights_from_disk", json=dict(model_path=str(path), weight_version=1)).raise_for_status()


def _by_generate(http):
    body = dict(input_ids=PROMPTS, return_logprob=True, logprob_start_len=0, sampling_params=dict(max_new_tokens=0))
    metas = [reply["meta_info"] for reply in http.post("/generate", json=body).json()]
    return [
        (int(meta["weight_version"].replace("default", "0")), [entry[0] for entry in meta["input_token_logprobs"]])
        for meta in metas
    ]


def _by_completions(http):
    choices = http.post("/v1/completions", json=dict(prompt=PROMPTS, echo=True, logprobs=0, max_tokens=0)).json()[
        "choices"
    ]
    return [(choice["weight_version"], choice["logprobs"]["token_logprobs"]) for choice in choices]


@pytest.mark.parametrize(("score", "overlaps"), [(_by_generate, True), (_by_completions, False)])
def test_scores_have_the_version_that_computed_them(one_rank, weights, score, overlaps):
    with (
        rank_server(one_rank, weights[0], max_tokens=32, async_scheduling=overlaps) as http,
        ThreadPoolExecutor() as pool,
    ):
        one_rank.run(_pause_after, 6)
        call = pool.submit(score, http)
        _update_when_paused(http, weights[1])
        http.post("/continue_generation")
        scores = call.result()
    assert {version for version, _ in scores} == {0, 1}
    models = [load_reference(path) for path in weights]
    for ids, (version, found) in zip(PROMPTS, scores, strict=True):
        assert found[1:] == pytest.approx(logprobs(models[version], ids[:1], ids[1:]), abs=1e-4)


def _send_events_late(rank, world, late):
    from megatron_rollout.http import calls

    old, calls._PAUSE_PER_STREAM_S = calls._PAUSE_PER_STREAM_S, late
    return old


def test_an_event_that_is_sent_after_an_update_has_the_version_of_its_tokens(one_rank, weights):
    body = dict(input_ids=PROMPTS[0], stream=True, sampling_params=dict(max_new_tokens=70, ignore_eos=True))
    (usual,) = one_rank.run(_send_events_late, 2.0)
    try:
        with rank_server(one_rank, weights[0]) as http:
            one_rank.run(_pause_after, 60)
            with http.stream("POST", "/generate", json=body) as reply:
                events = (json.loads(line[6:]) for line in reply.iter_lines() if line.startswith("data: {"))
                _update_when_paused(http, weights[1])
                last_before = next(event for event in events if len(event["output_ids"]) >= 60)
                http.post("/continue_generation")
                *_, final = events
    finally:
        one_rank.run(_send_events_late, usual)
    assert (last_before["meta_info"]["weight_version"], final["meta_info"]["weight_version"]) == ("default", "1")
