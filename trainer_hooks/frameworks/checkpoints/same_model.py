"""Refuse to continue a checkpoint as another model. Nothing here changes a file, and no path is compared."""

from __future__ import annotations

import contextlib
from argparse import Namespace
from collections.abc import Mapping
from typing import Any

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.model.config_summary import changed_settings, summarize_config
from trainer_hooks.frameworks.checkpoints import adapters
from trainer_hooks.frameworks.checkpoints.directories import holds_adapter, path_of
from trainer_hooks.frameworks.checkpoints.identity import loaded_rollout, saved_options
from trainer_hooks.frameworks.checkpoints.refusals import choices, new_directories
from trainer_hooks.frameworks.checkpoints.roles import paired_checkpoints
from trainer_hooks.frameworks.seam.option_view import as_flag, view
from trainer_hooks.frameworks.seam.settings import Settings
from trainer_hooks.runs.folders import is_same_directory, tracker_of

#: Megatron's options that decide what the weights compute.
_MODEL_OPTIONS = """
    num_layers hidden_size ffn_hidden_size num_attention_heads num_query_groups kv_channels swiglu squared_relu
    normalization norm_epsilon layernorm_epsilon qk_layernorm add_bias_linear add_qkv_bias
    untie_embeddings_and_output_weights position_embedding_type rotary_base rotary_percent rotary_interleaved
    use_rope_scaling rope_type rotary_scaling_factor mscale mscale_all_dim multi_latent_attention q_lora_rank kv_lora_rank
    qk_head_dim qk_pos_emb_head_dim v_head_dim num_experts moe_ffn_hidden_size moe_shared_expert_intermediate_size
    moe_router_topk moe_router_score_function moe_router_pre_softmax moe_router_topk_scaling_factor moe_router_num_groups
    moe_router_group_topk
"""
_OF_CONFIG = "config.json's "


def describe_model(args: Namespace) -> dict[str, Any]:
    """Return the settings of the actor's model that its checkpoints record: Megatron's options, and the config's."""
    config = summarize_config(view(args).hf_checkpoint)
    return _model_options(args) | {_OF_CONFIG + key: value for key, value in config.items()}


def config_settings(model: Mapping[str, Any]) -> dict[str, Any]:
    """Return the summary of the config within a result of `describe_model`."""
    return {key.removeprefix(_OF_CONFIG): value for key, value in model.items() if key.startswith(_OF_CONFIG)}


def _model_options(args: Namespace) -> dict[str, Any]:
    options = view(args)  # These may be a checkpoint's, from another release of Megatron.
    values = {as_flag(name): options[name] for name in _MODEL_OPTIONS.split() if name in options}
    return {flag: value for flag, value in values.items() if value is not None}


def check_model(roles: Mapping[str, Namespace], *, resumes: bool) -> None:
    """Raise ConfigError if a role would continue a training checkpoint that does not belong to its model.

    Args:
        roles: The options with which each role loads.
        resumes: Whether the launch continues an event log. Any other launch may change the model in a new --save.
    """
    if view(roles["actor"]).num_rollout == 0 or view(roles["actor"]).debug_rollout_only:
        return  # An evaluation may try other settings, because it trains nothing.
    model = describe_model(roles["actor"])
    for role, args in roles.items():
        if (rollout := loaded_rollout(args)) is None or not (
            resumes or is_same_directory(view(args).load, view(args).save)
        ):
            continue
        if changes := changed_settings(_saved_model(role, view(args).load, rollout), model):
            problem = f"{path_of(view(args).load, rollout)} was trained with {', '.join(changes)}"
            remedy = "To resume it, use its model and options. A run with other settings needs its own directories"
            raise ConfigError([f"{problem}. {remedy}. {choices(args, roles['actor'].load)}"])
    if "critic" in roles:
        _check_pair(roles["actor"], roles["critic"])


def _saved_model(role: str, directory: str, rollout: int) -> Mapping[str, Any]:
    """Return what a checkpoint knows of the actor's model. One without a record still has the options of its role."""
    if holds_adapter(directory, rollout):
        with contextlib.suppress(OSError, ValueError):  # The adapter explains a damaged manifest.
            return adapters.read_manifest(path_of(directory, rollout)).get("model", {})
    if (options := saved_options(directory, rollout)) is None:
        return {}
    return Settings(options).model or (_model_options(options) if role == "actor" else {})


def _check_pair(actor: Namespace, critic: Namespace) -> None:
    """Raise ConfigError if the actor would load a critic's checkpoint, or one of another rollout than its critic's."""
    if (rollout := loaded_rollout(actor)) is None:
        return
    if _has_value_head(actor.load, rollout):
        raise ConfigError(
            [
                f"{path_of(actor.load, rollout)} holds a critic, and not the actor. slime alone and earlier releases let "
                f"the critic overwrite the actor's checkpoints. Begin a new run, with {new_directories(actor)}, "
                "from the initial model or from a converted export of --save-hf."
            ]
        )
    of_critic = loaded_rollout(critic)
    is_paired = is_same_directory(critic.load, paired_checkpoints(actor, critic))
    if is_paired and of_critic is not None and of_critic != rollout:
        ahead = actor.load if rollout > of_critic else critic.load
        raise ConfigError(
            [
                f"The actor would resume after rollout {rollout} from {actor.load}, and the critic after rollout "
                f"{of_critic} from {critic.load}. Write a rollout that both have saved, such as "
                f"{min(rollout, of_critic)}, into {tracker_of(ahead)}."
            ]
        )


def _has_value_head(directory: str, rollout: int) -> bool:
    """Return whether a distributed checkpoint's output layer has a single row. Megatron would load it into the actor."""
    if not (path_of(directory, rollout) / ".metadata").exists():
        return False
    from torch.distributed.checkpoint import FileSystemReader

    tensors = FileSystemReader(path_of(directory, rollout)).read_metadata().state_dict_metadata
    shapes = (getattr(entry, "size", ()) for name, entry in tensors.items() if name.endswith("output_layer.weight"))
    return any(tuple(shape[:1]) == (1,) for shape in shapes)
