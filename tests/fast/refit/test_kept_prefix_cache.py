"""With `prefix_cache_versions`, the prefix cache outlives some `in_place` updates, and replies say how old it was."""

import pytest
import torch
from megatron_ranks import build_rank, drain, end, start_loop

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.config.flags import ConfigError
from megatron_rollout.types import GenerationRequest, SamplingParams

PROMPT = tuple(range(3, 43))


def _over_http(rank, world, checkpoint):
    from starlette.testclient import TestClient

    from megatron_rollout.http.app import build_app
    from megatron_rollout.http.leader import LeaderClient

    loop, replies, history = start_loop(build_rank(checkpoint, prefix_cache_versions=2)), [], list(PROMPT)
    with TestClient(build_app(LeaderClient(loop))) as http:
        for version, mode in [(0, "abort"), *((one, "in_place") for one in (1, 2, 3, 4, 9)), (10, "abort")]:
            http.post("/pause_generation", json={"mode": mode}).raise_for_status()
            update = {"model_path": checkpoint, "weight_version": version}
            http.post("/update_weights_from_disk", json=update).raise_for_status()
            http.post("/continue_generation", json={}).raise_for_status()
            body = {"input_ids": history, "sampling_params": {"max_new_tokens": 1}}
            meta = http.post("/generate", json=body).json()["meta_info"]
            replies.append((meta["cached_tokens"] > 0, meta["cache_weight_version"], meta["weight_version"]))
            history += [5] * 10
        metrics = http.get("/metrics").text
    end(loop)
    return replies, metrics


def test_the_cache_is_at_most_so_many_versions_old(one_rank, checkpoints):
    [(replies, metrics)] = one_rank.run(_over_http, str(checkpoints["qwen3"]))
    assert [hit for hit, _, _ in replies] == [False, True, True, False, True, False, False]
    assert [(cache, own) for _, cache, own in replies[1:]] == [
        (replies[0][2], "1"), (replies[0][2], "2"), ("3", "3"), ("3", "4"), ("9", "9"), ("10", "10")
    ]  # fmt: skip
    # The prompts have 40 to 100 tokens. Three turns reuse 32, 48 and 64, and three lose 48, 80 and 80.
    for line in ("prefill_tokens_total 346.0", "repeated_prefill_tokens_total 208.0", "held_requests 0.0"):
        assert f"\nmegatron_rollout_{line}\n" in metrics


def _hits_with_salts(rank, world, checkpoint):
    from starlette.testclient import TestClient

    from megatron_rollout.http.app import build_app
    from megatron_rollout.http.leader import LeaderClient

    loop = start_loop(build_rank(checkpoint, prefix_cache_versions=2))
    with TestClient(build_app(LeaderClient(loop))) as http:

        def generate(prompts=1, **fields):
            body = dict(input_ids=[PROMPT] * prompts, sampling_params=dict(max_new_tokens=1), **fields)
            return [reply["meta_info"]["cached_tokens"] > 0 for reply in http.post("/generate", json=body).json()]

        def complete(path, **fields):
            usage = http.post(path, json=dict(prompt=PROMPT, input_ids=PROMPT, max_tokens=1, **fields)).json()["usage"]
            return usage["prompt_tokens_details"]["cached_tokens"] > 0

        assert generate() + generate() + generate(extra_key="") == [False, True, True]
        assert generate(extra_key="a") + generate(extra_key="a") == [False, True]
        assert generate(3, extra_key=["b", "a", "c"]) == [False, True, False]
        assert generate(cache_salt="7") + generate(cache_salt="7") + generate(cache_salt="7", extra_key="a") == [
            False,
            True,
            False,
        ]
        for path, new in (("/v1/completions", "d"), ("/v1/chat/completions", "e")):
            assert [complete(path, cache_salt=salt) for salt in ("a", new, new)] == [True, False, True]
        http.post("/pause_generation", json={"mode": "in_place"}).raise_for_status()
        http.post("/update_weights_from_disk", json={"model_path": checkpoint, "weight_version": 1}).raise_for_status()
        http.post("/continue_generation", json={}).raise_for_status()
        assert generate(cache_salt="a") + generate(cache_salt="version 1") == [True, False]
    end(loop)


@pytest.mark.parametrize("family", ["qwen3", "qwen3_5_text"])
def test_only_requests_with_the_same_salt_share_the_cache(one_rank, checkpoints, family):
    one_rank.run(_hits_with_salts, str(checkpoints[family]))


def _hits_with_adapters(rank, world, checkpoint):
    rollout, hits = build_rank(checkpoint, prefix_cache_versions=8), []
    name = "model.layers.0.self_attn.v_proj"
    rows, columns = rollout.loader.expected[f"{name}.weight"]
    for adapter in ("a", "a", "b", None):
        matrices = [(f"{name}.lora_A.weight", torch.ones(2, columns)), (f"{name}.lora_B.weight", torch.ones(rows, 2))]
        rollout.do_pause("in_place")
        if adapter:
            rollout._load_adapter(adapter, {"r": 2, "lora_alpha": 2}, lambda matrices=matrices: matrices)
        else:
            rollout.do_unload_lora_adapter("b")
        rollout.do_resume()
        rollout.engine.add(GenerationRequest("one", PROMPT, SamplingParams(max_new_tokens=1)))
        hits.append(drain(rollout.engine)["one"].cached_tokens)
    return hits


def test_the_cache_of_one_adapter_never_serves_another(one_rank, checkpoints):
    assert one_rank.run(_hits_with_adapters, str(checkpoints["qwen3"])) == [[0, 32, 0, 0]]


def _hits_without_versions(rank, world, checkpoint):
    rollout, hits = build_rank(checkpoint, prefix_cache_versions=2), []
    for _ in range(5):
        rollout.engine.add(GenerationRequest("one", PROMPT, SamplingParams(max_new_tokens=1)))
        hits.append(drain(rollout.engine)["one"].cached_tokens)
        rollout.do_pause("in_place")
        rollout.do_update_weights_from_disk(checkpoint)
        rollout.do_resume()
    return hits


def test_updates_without_a_version_age_the_cache_too(one_rank, checkpoints):
    assert one_rank.run(_hits_without_versions, str(checkpoints["qwen3"])) == [[0, 32, 32, 0, 32]]


def test_true_on_policy_rejects_an_old_cache():
    with pytest.raises(ConfigError, match="true_on_policy needs .* prefix_cache_versions to 0, not 2"):
        EngineConfig(true_on_policy=True, prefix_cache_versions=2)
