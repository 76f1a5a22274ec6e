"""The options that our features reject only in Miles."""

from __future__ import annotations

from argparse import Namespace

from megatron_rollout.model.hf_config import read_architecture
from trainer_hooks.frameworks.options.rules import CELLS, LOW_MEMORY, ON_POLICY, ROLLOUTS, Rule, rules_for
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.seam.settings import Settings


def _has_adapter(args: Namespace) -> bool:
    return bool(view(args).lora_rank)


def _sends_adapter(args: Namespace) -> bool:
    return not view(args)["lora_train_only"]


def _has_our_protocol(args: Namespace) -> bool:
    return str(view(args)["custom_weight_transfer_protocol_path"]).startswith(f"{__package__}.")


def _has_our_cells(args: Namespace) -> bool:
    return not Settings(args).has_native_trainer


def _injects_into_servers(args: Namespace) -> bool:
    return any(":rollout:" in fault for fault in args.inject_fault)


#: The script's own option for several of Miles' cells.
MILES_CELLS = "--ft-components train"

RULES: dict[str, list[Rule]] = {
    ROLLOUTS: [
        Rule("--multimodal-token-space-processing", "it depends on SGLang's processor; leave it out"),
        Rule(
            "--update-weight-transfer-mode",
            "without --colocate, servers get their weights by broadcast; use broadcast",
            allowed=("broadcast", "broadcast_packed"),
            when=lambda args: not (view(args).colocate or _has_our_protocol(args)),
        ),
        Rule("--cluster-backend", "the launcher supports only Ray workers; use ray", ("ray",)),
        Rule("--worker-comm-backend", "the launcher supports only Ray workers; use ray", ("ray",)),
        Rule("--rollout-external", "the servers of --rollout-external-engine-addrs would replace our servers"),
        Rule("--recompute-logprobs-via-prefill", "it needs SGLang's kernels; leave it out"),
        Rule("--check-weight-update-allow-quant-error", "checksums are exact; drop it and --check-weight-update-equal"),
        Rule("--use-output-store", "the servers return all outputs inline; leave it out"),
        Rule("--rollout-routed-expert-format", "the servers keep experts in bfloat16; leave it out"),
        Rule("--multi-lora", "a server serves one adapter; train one at a time", when=_sends_adapter),
        Rule(
            "--lora-adapter-path",
            "the servers get it only in a weight update; leave out --debug-rollout-only and --debug-skip-weight-update",
            when=lambda args: _sends_adapter(args) and (args.debug_rollout_only or args.debug_skip_weight_update),
        ),
    ],
    CELLS: [
        Rule("--train-backend", "only Megatron's checkpoints are known to the plugin; use megatron", ("megatron",)),
        Rule("--cluster-backend", "the driver follows Ray's actors; use ray", ("ray",)),
        Rule("--worker-comm-backend", "the driver follows Ray's actors; use ray", ("ray",)),
        Rule("--deploy-component", "the driver follows only the workers that it has started; use all", ("all",)),
        Rule("--custom-checkpointer-path", "the plugin's own takes its place; leave out one of the two"),
        Rule("--megatron-config", "the plugin would not know each trainer's options; give them on the command line"),
        Rule("--multi-lora", "the plugin resumes only one adapter; train one at a time"),
        Rule(
            "--lora-rank", "a critic cannot resume beside an adapter; leave out one", when=lambda args: args.use_critic
        ),
        Rule("--overlap-param-gather", "Miles cannot resume an adapter with it; leave it out", when=_has_adapter),
        Rule("--check-weights", "Miles sends the weights itself; use its --check-weight-update-equal"),
        Rule("--inject-fault", "Miles starts the servers; kill a server's process instead", when=_injects_into_servers),
        *(
            Rule(flag, f"our cells {problem}; leave it out, or use one cell", when=_has_our_cells)
            for flag, problem in {
                "--keep-old-actor": "keep the old policy of a retried rollout in its place",
                "--rematerialize-param-from-master-weight": "need the host's copy of the weights to retry a step",
                "--stream-optimizer-state-to-disk": "would overwrite each other's files, which no heal could copy",
                "--enable-witness": "have their own audit",
                "--enable-sample-ownership-checker": "have their own audit",
                "--score-untrained-samples": "give the omitted samples to no rank",
                "--use-output-store": "fetch all columns from Ray's object store",
                "--multimodal-token-space-processing": "do not know the lengths of such samples",
                "--delay-split-train-data-by-dp": "divide each batch themselves",
                "--indep-dp": "replace those of Miles",
            }.items()
        ),
        Rule(
            "--update-weight-transfer-mode",
            "any cell may have to send to any server; use broadcast, or one cell",
            allowed=("broadcast", "broadcast_packed"),
            when=lambda args: _has_our_cells(args) and not (args.colocate or _has_our_protocol(args)),
        ),
        Rule(
            "--dist-ckpt-optim-fully-reshardable",
            "Megatron cannot load the precision-aware optimizer from such a checkpoint; leave it out",
            when=lambda args: (
                args.use_precision_aware_optimizer and not (args.optimizer_cpu_offload or _has_our_cells(args))
            ),
        ),
    ],
    MILES_CELLS: [
        Rule("--on-cell-failure wait", "Miles' own cells always continue"),
        Rule("--advantage-estimator ppo", "Miles' cells train no critic"),
        Rule("--lora-rank", "Miles cannot heal a cell that trains an adapter"),
        *rules_for("--calculate-per-token-loss --use-dynamic-global-batch-size", "Miles' cells do not support it"),
        *rules_for("--use-kl-loss --kl-coef --opd-teacher-load", "Miles' cells fail to load a second model"),
        Rule("--colocate", "Miles cannot heal a cell whose GPUs its servers share"),
        *rules_for("--keep-old-actor", "a healed cell would lack that model"),
    ],
    LOW_MEMORY: [
        Rule("--train-backend", "only Megatron's trainer is covered; use megatron", ("megatron",)),
        Rule("--true-on-policy-mode", f"it needs SGLang's softmax; use {ON_POLICY} with {ROLLOUTS}"),
    ],
    ON_POLICY: [
        *rules_for("--lora-rank --multi-lora", "LoRA is not covered; train all weights"),
        Rule(
            "--spec",
            "Miles' Gated DeltaNet layers, as in Qwen3.5 and Qwen3-Next, are not covered; use slime",
            when=lambda args: read_architecture(args.hf_checkpoint).delta,
        ),
        Rule("--true-on-policy-contract", "it selects SGLang's kernels; leave it out"),
    ],
}
