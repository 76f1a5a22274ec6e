"""`--true-on-policy` in the launcher: what it rejects, and how it reaches the framework's train actors."""

from __future__ import annotations

import json
import logging
from argparse import Namespace
from collections.abc import Iterator
from pathlib import Path

from megatron_rollout.config import raise_if
from megatron_rollout.model.exact.coverage import exact_problems
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.serve.args import layout
from trainer_hooks.frameworks.args import script_is_asynchronous
from trainer_hooks.frameworks.servers.staleness import VersionCheck

logger = logging.getLogger(__name__)

_NO_REPLAY = "the trainer chooses the rollout's experts without it; leave it out"
_OWN_PATH = "it bypasses the layers' forward pass; leave it out"
#: The options that are not covered, unless they are off.
_UNCOVERED = {
    "fp8": "FP8 is not covered; leave it out",
    "fp4": "FP4 is not covered; leave it out",
    "lora_rank": "LoRA is not covered; train all weights",
    "multi_lora": "LoRA is not covered; train all weights",
    "multimodal_keys": "images are not covered; leave it out",
    "sglang_config": "its other models would get the policy's restrictions; serve them separately",
    "attention_dropout": "rollouts have no dropout; set it to 0",
    "hidden_dropout": "rollouts have no dropout; set it to 0",
    "moe_input_jitter_eps": "rollouts have no jitter; leave it out",
    "moe_expert_capacity_factor": "rollouts drop no tokens; leave it out",
    "fp32_residual_connection": "rollouts keep the residual in the model's dtype; leave it out",
    "use_rollout_routing_replay": _NO_REPLAY,
    "use_routing_replay": _NO_REPLAY,
    "true_on_policy_contract": "it selects SGLang's kernels; leave it out",
    "overlap_param_gather": "the exact forward pass does not wait for the parameters; leave it out",
    "use_megatron_fsdp": "the exact forward pass needs whole parameters; leave it out",
    "overlap_moe_expert_parallel_comm": _OWN_PATH,
    "hybrid_context_parallel": "all sequences must have the same CP size; leave it out",
    "fine_grained_activation_offloading": "activations are recomputed instead; leave it out",
}
#: The options that are covered with one value only.
_REQUIRED = {"train_backend": "megatron", "cuda_graph_impl": "none"}
#: With these, the model is built from the checkpoint's config.
_OWN_MODELS = {"megatron_to_hf_mode": "bridge", "train_backend": "fsdp"}
#: The only scaling of RoPE that the frameworks can give Megatron, with --use-rope-scaling.
_LLAMA_3_1 = dict(
    rope_type="llama3", factor=8, low_freq_factor=1, high_freq_factor=4, original_max_position_embeddings=8192
)


def _problems(args: Namespace) -> Iterator[str]:
    if args.rollout_backend != "megatron" and not getattr(args, "debug_train_only", False):
        yield "--true-on-policy needs --rollout-backend megatron"
    for name, hint in _UNCOVERED.items():
        if getattr(args, name, None):
            yield f"--true-on-policy excludes --{name.replace('_', '-')}: {hint}"
    for name, value in _REQUIRED.items():
        if (found := getattr(args, name, None)) not in (None, value):
            yield f"--true-on-policy needs --{name.replace('_', '-')} {value}, got {found}"
    if getattr(args, "allgather_cp", False) and args.context_parallel_size > 1:
        yield "--true-on-policy excludes --allgather-cp: it covers only the zigzag split of sequences; leave it out"
    if args.rollout_attention_backend not in ("auto", "triton"):
        yield f"--true-on-policy takes no --rollout-attention-backend {args.rollout_attention_backend}"
    architecture, tp = read_architecture(args.hf_checkpoint), getattr(args, "tensor_model_parallel_size", 1)
    if architecture.experts and (size := getattr(args, "expert_tensor_parallel_size", None) or tp) > 1:
        yield f"--true-on-policy needs --expert-tensor-parallel-size 1, got {size}"
    if "quantization_config" in json.loads(Path(args.hf_checkpoint, "config.json").read_text()):
        yield "--true-on-policy does not cover FP8 or INT4 weights; give an unquantized --hf-checkpoint"
    yield from exact_problems(architecture, tp=tp)
    if args.rollout_backend == "megatron":
        pp = args.rollout_pipeline_model_parallel_size or getattr(args, "sglang_pp_size", None) or 1
        gpus = args.rollout_num_gpus_per_engine
        try:
            layout(architecture, max(1, gpus // pp), pp, exact=True)
        except ValueError as error:
            yield f"--true-on-policy with --rollout-num-gpus-per-engine {gpus}: {error}"


def use_exact_training(framework: str, args: Namespace) -> None:
    """Make each train actor call `on_policy_rank.install`. Raise ConfigError for what the option does not cover."""
    raise_if(dict.fromkeys(_problems(args)))
    args.given_megatron_init_path = args.custom_megatron_init_path
    args.custom_megatron_init_path = "trainer_hooks.frameworks.on_policy_rank.install"
    args.true_on_policy_framework = framework
    lags = args.max_rollouts_ahead or args.keep_old_actor or script_is_asynchronous()
    args.samples_are_current = not lags and VersionCheck(args, serves_frozen_models=False).within_rollout


def warn_about_rope(args: Namespace) -> None:
    """Warn if, without the option, the framework's own model will lack the checkpoint's scaling of RoPE."""
    if "hf_checkpoint" not in args:  # A custom `Framework` may name its model otherwise.
        return
    a = read_architecture(args.hf_checkpoint)
    rope = dict(a.rope_scaling)
    has_own_code = any(vars(args).get(name) == value for name, value in _OWN_MODELS.items())
    if not rope or a.latent or a.attention_layers or has_own_code or vars(args).get("custom_model_provider_path"):
        return
    if not (getattr(args, "use_rope_scaling", False) and _LLAMA_3_1.items() <= rope.items()):
        logger.warning(
            "--hf-checkpoint scales RoPE in a way that the framework does not pass to Megatron, so the trainer's "
            "logprobs will differ from the rollout's; --true-on-policy gives the trainer the same RoPE"
        )
