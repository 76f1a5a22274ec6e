"""The options that our features reject only in slime."""

from __future__ import annotations

from trainer_hooks.frameworks.options.rules import AHEAD, CELLS, LOW_MEMORY, ROLLOUTS, TOKEN, Rule

RULES: dict[str, list[Rule]] = {
    ROLLOUTS: [
        Rule("--update-weight-mode", "Megatron servers do not accept weight deltas; use full", ("full",)),
        Rule("--update-weight-local-checkpoint-dir", "the servers read --update-weight-disk-dir itself; leave it out"),
        Rule("--update-weight-transport p2p", "it writes into SGLang's memory; use nccl"),
        Rule("--sglang-python-executable", "it would start SGLang; name the servers' Python with --rollout-python"),
    ],
    AHEAD: [
        Rule("--partial-rollout", "running ahead replaces it; choose one"),
        Rule("--rollout-data-transport straw", "its queue keeps the open samples itself; use object-store"),
    ],
    TOKEN: [
        Rule("--rollout-data-transport straw", f"the requests of its workers would lack {TOKEN}; use object-store")
    ],
    LOW_MEMORY: [
        Rule("--rollout-top-p", "the replay of top-p masks the logits; use 1", (1,)),
    ],
    CELLS: [
        Rule("--release-train", "trainer cells keep their processes; leave it out"),
        Rule("--update-weight-mode delta", "any cell must be able to send the complete weights; use full"),
        Rule("--rollout-data-transport nixl", "the driver splits batches; use object-store"),
        Rule("--rollout-data-transport straw", "the driver splits batches; use object-store"),
        Rule("--update-weight-transport p2p", "any cell may have to push to any engine; use nccl"),
    ],
}
