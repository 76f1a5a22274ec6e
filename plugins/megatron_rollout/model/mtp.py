"""The multi-token prediction (MTP) head of DeepSeek-V3, GLM-4.5 and 4.7, MiMo, Qwen3-Next and Qwen3.5.

The head is one more decoder layer that shares the model's embedding and output layer. It is a separate module, because it
only proposes draft tokens for speculative decoding: a weight update may leave it out, and neither LoRA nor the built-in
trainer touches it.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch
from megatron.core.transformer.transformer_block import TransformerBlock, TransformerBlockSubmodules
from torch import Tensor

from megatron_rollout.model.architecture import Architecture
from megatron_rollout.model.build import decoder_layer_spec, transformer_config
from megatron_rollout.model.layers.norm import RMSNorm
from megatron_rollout.model.weights import MTPWeightMap
from megatron_rollout.runtime.device import device


class MTPHead(torch.nn.Module):
    """This rank's shard of the MTP head, with uninitialized parameters. The engine runs it like a model of one layer.

    Args:
        architecture: A model whose family has an MTP head.
        model: This rank's shard of that model, without pipeline or sequence parallelism.
    """

    post_process = True

    def __init__(self, architecture: Architecture, model: Any) -> None:
        super().__init__()
        groups, width, dtype = model.pg_collection, architecture.hidden_size, model.config.params_dtype
        self.weight_map = MTPWeightMap.for_rank(architecture, groups.tp.size(), groups.tp.rank())
        self.config = transformer_config(replace(architecture, num_layers=1), tp=groups.tp.size(), dtype=dtype)
        layer = decoder_layer_spec(self.weight_map.architecture, self.weight_map.layer_offset)
        spec = TransformerBlockSubmodules(layer_specs=[layer], layer_norm=RMSNorm)
        self.decoder = TransformerBlock(self.config, spec, pg_collection=groups)
        self.decoder.layers[0].layer_number = architecture.num_layers + 1  # This selects its part of the KV cache.
        self.rotary_pos_emb = model.rotary_pos_emb
        self.token_norm, self.hidden_norm = (RMSNorm(self.config, width, architecture.norm_eps) for _ in range(2))
        self.projection = torch.nn.utils.skip_init(torch.nn.Linear, 2 * width, width, bias=False, dtype=dtype)
        self.to(device()).eval()

    def combine(self, embeddings: Tensor, hidden: Tensor) -> Tensor:
        """Return the layer's input from the next tokens' embeddings and the decoder's output, all [tokens, 1, hidden]."""
        parts = self.token_norm(embeddings), self.hidden_norm(hidden)
        return self.projection(torch.cat(parts[::-1] if self.weight_map.names.hidden_first else parts, -1))
