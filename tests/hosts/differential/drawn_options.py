"""The options of the frameworks that a trial draws from its seed."""

from __future__ import annotations

import functools
import importlib.util
import random
from dataclasses import dataclass
from pathlib import Path

#: The optimizer steps of each rollout. A cell dies in the first one.
STEPS = (2, 1, 1)
ROLLOUTS = len(STEPS)
#: The cells restart from a checkpoint before this rollout.
RESTART = 2
BATCH = 6
EPSILON = {"bfloat16": 2.0**-7, "float32": 2.0**-23}
#: The relative error of a gradient. bfloat16 rounds each activation. In float32, long sums in another order dominate.
TOLERANCE = {"bfloat16": 4 * EPSILON["bfloat16"], "float32": 1e-4}

_MOE = (
    "--moe-grouped-gemm --moe-router-score-function sigmoid --moe-router-pre-softmax --moe-router-enable-expert-bias "
    "--moe-router-bias-update-rate 0.001"
)
_MTP = "--mtp-num-layers 1 --enable-mtp-training --position-embedding-type rope"
_REFERENCE = "--use-kl-loss --kl-loss-coef 0.5 --kl-loss-type low_var_kl"
_PRECISION_AWARE = "--use-precision-aware-optimizer"
#: By kind of choice, the options of each choice.
OPTIONS = {
    "model": {"dense": "", "moe": _MOE, "mtp": _MTP},
    "dtype": {"bfloat16": "", "float32": ""},
    "estimator": {
        "grpo": "",
        "grpo, whitened": "--normalize-advantages",
        "gspo": "--advantage-estimator gspo",
        "cispo": "--advantage-estimator cispo",
        "reinforce++": "--advantage-estimator reinforce_plus_plus --normalize-advantages --gamma 0.95",
        "reinforce++ baseline": "--advantage-estimator reinforce_plus_plus_baseline --normalize-advantages",
        "ppo": "--advantage-estimator ppo",
    },
    "loss": {
        "plain": "",
        "entropy": "--entropy-coef 0.05",
        "kl loss": _REFERENCE,
        "kl reward": "--kl-coef 0.5",
        "tis": "--use-tis",
        # Wide limits, because a token on a limit makes the gradient jump.
        "rollout logprobs": "--use-rollout-logprobs --eps-clip 0.99 --eps-clip-high 100",
    },
    "average": {"by sample": "", "by token": "--calculate-per-token-loss"},
    "router loss": {
        "none": "",
        "aux_loss": "--moe-router-load-balancing-type aux_loss --moe-aux-loss-coeff 0.1",
        "seq_aux_loss": "--moe-router-load-balancing-type seq_aux_loss --moe-aux-loss-coeff 0.1",
        "z loss": "--moe-z-loss-coeff 0.01",
    },
    "schedule": {
        "linear": "--lr-decay-style linear --lr-warmup-iters 1 --lr-warmup-init 2e-4 --min-lr 1e-4",
        "cosine": "--lr-decay-style cosine --lr-warmup-fraction 0.3 --lr-warmup-init 2e-4 --min-lr 1e-4",
        "wsd": "--lr-decay-style WSD --lr-warmup-iters 2 --lr-wsd-decay-iters 3 --lr-wsd-decay-style linear",
        "from checkpoint": "--lr-decay-style linear --lr-warmup-iters 1 --use-checkpoint-opt-param-scheduler",
        "overridden": "--lr-decay-style cosine --lr-warmup-iters 1 --override-opt-param-scheduler",
    },
    "optimizer": {
        "adam": "",
        "clipped": "--clip-grad 0.05",
        "reset": "--reset-optimizer-states",
        "precision-aware": _PRECISION_AWARE,
        "bfloat16 moments": f"{_PRECISION_AWARE} --exp-avg-dtype bf16 --exp-avg-sq-dtype bf16",
    },
    "batching": {
        "single": "",
        "pairs": "--micro-batch-size 2",
        "dynamic": "--use-dynamic-batch-size --max-tokens-per-gpu 48",
        "balanced": "--use-dynamic-batch-size --max-tokens-per-gpu 96 --balance-data",
    },
    "layout": {
        "one rank": "",
        "dp": "",
        "dp, overlapped": "--overlap-grad-reduce",
        "tp": "--tensor-model-parallel-size 2 --sequence-parallel",
        "pp": "--pipeline-model-parallel-size 2",
        "ep": "--expert-model-parallel-size 2",
    },
    "memory": {
        "resident": "",
        "recomputed": "--recompute-granularity full --recompute-method uniform --recompute-num-layers 1",
        "offloaded": "--offload-train --colocate --rollout-num-gpus-per-engine 1",
    },
    "save": {
        "plain": "",
        "async": "--async-save",
        "reshardable": "--dist-ckpt-optim-fully-reshardable",
        "no rng": "--no-save-rng",
        "no optimizer": "--no-save-optim",
    },
    "samples": {"all trained": "", "some masked": "", "some without advantage": "--skip-zero-advantages"},
    "cells": {"2": "", "3": ""},
    "death": {moment: "" for moment in ("forward", "before_reduce", "before_vote", "after_step")},
    "victim": {"0": "", "1": ""},
    "after a death": {"continue": "", "wait": ""},
    "teacher": {"no teacher": "", "megatron": "--use-opd --opd-type megatron --opd-kl-coef 0.5"},
}
#: These are drawn more often. The frameworks train in bfloat16, and a cell of one rank takes the least time.
_WEIGHTS = {"bfloat16": 2, "one rank": 3, "dp": 2, "ep": 2, "2": 3, "single": 2}


@dataclass(frozen=True)
class Trial:
    """One choice of each kind in `OPTIONS`. A kind that `choices` leaves out has its first."""

    choices: dict[str, str]

    def __getitem__(self, kind: str) -> str:
        return self.choices.get(kind, next(iter(OPTIONS[kind])))

    @property
    def options(self) -> list[str]:
        return [word for kind, choices in OPTIONS.items() for word in choices[self[kind]].split()]

    @property
    def cell_size(self) -> int:
        return 1 if self["layout"] == "one rank" else 2

    @property
    def model_size(self) -> int:
        """The ranks of the framework alone, which has no more data-parallel ones than it needs."""
        return 2 if self["layout"] in ("tp", "pp", "ep") else 1


@functools.cache
def _has_slimes_patch() -> bool:
    """Return whether Megatron has slime's patch, without which it loads a padding flag as a tensor of the optimizer."""
    optimizer = Path(importlib.util.find_spec("megatron.core").origin).with_name("optimizer")
    return "pop('padding'" in (optimizer / "distrib_optimizer.py").read_text()


def _is_comparable(trial: Trial) -> bool:
    """Return whether the framework alone runs these options, with a result that does not depend on its DP size."""
    moe = trial["model"] == "moe"
    mtp = trial["model"] == "mtp"
    # These are computed by micro-batch, or include the tokens that pad one.
    by_micro_batch = trial["router loss"] != "none" or (mtp and trial["average"] == "by sample")
    by_micro_batch |= (moe or mtp) and trial["layout"] == "tp"
    needs_tokens = mtp or trial["estimator"] == "reinforce++"
    # Megatron cannot load these checkpoints of its precision-aware optimizer.
    unreadable = {"reshardable"} if _has_slimes_patch() else OPTIONS["save"].keys() - {"no optimizer"}
    # These give a sample without an advantage a gradient or an effect. The MoE model updates its routers' biases.
    needs_all_samples = moe or mtp or trial["estimator"] not in ("grpo", "gspo", "cispo")
    needs_all_samples |= trial["loss"] in ("entropy", "kl loss", "kl reward") or trial["teacher"] == "megatron"
    return not any(
        (
            by_micro_batch and trial["batching"] != "single",
            not moe and (trial["router loss"] != "none" or trial["layout"] == "ep"),
            trial["layout"].startswith(("dp", "ep")) and trial["batching"] == "pairs",  # Three pairs for two ranks.
            needs_tokens and trial["samples"] == "some masked",
            needs_all_samples and trial["samples"] == "some without advantage",
            _PRECISION_AWARE in trial.options and trial["dtype"] == "float32",
            _PRECISION_AWARE in trial.options and trial["save"] in unreadable,
            trial["estimator"] == "ppo" and mtp,
        )
    )


def draw(seed: int) -> Trial:
    """Draw a model, and then other choices until they fit together."""
    rng = random.Random(f"slime {seed}")
    model = rng.choice(list(OPTIONS["model"]))
    while True:
        choices = {
            kind: rng.choices(list(named), [_WEIGHTS.get(name, 1) for name in named])[0]
            for kind, named in OPTIONS.items()
            if kind != "teacher"
        }
        if _is_comparable(trial := Trial(choices | {"model": model})):
            # The teacher is drawn last, so that it changes none of a seed's other choices.
            distilling = Trial(trial.choices | {"teacher": "megatron"})
            return distilling if rng.random() < 0.25 and _is_comparable(distilling) else trial
