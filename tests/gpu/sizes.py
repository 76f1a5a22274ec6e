"""The sizes of the tests: those of real models on a GPU, and narrow ones on the simulated GPU."""

import os

from benchmarks.shapes import SHAPES

SIMULATED = bool(os.environ.get("SIMULATED_CUDA"))

#: The heads keep their widths, because those select the kernels' tiles.
_NARROW = dict(num_hidden_layers=2, hidden_size=128, intermediate_size=256, vocab_size=8192)
_NARROW_QWEN3_5 = _NARROW | dict(full_attention_interval=2, num_attention_heads=4, num_key_value_heads=2)
_NARROW_QWEN3_5 |= dict(linear_num_key_heads=2, linear_num_value_heads=4)
_NARROW_SHAPES = {
    "0.5b": _NARROW | dict(num_attention_heads=14, head_dim=64),
    "small-cpu": dict(num_hidden_layers=2, intermediate_size=256),
    "mixture": _NARROW | dict(moe_intermediate_size=128),
    "latent": _NARROW | dict(moe_intermediate_size=128),
    "delta": _NARROW | dict(full_attention_interval=2),
    "qwen3.5-4-layers": _NARROW_QWEN3_5,
    "qwen3.5-moe-4-layers": _NARROW_QWEN3_5 | dict(moe_intermediate_size=64, shared_expert_intermediate_size=64),
    "gpt-oss-2-layers": _NARROW
    | dict(hidden_size=192, intermediate_size=192, num_attention_heads=8, num_key_value_heads=1),
    "gemma-4-6-layers": _NARROW
    | dict(num_hidden_layers=6, moe_intermediate_size=64, num_attention_heads=2, num_key_value_heads=1)
    | dict(num_global_key_value_heads=1),
    "nemotron-5-layers": _NARROW
    | dict(num_hidden_layers=5, num_attention_heads=4, num_key_value_heads=1, mamba_num_heads=4, n_groups=2)
    | dict(moe_intermediate_size=96, moe_shared_expert_intermediate_size=128, moe_latent_size=64),
}


def sized(real, simulated):
    return simulated if SIMULATED else real


def narrow_the_shapes():
    for name, sizes in _NARROW_SHAPES.items():
        SHAPES[name] = SHAPES[name] | sizes
