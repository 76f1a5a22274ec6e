"""With `prefix_cache_versions`, the prefix cache outlives some `in_place` updates, and replies say how old it was."""

import pytest
import torch
from megatron_ranks import build_rank, drain, end, start_loop

from megatron_rollout.config import ConfigError, EngineConfig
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
