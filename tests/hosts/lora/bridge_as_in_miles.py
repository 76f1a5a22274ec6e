"""Give the released megatron-bridge the names that Miles expects of its fork. The prepared package imports this module.

It also adapts to the missing GPU. Every tensor is still computed by megatron-bridge, Megatron and Miles.
"""

import torch
import wrapt
from megatron.bridge.models.conversion.auto_bridge import AutoBridge
from megatron.bridge.models.conversion.param_mapping import AutoMapping, MegatronParamMapping

#: Miles reads Megatron's name of a tensor to trim a padded vocabulary, which only these have.
_MEGATRON_NAMES = {
    "model.embed_tokens.weight": "embedding.word_embeddings.weight",
    "lm_head.weight": "output_layer.weight",
}


def _with_megatron_names(export, _, arguments, options):
    return ((name, weight, _MEGATRON_NAMES.get(name, name)) for name, weight in export(*arguments, **options))


for _name in ("export_adapter_weights", "export_hf_weights"):
    wrapt.wrap_function_wrapper(AutoBridge, _name, _with_megatron_names)

AutoMapping.register_module_type("LinearCrossEntropyModule", "column")  # The output layer of Miles' Megatron.


@wrapt.patch_function_wrapper(MegatronParamMapping, "scatter_to_tp_ranks")
def _with_contiguous_shards(scatter, _, arguments, options):
    """gloo's scatter ignores strides."""
    shards, *others = arguments
    return scatter(shards and [shard.contiguous() for shard in shards], *others, **options)


@wrapt.patch_function_wrapper(AutoBridge, "to_megatron_provider")
def _without_fused_permutation(provide, _, arguments, options):
    """Miles has no option that turns this kernel off in a LoRA model."""
    provider = provide(*arguments, **options)
    provider.moe_permute_fusion = False
    return provider


torch.cuda.ipc_collect = lambda: None  # Miles calls it after it has sent an adapter to a colocated server.
