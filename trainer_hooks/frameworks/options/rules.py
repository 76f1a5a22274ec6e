"""The options of slime and Miles that our features reject. docs/reference/rejected_options.md is generated from this."""

from __future__ import annotations

import inspect
from argparse import Namespace
from collections.abc import Callable
from typing import NamedTuple

from trainer_hooks.frameworks.settings import option
from trainer_hooks.samples.zero_advantages import SKIP

ROLLOUTS = "--rollout-backend megatron"
CELLS = "--num-trainer-cells"
ON_POLICY = "--true-on-policy"
AHEAD = "--max-rollouts-ahead"
TOKEN = "--rollout-http-token"
LOW_MEMORY = "--low-memory-logprobs"
#: The value of `framework` for rules that apply to both slime and Miles.
BOTH = ""
#: The estimators that give every token its sample's reward, relative to its group, as the advantage.
GROUP_ESTIMATORS = ("grpo", "gspo", "cispo")
_HAS_GRADIENT = "it gives those samples a gradient"
_NO_TOKEN = f"its requests would lack {TOKEN}; leave one of them out"


class Rule(NamedTuple):
    """A framework option that one of our features rejects unless it is off or has an allowed value.

    Attributes:
        flag: The option's name, followed by a value if only that value is rejected.
        allowed: The values that are accepted, besides being off.
        when: Returns whether the rule applies to a run. The text in `remedy` should name that condition.
    """

    flag: str
    remedy: str
    allowed: tuple[object, ...] = ()
    when: Callable[[Namespace], object] = lambda args: True

    @property
    def name(self) -> str:
        """The option's attribute in `args`."""
        return self.flag.split()[0].removeprefix("--").replace("-", "_")

    def problem(self, args: Namespace) -> str:
        """Return the message for a run that breaks this rule, or ""."""
        value = option(args, self.name)
        value = getattr(value, "value", value)  # Miles has enums.
        if rejected := self.flag.partition(" ")[2]:
            is_broken = rejected in (value if isinstance(value, list) else [value])
        else:
            is_broken = bool(value) and value not in self.allowed
        shown = f"{self.flag} {value}" if self.allowed else self.flag
        return f"{shown}: {self.remedy}" if is_broken and self.when(args) else ""


def _writes_weights(args: Namespace) -> bool:
    return bool(option(args, "update_weight_transport") == "disk")


def _sends_adapter(args: Namespace) -> bool:
    return not option(args, "lora_train_only")


def _trains_mtp_layers(args: Namespace) -> bool:
    """Return whether the MTP layers have a training loss.

    They always do in plain Megatron. With the frameworks' patch of Megatron, it depends on --enable-mtp-training.
    """
    from megatron.core.models.gpt import GPTModel

    is_patched = "mtp_kwargs" in inspect.signature(GPTModel._postprocess).parameters
    return bool(option(args, "enable_mtp_training")) or not is_patched


def _saves_precision_aware_state(args: Namespace) -> bool:
    """Return whether Megatron's checkpoints hold the state of a precision-aware optimizer on the GPUs."""
    saves_optimizer = option(args, "save") and not (option(args, "no_save_optim") or option(args, "lora_rank"))
    is_on_gpu = option(args, "use_precision_aware_optimizer") and not option(args, "optimizer_cpu_offload")
    return bool(saves_optimizer and is_on_gpu)


def _several_ranks_save_asynchronously(args: Namespace) -> bool:
    is_asynchronous = option(args, "async_save") and not option(args, "lora_rank")  # Cells save an adapter themselves.
    return bool(is_asynchronous and args.actor_num_nodes * args.actor_num_gpus_per_node > args.num_trainer_cells)


def _all(flags: str, remedy: str) -> list[Rule]:
    return [Rule(flag, remedy) for flag in flags.split()]


#: By feature and framework. Rules that depend on the model or on several numbers are code in the launcher's other files.
RULES: dict[tuple[str, str], list[Rule]] = {
    (ROLLOUTS, BOTH): [
        Rule(
            "--sglang-dp-size",
            "without attention DP, a rollout cell is one replica; more GPUs (--rollout-num-gpus) make more cells",
            allowed=(1,),
            when=lambda args: not option(args, "sglang_enable_dp_attention"),
        ),
        Rule("--prefill-num-servers", "prefill-decode disaggregation is not supported"),
        Rule("--fp16", "cells compute in bfloat16 (float32 without GPUs)"),
        Rule("--multimodal-token-space-processing", "it depends on SGLang's processor; leave it out"),
    ],
    (ROLLOUTS, "slime"): [
        Rule("--update-weight-mode", "Megatron servers do not accept weight deltas; use full", ("full",)),
        Rule("--update-weight-local-checkpoint-dir", "cells read from --update-weight-disk-dir itself; leave it out"),
        Rule("--update-weight-transport p2p", "it writes into SGLang's memory; use nccl"),
    ],
    (ROLLOUTS, "miles"): [
        Rule(
            "--update-weight-transfer-mode",
            "without --colocate, servers get their weights by broadcast; use broadcast",
            allowed=("broadcast", "broadcast_packed"),
            when=lambda args: not args.colocate,
        ),
        Rule("--cluster-backend", "the launcher supports only Ray workers; use ray", ("ray",)),
        Rule("--worker-comm-backend", "the launcher supports only Ray workers; use ray", ("ray",)),
        Rule("--rollout-external", "the servers of --rollout-external-engine-addrs would replace the cells"),
        Rule("--recompute-logprobs-via-prefill", "it needs SGLang's kernels; leave it out"),
        Rule("--check-weight-update-allow-quant-error", "checksums are exact; drop it and --check-weight-update-equal"),
        Rule("--use-output-store", "the servers return all outputs inline; leave it out"),
        Rule("--rollout-routed-expert-format", "cells keep experts in bfloat16; leave it out"),
        Rule("--multi-lora", "a cell serves one adapter; train one at a time", when=_sends_adapter),
        Rule("--check-lora-weight-equal", "the servers have no adapter checksums; leave it out", when=_sends_adapter),
    ],
    (CELLS, BOTH): [
        Rule(
            "--dist-ckpt-optim-fully-reshardable",
            "Megatron cannot load the precision-aware optimizer from such a checkpoint; leave it out",
            when=_saves_precision_aware_state,
        ),
        Rule("--release-train", "trainer cells keep their processes; leave it out"),
        Rule("--update-weight-mode delta", "any cell must be able to send the complete weights; use full"),
        Rule("--rollout-data-transport nixl", "the driver splits batches; use object-store"),
        Rule("--rollout-data-transport straw", "the driver splits batches; use object-store"),
        Rule("--update-weight-transport p2p", "any cell may have to push to any engine; use nccl"),
        Rule("--overlap-param-gather", "a step cannot be retried while parameters are gathered; leave it out"),
        Rule("--keep-old-actor", "with weights on disk, only one cell updates its old actor", when=_writes_weights),
        Rule(
            "--stream-optimizer-state-to-disk",
            "several cells would overwrite each other's files, and no heal could copy them; use --optimizer-cpu-offload",
            when=lambda args: args.num_trainer_cells > 1,
        ),
        Rule(
            "--fp8-recipe delayed",
            "with FP8, each of several cells would take its scales from its own micro-batches, which changes the "
            "gradients; use blockwise, tensorwise or one cell",
            when=lambda args: option(args, "fp8") and args.num_trainer_cells > 1,
        ),
        Rule(
            "--check-weights",
            f"only weights that are broadcast to servers of {ROLLOUTS} are compared; leave it out",
            when=lambda args: option(args, "rollout_backend") != "megatron" or args.colocate or _writes_weights(args),
        ),
        Rule("--moe-router-load-balancing-type global_aux_loss", "it reduces inside the forward pass; use aux_loss"),
        Rule("--moe-router-load-balancing-type quantile_balancing", "cells would drift apart; use aux_loss"),
    ],
    (CELLS, "miles"): [
        Rule(
            "--custom-megatron-post-save-hook-path",
            "with --async-save, a cell of several ranks hangs in its first save; leave one of them out",
            when=_several_ranks_save_asynchronously,
        ),
        *_all(
            "--keep-old-actor --multi-lora --enable-witness --check-weights --control-server-port "
            "--rematerialize-param-from-master-weight",
            "trainer cells do not support this in Miles; leave it out",
        ),
        Rule("--train-backend", "trainer cells are Megatron instances; use megatron", ("megatron",)),
        Rule("--worker-comm-backend", "trainer cells are Ray actors; use ray", ("ray",)),
        Rule("--update-weight-transfer-mode", "any cell may have to send to any engine; use broadcast", ("broadcast",)),
        Rule("--indep-dp", "these are Miles' own trainer cells; leave it out"),
        Rule(
            "--offload-train",
            "without --colocate, offloaded weights cannot be sent; use --no-offload-train",
            when=lambda args: not (args.colocate or args.debug_train_only),
        ),
    ],
    (ON_POLICY, BOTH): [
        *_all("--fp8 --fp4", "only bfloat16 and float32 are covered; leave it out"),
        *_all("--lora-rank --multi-lora", "LoRA is not covered; train all weights"),
        Rule("--multimodal-keys", "images are not covered; leave it out"),
        Rule("--sglang-config", "its other models would get the policy's restrictions; serve them separately"),
        *_all("--attention-dropout --hidden-dropout", "rollouts have no dropout; set it to 0"),
        Rule("--moe-input-jitter-eps", "rollouts have no jitter; leave it out"),
        Rule("--moe-expert-capacity-factor", "rollouts drop no tokens; leave it out"),
        Rule("--fp32-residual-connection", "rollouts keep the residual in the model's dtype; leave it out"),
        *_all(
            "--use-rollout-routing-replay --use-routing-replay",
            "it is turned off only with one step per rollout, in a synchronous script with the framework's own rollout "
            "function; leave it out",
        ),
        Rule("--true-on-policy-contract", "it selects SGLang's kernels; leave it out"),
        Rule("--overlap-param-gather", "the exact forward pass does not wait for the parameters; leave it out"),
        Rule("--use-megatron-fsdp", "the exact forward pass needs whole parameters; leave it out"),
        Rule("--overlap-moe-expert-parallel-comm", "it bypasses the layers' forward pass; leave it out"),
        Rule("--hybrid-context-parallel", "all sequences must have the same CP size; leave it out"),
        Rule("--fine-grained-activation-offloading", "activations are recomputed instead; leave it out"),
        Rule("--train-backend", "only Megatron's layers are covered; use megatron", ("megatron",)),
        Rule("--cuda-graph-impl", "Megatron's CUDA graphs are not covered; use none", ("none",)),
        Rule(
            "--allgather-cp", "CP must split in zigzag; leave it out", when=lambda args: args.context_parallel_size > 1
        ),
        Rule("--rollout-attention-backend", "only our own kernel is exact; use auto", ("auto", "triton")),
    ],
    (AHEAD, BOTH): [
        Rule("--partial-rollout", "running ahead replaces it; choose one"),
        Rule("--update-weights-interval", "each rollout must be followed by a weight update; use 1", (1,)),
        Rule("--recompute-logprobs-via-prefill", "it would hide the older weights' logprobs; leave it out"),
    ],
    (SKIP, BOTH): [
        Rule("--advantage-estimator", "equal rewards have an advantage there; use grpo", GROUP_ESTIMATORS),
        Rule("--loss-type", "only the policy loss is known to be 0 without an advantage", ("policy_loss",)),
        *_all("--kl-coef --entropy-coef", f"{_HAS_GRADIENT}; set it to 0"),
        *_all("--normalize-advantages --use-opd", f"{_HAS_GRADIENT}; leave it out"),
        Rule(
            "--mtp-num-layers",
            f"with --enable-mtp-training or an unpatched Megatron, {_HAS_GRADIENT}; leave it out",
            when=_trains_mtp_layers,
        ),
        Rule(
            "--moe-router-enable-expert-bias",
            "their tokens move the routers' biases; set --moe-router-bias-update-rate 0",
            when=lambda args: option(args, "moe_router_bias_update_rate"),
        ),
        Rule(
            "--moe-router-load-balancing-type",
            "their tokens change the routing of the others; use none",
            allowed=("none", "aux_loss", "seq_aux_loss"),
        ),
        Rule("--moe-expert-capacity-factor", "their tokens displace those of the others; leave it out"),
        Rule(
            "--fp8-recipe delayed",
            "with FP8, their activations set the scales of later steps; use blockwise or tensorwise",
            when=lambda args: option(args, "fp8"),
        ),
        Rule("--qk-clip", "their attention logits change the weights; leave it out"),
        *_all("--ci-test --log-correct-samples", "it expects every sample in the trainer; leave it out"),
    ],
    (SKIP, "slime"): [
        Rule("--use-score-centering", "it is not known to be 0 without an advantage; leave it out"),
    ],
    (LOW_MEMORY, BOTH): [
        Rule("--loss-type", "it may read the logits; leave out one of the two options", ("policy_loss", "sft_loss")),
        Rule("--fp16", "only bfloat16 and float32 are covered; use --bf16"),
        Rule("--overlap-moe-expert-parallel-comm", "its schedule copies the logits; leave out one of the two options"),
    ],
    (LOW_MEMORY, "slime"): [
        Rule("--rollout-top-p", "the replay of top-p masks the logits; use 1", (1,)),
    ],
    (LOW_MEMORY, "miles"): [
        Rule("--train-backend", "only Megatron's trainer is covered; use megatron", ("megatron",)),
        Rule("--true-on-policy-mode", f"it needs SGLang's softmax; use {ON_POLICY} with {ROLLOUTS}"),
    ],
    (TOKEN, BOTH): [
        *_all("--use-distributed-post --sglang-api-key --sglang-admin-api-key --use-miles-router", _NO_TOKEN),
        Rule("--router miles", _NO_TOKEN),
    ],
}


def broken_rules(args: Namespace, feature: str, framework: str = BOTH) -> list[Rule]:
    """Return the rules of `RULES[feature, framework]` that the options break."""
    return [rule for rule in RULES[feature, framework] if rule.problem(args)]


def rule_problems(args: Namespace, feature: str, framework: str = BOTH) -> list[str]:
    """Return one message for each rule of `RULES[feature, framework]` that the options break."""
    return [problem for rule in RULES[feature, framework] if (problem := rule.problem(args))]
