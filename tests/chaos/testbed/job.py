"""A tiny training job for either framework: a checkpoint, synthetic rollouts and the command line."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import torch

from tests.chaos.testbed.no_gpu import FRAMEWORK, IS_MILES
from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

ROLLOUTS, PROMPTS, ANSWERS = 3, 4, 4
# Runs are compared weight by weight. With Adam's usual 1e-8, a gradient of pure rounding noise moves a weight by a
# large fraction of the learning rate, in a direction that depends on how the batch was split.
ADAM_EPS = 1e-6
#: The option of a job without --prompt-data. slime needs none.
NO_PROMPTS = "" if FRAMEWORK == "slime" else "--disable-rollout-global-dataset"


def make_job(directory: Path, *, rollouts: int = ROLLOUTS, **shape: Any) -> Path:
    """Write a Qwen3 job to `directory`. `shape` is passed to `make_checkpoint`."""
    shape = {"characters": "abcdefghijklmnopqrstuvwxyz0123456789 ", "tied": False, "max_positions": 256, **shape}
    make_checkpoint(directory / "hf", **shape)
    # An empty directory named like a Megatron checkpoint makes Miles start from the seeded weights.
    (directory / "iter_0000000").mkdir()
    (directory / "iter_0000000" / "none").touch()
    rng = random.Random(1)
    for rollout in range(rollouts):
        samples = [_sample(rng, rollout * PROMPTS * ANSWERS + i) for i in range(PROMPTS * ANSWERS)]
        torch.save({"rollout_id": rollout, "samples": samples}, directory / f"{rollout}.pt")
    return directory


def _sample(rng: random.Random, index: int) -> dict[str, object]:
    """Return a random sample in the format of --load-debug-rollout-data."""
    prompt, response = rng.randint(3, 9), rng.randint(4, 40)
    return {
        "group_index": index // ANSWERS,
        "index": index,
        "prompt": "p",
        "tokens": [rng.randrange(3, 38) for _ in range(prompt + response)],
        "response": "r",
        "response_length": response,
        "reward": float(rng.random() < 0.5) + 0.1 * (index % ANSWERS),
        "rollout_log_probs": [-3.6 - rng.random() * 0.1 for _ in range(response)],
        "status": "completed",
    }


def options(directory: Path, *more: str, gpus: int = 1, generates: bool = False) -> list[str]:
    """Return the framework's command line for a job. Unless `generates` is set, it trains on the synthetic rollouts."""
    config = json.loads((directory / "hf" / "config.json").read_text())
    config = config.get("text_config", config)
    load = {"miles": f"--ref-load {directory}/iter_0000000", "slime": f"--load {directory}/hf"}[FRAMEWORK]
    untie = "" if config.get("tie_word_embeddings") else "--untie-embeddings-and-output-weights"
    experts = ""
    if "num_experts" in config:
        experts = f"""
            --num-experts {config["num_experts"]} --moe-router-topk {config["num_experts_per_tok"]}
            --moe-ffn-hidden-size {config["moe_intermediate_size"]} --moe-router-dtype fp32
            --moe-router-load-balancing-type none --moe-token-dispatcher-type alltoall"""
    rollouts = "" if generates else f"--load-debug-rollout-data {directory}/{{rollout_id}}.pt --debug-train-only"
    if IS_MILES and not generates:  # It would read --prompt-data also for recorded rollouts.
        rollouts += " --disable-rollout-global-dataset"
    command_line = f"""
        {rollouts}
        --hf-checkpoint {directory}/hf {load}
        --num-rollout {ROLLOUTS} --rollout-batch-size {PROMPTS} --n-samples-per-prompt {ANSWERS}
        --global-batch-size 8 --micro-batch-size 1 --actor-num-nodes 1 --actor-num-gpus-per-node {gpus}
        --num-gpus-per-node {gpus} --advantage-estimator grpo --lr 1e-3 --lr-decay-style constant --clip-grad 1.0
        --weight-decay 0.1 --adam-beta1 0.9 --adam-beta2 0.98 --adam-eps {ADAM_EPS} --optimizer adam
        --num-layers {config["num_hidden_layers"]} --hidden-size {config["hidden_size"]}
        --ffn-hidden-size {config["intermediate_size"]} --num-attention-heads {config["num_attention_heads"]}
        --group-query-attention --num-query-groups {config["num_key_value_heads"]}
        --kv-channels {config["head_dim"]} --vocab-size {config["vocab_size"]} --max-position-embeddings 256
        --seq-length 256 --rotary-base {int(config["rope_parameters"]["rope_theta"])}
        --swiglu --disable-bias-linear --normalization RMSNorm --norm-epsilon {config["rms_norm_eps"]} --qk-layernorm
        --use-rotary-position-embeddings {untie} --make-vocab-size-divisible-by 8
        --attention-dropout 0 --hidden-dropout 0 --accumulate-allreduce-grads-in-fp32
        --transformer-impl local --spec tests.chaos.testbed.layers spec {experts}
        --no-rope-fusion --no-masked-softmax-fusion --no-bias-swiglu-fusion --no-gradient-accumulation-fusion
        --no-persist-layer-norm --distributed-backend gloo
    """
    return [*command_line.split(), *more]
