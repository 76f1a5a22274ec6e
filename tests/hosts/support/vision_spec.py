"""A `--spec` for slime's Qwen3.5 vision model, with torch layers in place of Transformer Engine's."""

from functools import partial

import torch
import torch.nn.functional as F
from megatron.core.tensor_parallel.layers import ColumnParallelLinear
from slime_plugins.models import qwen3_5_vl
from transformers import AutoConfig

from tests.chaos.testbed import layers


class ZeroCenteredNormedLinear(layers.NormedLinear):
    def forward(self, x, *args, **options):
        x = F.rms_norm(x, x.shape[-1:], 1 + self.layer_norm_weight, self.config.layernorm_epsilon)
        return ColumnParallelLinear.forward(self, x, *args, **options)


def provider(args, config, vp_stage):
    # slime's function rejects sequences of odd length even without context parallelism, where it is the identity.
    qwen3_5_vl.get_packed_cp_local_indices = lambda cu_seqlens, *_: torch.arange(int(cu_seqlens[-1]))
    block = layers.spec(args, config, vp_stage)
    parts = block.layer_specs[0].submodules
    parts.self_attention.submodules.linear_qkv = layers._submodules(parts.mlp).linear_fc1 = ZeroCenteredNormedLinear
    return partial(qwen3_5_vl.Qwen3_5VLModel, config, block, AutoConfig.from_pretrained(args.hf_checkpoint), args)
