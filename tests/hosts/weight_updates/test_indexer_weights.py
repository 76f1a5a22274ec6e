"""The framework sends the indexer's weights under the names and in the shapes that our servers expect."""

from types import SimpleNamespace

import torch
from framework_modules import framework_module

from megatron_rollout.model.indexer_config import IndexerConfig


def test_the_frameworks_converter_gives_our_names():
    convert = framework_module("backends.megatron_utils.megatron_to_hf.deepseekv3").convert_deepseekv3_to_hf
    args = SimpleNamespace(kv_channels=192, num_attention_heads=64, num_query_groups=64, indexer_rope_interleave=True)
    for name, shape in IndexerConfig(32, 128, 2048, True).tensors(hidden=16, q_lora_rank=8).items():
        ((sent, tensor),) = convert(args, f"module.module.decoder.layers.2.self_attention.{name}", torch.zeros(shape))
        assert (sent, tensor.shape) == (f"model.layers.2.self_attn.indexer.{name}", shape)
