"""The options that our features reject only in Miles."""

from __future__ import annotations

from argparse import Namespace

from trainer_hooks.frameworks.option_view import view
from trainer_hooks.frameworks.options.rules import (
    AHEAD,
    CELLS,
    LOW_MEMORY,
    NO_TOKEN,
    ON_POLICY,
    ROLLOUTS,
    TOKEN,
    Rule,
    rules_for,
)


def _sends_adapter(args: Namespace) -> bool:
    return not view(args)["lora_train_only"]


def _several_ranks_save_asynchronously(args: Namespace) -> bool:
    options = view(args)
    is_asynchronous = options.async_save and not options.lora_rank  # Cells save an adapter themselves.
    return bool(is_asynchronous and options.actor_num_nodes * options.actor_num_gpus_per_node > args.num_trainer_cells)


RULES: dict[str, list[Rule]] = {
    ROLLOUTS: [
        Rule("--multimodal-token-space-processing", "it depends on SGLang's processor; leave it out"),
        Rule(
            "--update-weight-transfer-mode",
            "without --colocate, servers get their weights by broadcast; use broadcast",
            allowed=("broadcast", "broadcast_packed"),
            when=lambda args: not view(args).colocate,
        ),
        Rule("--cluster-backend", "the launcher supports only Ray workers; use ray", ("ray",)),
        Rule("--worker-comm-backend", "the launcher supports only Ray workers; use ray", ("ray",)),
        Rule("--rollout-external", "the servers of --rollout-external-engine-addrs would replace the cells"),
        Rule("--recompute-logprobs-via-prefill", "it needs SGLang's kernels; leave it out"),
        Rule("--check-weight-update-allow-quant-error", "checksums are exact; drop it and --check-weight-update-equal"),
        Rule("--use-output-store", "the servers return all outputs inline; leave it out"),
        Rule("--rollout-routed-expert-format", "cells keep experts in bfloat16; leave it out"),
        Rule("--multi-lora", "a cell serves one adapter; train one at a time", when=_sends_adapter),
    ],
    CELLS: [
        Rule(
            "--stream-optimizer-state-to-disk",
            "several cells would overwrite each other's files, and no heal could copy them; use --optimizer-cpu-offload",
            when=lambda args: args.num_trainer_cells > 1,
        ),
        Rule(
            "--custom-megatron-post-save-hook-path",
            "with --async-save, a cell of several ranks hangs in its first save; leave one of them out",
            when=_several_ranks_save_asynchronously,
        ),
        *rules_for(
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
            when=lambda args: not (view(args).colocate or view(args).debug_train_only),
        ),
    ],
    LOW_MEMORY: [
        Rule("--train-backend", "only Megatron's trainer is covered; use megatron", ("megatron",)),
        Rule("--true-on-policy-mode", f"it needs SGLang's softmax; use {ON_POLICY} with {ROLLOUTS}"),
    ],
    ON_POLICY: [
        *rules_for("--lora-rank --multi-lora", "LoRA is not covered; train all weights"),
        Rule("--true-on-policy-contract", "it selects SGLang's kernels; leave it out"),
    ],
    AHEAD: [Rule("--recompute-logprobs-via-prefill", "it would hide the older weights' logprobs; leave it out")],
    TOKEN: [Rule("--use-miles-router", NO_TOKEN), Rule("--router miles", NO_TOKEN)],
}
