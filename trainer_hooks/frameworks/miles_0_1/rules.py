"""The options that our features reject in Miles v0.1.0, whose trainer cells are our own."""

from __future__ import annotations

from argparse import Namespace

from trainer_hooks.frameworks.miles_0_2 import rules as newer
from trainer_hooks.frameworks.option_view import view
from trainer_hooks.frameworks.options.rules import AHEAD, CELLS, NO_TOKEN, TOKEN, Rule, rules_for


def _several_ranks_save_asynchronously(args: Namespace) -> bool:
    options = view(args)
    is_asynchronous = options.async_save and not options.lora_rank  # Cells save an adapter themselves.
    return bool(is_asynchronous and options.actor_num_nodes * options.actor_num_gpus_per_node > args.num_trainer_cells)


RULES: dict[str, list[Rule]] = {
    **{feature: rules for feature, rules in newer.RULES.items() if feature != newer.MILES_CELLS},
    AHEAD: [Rule("--recompute-logprobs-via-prefill", "it would hide the older weights' logprobs; leave it out")],
    TOKEN: [Rule("--use-miles-router", NO_TOKEN)],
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
}
