"""--true-on-policy rejects by name whatever it does not know."""

import dataclasses
import re
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.model.architecture import AttentionConfig
from megatron_rollout.model.exact.agreement import compare_in_job
from megatron_rollout.model.exact.coverage import exact_problems
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.serve.args import layout

COVERED = ("llama", "qwen2", "qwen3", "qwen3-tied", "qwen3-yarn", "glm", "glm4", "qwen3_moe", "qwen2_moe", "mixtral")
COVERED += ("qwen3_5_text", "qwen3_5_moe_text", "qwen3_next")


@pytest.mark.parametrize("family", COVERED)
def test_covered_models(checkpoints, family):
    engine = EngineConfig.for_device("cpu", true_on_policy=True, speculative_algorithm="ngram")
    assert exact_problems(read_architecture(checkpoints[family]), tp=2, engine=engine) == []


@pytest.mark.parametrize(
    ("family", "name"),
    [
        ("deepseek_v3", "MLA"),
        ("deepseek_v32", "sparse attention"),
        ("nemotron_h", "Mamba-2"),
        ("glm4_moe", "group-limited routing"),
        ("minimax_m2", "a QK-norm across heads"),
        ("olmo3", "sliding windows"),
        ("smollm3", "layers without RoPE"),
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
        (exact_problems(dataclasses.replace(a, head_dim=512)), "heads of size 512, only up to 256"),
        (exact_problems(read_architecture(checkpoints["qwen3_next"]), tp=4), "linear_num_key_heads 2, got 4"),
        (exact_problems(windowed), "sliding windows"),
        (exact_problems(a.with_attention_dp(2)), "attention DP"),
    ):
        assert len(problems) == 1 and name in problems[0]


def test_the_manual_names_the_models_whose_scripts_accept_the_option():
    docs = Path(__file__).parents[3] / "docs"
    tables = "".join(path.read_text() for path in docs.glob("reference/scripts_*.md"))
    accepted = set(re.findall(r"(?m)^\| \S+ \| (\w+) \|.* \| yes(?: \| [^|]+){3} \|$", tables))
    sentence = re.search(r"\| Models \| (.*?), including", (docs / "reference/true_on_policy.md").read_text())[1]
    types = {"Qwen2": {"qwen2"}, "Qwen3": {"qwen3", "qwen3_moe"}, "MiMo": {"mimo"}}
    types |= {"Qwen3-Next": {"qwen3_next"}, "Qwen3.5": {"qwen3_5", "qwen3_5_moe"}}
    types |= {"GLM-4": {"glm4"}, "GLM-4.5": {"glm4_moe"}, "Llama": set(), "Mixtral": set()}  # The last have no script.
    names = re.split(r", | and ", re.sub(r" \(.*?\)", "", sentence))
    assert accepted == set().union(*(types[name] for name in names))


def test_a_large_server_trades_tp_for_pp(checkpoints):
    sizes = dict(num_layers=92, num_heads=96, num_kv_heads=8, ffn_hidden_size=12288)  # Those of GLM-4.5.
    a = dataclasses.replace(read_architecture(checkpoints["qwen3"]), **sizes)
    assert layout(a, 32, 1) == (32, 1)
    assert [layout(a, gpus, 1, exact=True) for gpus in (8, 12, 16, 32)] == [(8, 1), (4, 3), (8, 2), (8, 4)]
    with pytest.raises(ValueError, match="32 GPUs per server do not divide this model; 24 would"):
        layout(dataclasses.replace(a, num_layers=3), 32, 1, exact=True)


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
