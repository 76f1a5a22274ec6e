"""The costs that are estimated from a config agree with the models' published sizes."""

import json

import pytest
from published_models import PUBLISHED

from megatron_rollout.engine.step_costs import StepCosts
from megatron_rollout.model.hf_config import read_architecture

_QWEN3 = dict(vocab_size=151936, head_dim=128, max_position_embeddings=40960, rope_theta=1e6, rms_norm_eps=1e-6)
CONFIGS = PUBLISHED | {
    "Qwen3-32B": _QWEN3
    | dict(model_type="qwen3", num_hidden_layers=64, hidden_size=5120, intermediate_size=25600)
    | dict(num_attention_heads=64, num_key_value_heads=8),
    "Qwen3-30B-A3B": _QWEN3
    | dict(model_type="qwen3_moe", num_hidden_layers=48, hidden_size=2048, intermediate_size=6144)
    | dict(num_attention_heads=32, num_key_value_heads=4, num_experts=128, num_experts_per_tok=8)
    | dict(moe_intermediate_size=768),
}


def _architecture(name, directory):
    (directory / "config.json").write_text(json.dumps(CONFIGS[name]))
    return read_architecture(str(directory))


@pytest.mark.parametrize(
    ("name", "total", "active", "tp", "groups"),
    [
        ("Qwen3-32B", 32.8e9, 31.2e9, 2, 1),
        ("Qwen3-32B", 32.8e9, 31.2e9, 8, 1),
        ("Qwen3-30B-A3B", 30.5e9, 2.7e9, 2, 1),
        ("Qwen3-30B-A3B", 30.5e9, 2.7e9, 1, 2),
        ("Mistral-7B-v0.1", 7.2e9, 7.0e9, 1, 1),
    ],
)
def test_a_step_costs_the_launch_and_reading_the_weights(tmp_path, name, total, active, tp, groups):
    """`active` leaves out the embeddings."""
    step_s = 2e-3 + 2 * total / tp / groups / 4.3e12
    token_s = 2 * active / tp / 420e12
    costs = StepCosts.of(_architecture(name, tmp_path).with_attention_dp(groups), tp=tp, gpu=True)
    assert costs.step == pytest.approx(step_s / token_s, rel=0.05)


def test_only_layers_without_a_window_make_a_long_context_dearer(tmp_path):
    full, windowed = (
        StepCosts.of(_architecture(name, tmp_path), tp=2, gpu=True) for name in ("Qwen3-32B", "Mistral-7B-v0.1")
    )
    attention_flops = 4 * 64 * 64 * 128 * 24_000 / 2
    assert full.prefill(24_000) == pytest.approx(24_000 * (1 + attention_flops / (2 * 31.2e9)), rel=0.01)
    assert full.prefill(24_000) == pytest.approx(full.prefill(4000) + full.prefill(20_000, 4000))
    assert full.key == pytest.approx(64 * 8 * 128 * 4 / 4.3e12 / (2 * 31.2e9 / 420e12), rel=0.01)
    assert (windowed.prefill(24_000), windowed.key) == (24_000, 0)
