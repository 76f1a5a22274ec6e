"""Each config is interpreted as in transformers, or is rejected with an error that names the key."""

import json
import math
import shutil
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest

from megatron_rollout.model.families import FAMILIES
from megatron_rollout.model.hf_config import architecture_from_config, read_architecture

REQUIRED = {"model_type", "hidden_size", "num_hidden_layers", "num_attention_heads", "vocab_size"}
BASE = dict(
    hidden_size=64, intermediate_size=96, num_hidden_layers=2, num_attention_heads=4, num_key_value_heads=2, head_dim=128,
    vocab_size=128, initializer_range=0.2,
)  # fmt: skip
YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 32768}
PROMPT = tuple(range(3, 120, 4))


def _our_logprobs(directory):
    from megatron_ranks import use_layout

    use_layout()
    from megatron_rollout.engine.prompt_logprobs import plain_scores
    from megatron_rollout.model.build import build_model, transformer_config
    from megatron_rollout.model.weights import WeightMap, load_hf
    from megatron_rollout.types import PromptScoring

    architecture = read_architecture(directory)
    model = build_model(architecture, transformer_config(architecture), max_sequence_length=64).eval()
    load_hf(model, WeightMap.of(architecture, model.config, model.pg_collection), directory)
    return plain_scores(model, PROMPT, PromptScoring(), 1.0, 128, model.pg_collection)["prompt_logprobs"][1:]


def _compare(rank, world, configs):
    """Assert that each config gives transformers' logprobs on random weights. Equivalent configs run once."""
    import torch
    import transformers
    from tiny_models import logprobs, without_least_time_step

    transformers.logging.disable_progress_bar()
    seen = set()
    for label, config in configs.items():
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory, "config.json")
            path.write_text(json.dumps(config))
            theirs = transformers.AutoConfig.from_pretrained(directory, pad_token_id=0, use_cache=False)
            if FAMILIES[config["model_type"]].latent:  # Redundant for MLA: transformers crashes on any other value.
                theirs.num_key_value_heads, theirs.head_dim = theirs.num_attention_heads, theirs.qk_rope_head_dim
            if theirs.model_type == "ministral":  # transformers crashes on its own default of None.
                theirs.head_dim = theirs.head_dim or theirs.hidden_size // theirs.num_attention_heads
            if (meaning := (theirs.to_json_string(), read_architecture(directory))) in seen:
                continue
            seen.add(meaning)
            torch.manual_seed(0)
            model = without_least_time_step(transformers.AutoModelForCausalLM.from_config(theirs).eval())
            for name, parameter in model.named_parameters():
                if name.endswith("proj.bias"):
                    parameter.data.normal_(0, 0.2)
            model.save_pretrained(directory)
            path.write_text(json.dumps(config))
            assert _our_logprobs(directory) == pytest.approx(logprobs(model, PROMPT[:1], PROMPT[1:]), abs=2e-4), label


def config_of(checkpoints, family):
    return json.loads((checkpoints[family] / "config.json").read_text())


def without(mapping, key):
    return {name: value for name, value in mapping.items() if name != key}


def variants(config):
    """Yield (key, change, config) with each optional key left out, and with each switch flipped."""
    for key in sorted(config.keys() - REQUIRED):
        yield key, "left out", without(config, key)
        if isinstance(config[key], bool):
            yield key, "flipped", config | {key: not config[key]}
    for key in config.get("rope_parameters", ()):
        yield (
            key,
            "left out of RoPE",
            without(config, key) | {"rope_parameters": without(config["rope_parameters"], key)},
        )
        if isinstance(of_type := config["rope_parameters"][key], dict):
            for inner in of_type:
                rope = config["rope_parameters"] | {key: without(of_type, inner)}
                yield inner, f"left out of {key}", config | {"rope_parameters": rope}


#: Switches that we do not implement, and sizes whose family default does not fit the rest of a tiny model.
MAY_BE_REJECTED = {
    "flipped": {"attention_bias", "mlp_bias", "use_sliding_window", "rope_interleave", "norm_topk_prob"},
    "left out": {
        "num_key_value_heads",
        "num_experts_per_tok",
        "n_group",
        "topk_group",
        "v_head_dim",
        "qk_rope_head_dim",
        "linear_num_key_heads",
        "hidden_size_per_layer_input",
        "num_experts",
        "top_k_experts",
        "moe_intermediate_size",
    },
    "left out of RoPE": {"factor", "original_max_position_embeddings", "full_attention", "sliding_attention"},
    "left out of full_attention": {"rope_type", "rope_theta", "factor"},
    "left out of sliding_attention": {"rope_type", "rope_theta"},
}
#: The further switches that only Nemotron rejects.
FIXED_IN_NEMOTRON = {"use_bias", "mamba_proj_bias", "residual_in_fp32", "tie_word_embeddings"}
WITH_OWN_CLASS = [name for name, family in FAMILIES.items() if not family.config_type]


@pytest.mark.e2e
@pytest.mark.parametrize(
    "family", [pytest.param(f, marks=() if f == "glm" else pytest.mark.slow) for f in WITH_OWN_CLASS]
)
def test_logprobs_match_transformers_with_each_key_left_out(one_rank, checkpoints, family):
    architecture_from_config(config_of(checkpoints, family))  # Otherwise the first key below would take the blame.
    accepted = {}
    for key, change, config in variants(config_of(checkpoints, family)):
        try:
            architecture_from_config(config)
            accepted[f"{key} {change}"] = config
        except ValueError as error:
            fixed = family == "nemotron_h" and change == "flipped" and key in FIXED_IN_NEMOTRON
            assert (fixed or key in MAY_BE_REJECTED[change]) and key.removeprefix("use_") in str(error)
    one_rank.run(_compare, accepted)


WITHOUT_TEXT_FAMILY = ["qwen3_vl", "qwen3_vl_moe"]


@pytest.mark.e2e
@pytest.mark.parametrize("name", WITHOUT_TEXT_FAMILY)
def test_qwen3_vl_resolves_as_in_transformers_with_each_key_left_out(name):
    from transformers import AutoConfig

    text = AutoConfig.for_model(name).text_config.to_dict()
    for outer in ({}, {"tie_word_embeddings": False}, {"tie_word_embeddings": True}):
        for key in text.keys() - REQUIRED:
            stated = outer | {"model_type": name, "text_config": without(text, key)}
            ours, theirs = architecture_from_config(stated), AutoConfig.for_model(**stated)
            assert ours == architecture_from_config(theirs.to_dict())
            assert ours.tied_embeddings == theirs.tie_word_embeddings


@pytest.mark.e2e
@pytest.mark.parametrize("name", sorted(FAMILIES.keys() - {*WITH_OWN_CLASS, *WITHOUT_TEXT_FAMILY}))
def test_derived_families_resolve_as_their_base_with_each_key_left_out(checkpoints, name):
    def outcome(config):
        try:
            return replace(architecture_from_config(config), family=None)
        except ValueError as error:
            return str(error)

    family = FAMILIES[name]
    for *_, config in variants(config_of(checkpoints, family.config_type)):
        assert outcome((config if family.text_only else {"text_config": config}) | {"model_type": name}) == outcome(
            config
        )


def test_family_defaults_and_yarn_match_transformers(one_rank, checkpoints):
    theta = {"rope_theta": 1e6}
    configs = {
        "C1": BASE | dict(model_type="glm", attention_bias=True, rope_theta=10000.0),
        "C2": BASE
        | theta
        | dict(model_type="qwen3", rope_parameters={"rope_type": "default"} | theta, rope_scaling=YARN),
        "C6": BASE | dict(model_type="glm4", partial_rotary_factor=0.5, rope_scaling=YARN),
    }
    for family, extra in (
        ("qwen3_5_text", {}),
        ("glm4_moe", {}),
        ("deepseek_v3", {"mscale": 1.0, "mscale_all_dim": 0.5}),
    ):
        configs[family] = config_of(checkpoints, family)
        configs[family]["rope_parameters"] |= YARN | extra
    one_rank.run(_compare, configs)


def test_attn_factor_scales_attention_as_in_sglang():
    config = BASE | dict(model_type="qwen3", rope_scaling=YARN)
    assert architecture_from_config(config).attention_scale == pytest.approx((1 + 0.1 * math.log(4)) ** 2)
    config["rope_scaling"] = YARN | {"attn_factor": 0.8782488562869419}
    assert architecture_from_config(config).attention_scale == pytest.approx(1.0)


def test_yarn_extends_the_context():
    model = architecture_from_config(BASE | dict(model_type="qwen2", max_position_embeddings=32768, rope_scaling=YARN))
    model.check_context("--context-length", 131072)
    with pytest.raises(ValueError, match="131072 positions"):
        model.check_context("--context-length", 131073)


@pytest.mark.parametrize(
    ("family", "change"),
    [
        ("qwen3", {"rope_parameters": {"rope_type": "default", "rope_theta": 1e6}, "rope_scaling": YARN}),
        ("qwen3", {"layer_types": ["full_attention", "sliding_attention"]}),
        ("qwen3", {"is_causal": False}),
        ("qwen3", {"rms_norm_eps": "small"}),
        ("qwen2", {"dual_chunk_attention_config": {"chunk_size": 8}}),
        ("llama", {"partial_rotary_factor": 0.5}),
        ("llama", {"hidden_act": "gelu"}),
        ("llama", {"hidden_act": "relu2"}),
        ("arcee", {"hidden_act": "silu"}),
        ("mixtral", {"norm_topk_prob": False}),
        ("qwen3_moe", {"routed_scaling_factor": 2.0}),
        ("deepseek_v3", {"scoring_func": "softmax", "topk_method": "greedy", "moe_layer_freq": 2}),
        ("glm4_moe_lite", {"first_k_dense_replace": 2}),
        ("qwen3_5_text", {"attn_output_gate": False, "output_gate_type": "sigmoid"}),
    ],
)
def test_unsupported_keys_are_rejected_by_name(checkpoints, family, change):
    with pytest.raises(ValueError) as error:
        architecture_from_config(config_of(checkpoints, family) | change)
    assert all(key in str(error.value) for key in change)


def test_dual_chunk_attention_limits_the_context_to_one_chunk():
    chunks = dict(chunk_size=262144, local_size=8192, original_max_position_embeddings=262144)
    config = BASE | dict(model_type="qwen2", max_position_embeddings=1010000, dual_chunk_attention_config=chunks)
    assert architecture_from_config(config).max_positions == 253952


def test_unknown_rope_parameters_are_rejected_by_name():
    with pytest.raises(ValueError, match="extrapolation_factor=0.5"):
        architecture_from_config(BASE | dict(model_type="qwen3", rope_scaling=YARN | {"extrapolation_factor": 0.5}))


def _load_fails(rank, world, directory, message):
    with pytest.raises(ValueError, match=message):
        _our_logprobs(directory)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        pytest.param({"tie_word_embeddings": True}, "tie_word_embeddings is true, but lm_head.weight differs", id="C4"),
        ({"intermediate_size": 64}, r"gate_proj.weight has shape \[128, 64\], but config.json implies \[64, 64\]"),
    ],
)
def test_a_config_that_contradicts_its_weights_is_rejected(one_rank, checkpoints, tmp_path, change, message):
    shutil.copy(checkpoints["qwen3"] / "model.safetensors", tmp_path)
    (tmp_path / "config.json").write_text(json.dumps(config_of(checkpoints, "qwen3") | change))
    one_rank.run(_load_fails, str(tmp_path), message)


def test_end_ids_at_the_top_level_count_beside_those_of_the_language_model():
    text = BASE | {"hidden_size_per_layer_input": 0, "eos_token_id": 1}
    config = {"model_type": "gemma4", "eos_token_id": [1, 106], "text_config": text}
    assert architecture_from_config(config).eos_token_ids == (1, 106)


def test_minimax_rotates_rotary_dim_of_a_head():
    config = BASE | {"model_type": "minimax_m2", "rotary_dim": 32, "rope_parameters": {"rope_type": "default"}}
    assert architecture_from_config(config).rotary_share == 0.25


def test_olmo3_applies_flat_rope_parameters_to_its_full_attention():
    config = BASE | {"model_type": "olmo3", "num_hidden_layers": 4}
    flat = architecture_from_config(config | {"rope_parameters": YARN | {"rope_theta": 500000}})
    assert flat == architecture_from_config(config | {"rope_scaling": YARN, "rope_theta": 500000})
    assert [dict(layer.rope)["rope_type"] for layer in flat.attention_layers] == ["default"] * 3 + ["yarn"]
