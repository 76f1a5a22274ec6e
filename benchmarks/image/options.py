"""The options of a GRPO run, as in the frameworks' example scripts. Ray's workers import this module for the reward."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

#: The values of `model_type` that `model_options` can describe.
FAMILIES = ("llama", "qwen2", "qwen3", "qwen3_moe")
PARITY_REWARD = f"--custom-rm-path {__name__}.parity_reward"
REFERENCE = "--use-kl-loss --kl-loss-coef 0.00 --kl-loss-type low_var_kl"
TOP_TOKENS = 128
#: The loss of the example scripts on slime's main branch. slime v0.4.0 has it too.
SCORE_CENTERING = f"""--use-score-centering --score-centering-top-k {TOP_TOKENS} --pg-loss-type reinforce --use-tis
    --tis-clip-low 0 --tis-clip 2 --disable-grpo-std-normalization --calculate-per-token-loss"""
OFFLOADED_OPTIMIZER = "--optimizer-cpu-offload --overlap-cpu-optimizer-d2h-h2d --use-precision-aware-optimizer"
_GRPO = """--input-key prompt --label-key label --rollout-temperature 1
    --actor-num-nodes 1 --balance-data --recompute-granularity full --recompute-method uniform --recompute-num-layers 1
    --use-dynamic-batch-size --max-tokens-per-gpu 9216 --advantage-estimator grpo --entropy-coef 0 --eps-clip 0.2
    --eps-clip-high 0.28 --optimizer adam --lr 1e-6 --lr-decay-style constant --weight-decay 0.1 --adam-beta1 0.9
    --adam-beta2 0.98 --rollout-num-gpus-per-engine 1 --attention-dropout 0 --hidden-dropout 0
    --accumulate-allreduce-grads-in-fp32 --attention-softmax-in-fp32"""


async def parity_reward(args: Any, sample: Any, **_: Any) -> float | list[float]:
    """Return a reward that differs within each group, so that every step has a gradient. Miles may pass a list."""
    return [float(member.index % 2) for member in sample] if isinstance(sample, list) else float(sample.index % 2)


async def half_equal_reward(args: Any, sample: Any, **_: Any) -> float:
    """Return a reward that differs only within every second group."""
    return float(sample.index % 2 and sample.group_index % 2)


def write_prompts(path: Path, prompts: Iterable[str]) -> Path:
    path.write_text("".join(json.dumps({"prompt": prompt, "label": "0"}) + "\n" for prompt in prompts))
    return path


def grpo_options(
    model: Path, prompts: Path, *, rollouts: int, groups: int, answers: int, longest: int, reward: str = PARITY_REWARD
) -> list[str]:
    """Return the options of a run with one optimizer step per rollout, without those of the model's architecture."""
    sizes = f"""--num-rollout {rollouts} --rollout-batch-size {groups} --n-samples-per-prompt {answers}
        --global-batch-size {groups * answers} --rollout-max-response-len {longest}"""
    return ["--hf-checkpoint", str(model), "--prompt-data", str(prompts), *f"{_GRPO} {reward} {sizes}".split()]


def model_options(config: dict[str, Any]) -> list[str]:
    """Return Megatron's options for the Hugging Face config of a model in `FAMILIES`."""
    heads, family = config["num_attention_heads"], config["model_type"]
    options = f"""--num-layers {config["num_hidden_layers"]} --hidden-size {config["hidden_size"]}
        --ffn-hidden-size {config["intermediate_size"]} --vocab-size {config["vocab_size"]} --num-attention-heads {heads}
        --group-query-attention --num-query-groups {config["num_key_value_heads"]}
        --kv-channels {config.get("head_dim") or config["hidden_size"] // heads} --use-rotary-position-embeddings
        --rotary-base {int(config.get("rope_theta") or config["rope_parameters"]["rope_theta"])} --swiglu
        --disable-bias-linear --normalization RMSNorm --norm-epsilon {config["rms_norm_eps"]}""".split()
    if not config.get("tie_word_embeddings"):
        options.append("--untie-embeddings-and-output-weights")
    if family == "qwen2":
        options.append("--add-qkv-bias")
    if family.startswith("qwen3"):
        options.append("--qk-layernorm")
    if family == "qwen3_moe":
        options += f"""--num-experts {config.get("num_experts") or config["num_local_experts"]}
            --moe-router-topk {config["num_experts_per_tok"]} --moe-ffn-hidden-size {config["moe_intermediate_size"]}
            --moe-router-dtype fp32 --moe-aux-loss-coeff 0 --moe-token-dispatcher-type alltoall --moe-grouped-gemm
            --moe-permute-fusion""".split()
    return options
