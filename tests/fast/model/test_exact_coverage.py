"""--true-on-policy rejects by name whatever it does not know."""

import dataclasses
import sys
from types import SimpleNamespace

import pytest

from megatron_rollout.config import EngineConfig
from megatron_rollout.model.architecture import AttentionConfig
from megatron_rollout.model.exact.agreement import compare_in_job
from megatron_rollout.model.exact.coverage import exact_problems
from megatron_rollout.model.hf_config import read_architecture

COVERED = ("llama", "qwen2", "qwen3", "qwen3-tied", "qwen3-yarn", "glm", "glm4", "qwen3_moe", "qwen2_moe", "mixtral")


@pytest.mark.parametrize("family", COVERED)
def test_covered_models(checkpoints, family):
    engine = EngineConfig.for_device("cpu", true_on_policy=True, speculative_algorithm="ngram")
    assert exact_problems(read_architecture(checkpoints[family]), tp=2, engine=engine) == []


@pytest.mark.parametrize(
    ("family", "name"),
    [
        ("deepseek_v3", "MLA"),
        ("deepseek_v32", "sparse attention"),
        ("qwen3_next", "Gated DeltaNet"),
        ("glm4_moe", "group-limited routing"),
        ("minimax_m2", "a QK-norm across heads"),
        ("olmo3", "sliding windows"),
        ("gpt_oss", "attention sinks"),
        ("gemma4_text", "value_norm"),
    ],
)
def test_other_models_are_rejected_by_name(checkpoints, family, name):
    assert f"does not cover {name}" in " ".join(exact_problems(read_architecture(checkpoints[family])))


def test_layouts_and_features_are_rejected_by_name(checkpoints):
    a = read_architecture(checkpoints["qwen3_moe"])
    windowed = dataclasses.replace(a, attention_layers=(AttentionConfig(2, 16, 0.25, window=8),) * 2)
    for problems, name in (
        (exact_problems(a, tp=3), "1, 2, 4 or 8, got 3"),
        (exact_problems(a, tp=16), "1, 2, 4 or 8, got 16"),
        (exact_problems(dataclasses.replace(a, fp8=True)), "FP8 weights"),
        (exact_problems(dataclasses.replace(a, ffn_hidden_size=100)), "intermediate_size 100"),
        (exact_problems(windowed), "sliding windows"),
        (exact_problems(a.with_attention_dp(2)), "attention DP"),
    ):
        assert len(problems) == 1 and name in problems[0]


def test_a_field_that_is_added_later_is_rejected_unless_it_has_its_default(checkpoints):
    a = read_architecture(checkpoints["qwen3"])
    later = dataclasses.make_dataclass("Architecture", [("novelty", float, 1.0)], bases=(type(a),), frozen=True)
    assert exact_problems(later(**vars(a))) == []
    assert exact_problems(later(**vars(a), novelty=2.0)) == [
        "--true-on-policy does not cover novelty=2.0; remove the option"
    ]


def test_every_process_of_a_job_is_compared_with_the_first_for_its_model(monkeypatch):
    store = {}
    job = SimpleNamespace(is_initialized=lambda: True, get_runtime_context=lambda: SimpleNamespace(get_job_id=str))
    kv = SimpleNamespace(
        _internal_kv_get=store.get, _internal_kv_put=lambda key, value, overwrite: store.setdefault(key, value)
    )
    monkeypatch.setitem(sys.modules, "ray", job)
    monkeypatch.setitem(sys.modules, "ray.experimental.internal_kv", kv)
    first = dict.fromkeys(("model", "megatron-rollout", "dtype", "GPU", "torch", "RoPE", "layer", "logprobs"), "a")
    compare_in_job("a server", first | {"Triton": "3.6"})
    compare_in_job("rank 0", first | {"Triton": "3.5"})  # Only the results must be equal.
    compare_in_job("another model", first | {"Triton": "3.6", "model": "b", "layer": "b"})
    with pytest.raises(RuntimeError, match=r"rank 1 and a server .* \(layer\)\. They have Triton 3\.5 against 3\.6"):
        compare_in_job("rank 1", first | {"Triton": "3.5", "layer": "b"})
