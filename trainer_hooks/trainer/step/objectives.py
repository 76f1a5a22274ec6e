"""Training objectives: from the model output for a micro-batch to its loss and metrics."""

from __future__ import annotations

from collections.abc import Callable

import torch

from trainer_hooks.trainer.step.logprobs import token_logprobs_and_entropy
from trainer_hooks.trainer.step.losses import policy_loss, value_loss
from trainer_hooks.trainer.step.microbatches import MicroBatch

#: The loss of this rank's tokens, and additive metrics.
Result = tuple[torch.Tensor, dict[str, torch.Tensor]]


def response_logprobs(batch: MicroBatch, logits: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the logprobs and entropy of the response tokens, each [N]. The backward pass overwrites `logits`."""
    spec, group = batch.spec, batch.vocabulary_group
    return token_logprobs_and_entropy(
        logits, batch.targets, temperature=spec.temperature, group=group, invariant=spec.true_on_policy
    )


def policy_objective(batch: MicroBatch, logits: torch.Tensor) -> Result:
    """Compute the clipped policy loss. Without a `log_probs` column, the old policy is the current one."""
    logprobs, entropy = response_logprobs(batch, logits)
    return policy_loss(
        logprobs,
        batch.columns.get("log_probs", logprobs.detach()),
        batch.column("advantages"),
        batch.column("weights"),
        batch.spec.loss,
        ref_logprobs=batch.columns.get("ref_log_probs"),
        entropy=entropy,
        rollout_logprobs=batch.columns.get("rollout_log_probs"),
    )


def value_objective(batch: MicroBatch, output: torch.Tensor) -> Result:
    """Compute the clipped value loss. The output at a predictor position is the value of the state before its token."""
    return value_loss(
        output.squeeze(-1),
        batch.column("values"),
        batch.column("returns"),
        batch.column("weights"),
        value_clip=batch.spec.value_clip,
    )


def supervised_objective(batch: MicroBatch, logits: torch.Tensor) -> Result:
    """Compute the weighted cross-entropy of the response tokens, at temperature 1."""
    logprobs, _ = token_logprobs_and_entropy(logits, batch.targets, group=batch.vocabulary_group)
    loss = -(batch.column("weights") * logprobs).sum()
    return loss, {"loss": loss.detach().clone()}


OBJECTIVES: dict[str, Callable[[MicroBatch, torch.Tensor], Result]] = {
    "policy": policy_objective,
    "supervised": supervised_objective,
    "value": value_objective,
}
