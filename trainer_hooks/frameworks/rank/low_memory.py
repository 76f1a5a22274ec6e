"""`--low-memory-logprobs` in a train actor: compute logprobs and entropy from the logits as the model has left them.

The frameworks hold several float32 copies of the logits. `token_logprobs_and_entropy` holds none, and overwrites the logits
with their gradient. Its two results per token then pass through the framework's own code in place of the logits.
"""

from __future__ import annotations

import importlib
from argparse import Namespace
from collections.abc import Mapping
from types import ModuleType
from typing import Any

import torch
from megatron.core import parallel_state as mpu
from megatron.core.transformer.module import Float16Module
from torch import Tensor

from megatron_rollout.patches import Original, patched, require, wrapper_of
from trainer_hooks.frameworks.launcher.args import raise_if
from trainer_hooks.frameworks.launcher.rules import LOW_MEMORY
from trainer_hooks.frameworks.launcher.trainer_memory import low_memory_problems
from trainer_hooks.frameworks.rank.responses import Responses, unscaled
from trainer_hooks.frameworks.settings import Settings
from trainer_hooks.trainer.step.logprobs import token_logprobs_and_entropy


def install(args: Namespace) -> None:
    """Patch the framework in this process once it has built a policy. A critic has no logits."""
    framework = Settings(args).framework
    model = importlib.import_module(f"{framework}.backends.megatron_utils.model")
    actor = importlib.import_module(f"{framework}.backends.megatron_utils.actor")

    @wrapper_of(model, "setup_model_and_optimizer", params=("args", "role"))
    def setup_without_copies(original: Original, args: Namespace, role: str = "actor", **options: object) -> Any:
        """Keep the policy's logits in its own dtype."""
        built = original(args, role, **options)
        if role == "actor":
            raise_if(low_memory_problems(framework, args), LOW_MEMORY)  # A role can have options of its own.
            args.recompute_loss_function = False  # The loss no longer saves anything large.
            require(Float16Module, "forward", params=("fp32_output",), reason="Leave out the logits' float32 copy.")
            for module in (module for chunk in built[0] for module in chunk.modules()):
                if isinstance(module, Float16Module):
                    module.register_forward_pre_hook(_without_cast, with_kwargs=True)
            Scores(actor).install(actor, model)
        return built


def _without_cast(module: object, inputs: tuple[object, ...], options: dict[str, object]) -> tuple[Any, dict[str, Any]]:
    return inputs, options | {"fp32_output": False}


class Scores:
    """Replaces logits [B, T, vocabulary / TP] by scores [B, T, 2], which are each token's logprob and entropy."""

    def __init__(self, actor: ModuleType) -> None:
        self._responses = Responses(actor)
        self._of_loss: Tensor | None = None

    def install(self, actor: ModuleType, model: ModuleType) -> None:
        for module in self._responses.users:
            wrapper_of(module, "get_log_probs_and_entropy")(self.select)
        wrapper_of(actor, "get_log_probs_and_entropy")(self._select_and_free)
        wrapper_of(model, "loss_function", params=("args", "batch", "logits"))(self._loss_of_scores)

    def _compute(self, logits: Tensor, args: Namespace, batch: Mapping[str, Any]) -> Tensor:
        flat = logits.flatten(0, 1)
        rows, tokens = zip(*self._responses.rows(logits, args, batch, batch["unconcat_tokens"]), strict=True)
        targets = flat.new_zeros(len(flat), dtype=torch.long)
        targets[torch.cat(rows)] = torch.cat(tokens).long()
        group = mpu.get_tensor_model_parallel_group()
        scores = token_logprobs_and_entropy(flat, targets, temperature=args.rollout_temperature, group=group)
        return torch.stack(scores, 1).view(*logits.shape[:2], 2)

    def select(self, original: Original, logits: Tensor, *, args: Namespace, **options: Any) -> Any:
        """Let the framework select each response's logprobs and entropy from those of all tokens."""
        scores = self._compute(logits, args, options) if self._of_loss is None else self._of_loss
        home = self._responses.home
        with patched(home, "calculate_log_probs_and_entropy", _columns, reason="The softmax has been computed."):
            return original(scores, args=unscaled(args), **options)

    def _select_and_free(self, original: Original, logits: Tensor, **options: Any) -> Any:
        """Free the logits of a pass without gradients, which Miles would keep during the next micro-batch."""
        found = original(logits, **options)
        if not logits.requires_grad:
            logits.untyped_storage().resize_(0)
        return found

    def _loss_of_scores(
        self, original: Original, args: Namespace, batch: Mapping[str, Any], *rest: Any, **options: object
    ) -> Any:
        """Let the gradient reach the logits only through their logprobs and entropy."""
        *sizes, logits = rest
        self._of_loss = scores = self._compute(logits, args, batch)
        try:
            loss, *others = original(args, batch, *sizes, _Sealed.apply(logits), **options)
        finally:
            self._of_loss = None
        return loss + scores[:, :0].sum(), *others  # A CP rank without a response must run the backward pass too.


def _columns(scores: Tensor, *_: object, **__: object) -> tuple[Tensor, Tensor]:
    return scores[:, :1], scores[:, 1]


class _Sealed(torch.autograd.Function):
    """Logits that pass on no gradient. That of the frameworks' `0 * logits.sum()` would take as much memory again."""

    @staticmethod
    def forward(ctx: Any, logits: Tensor) -> Tensor:
        return logits.detach()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> None:
        if any(gradient.stride()):  # The gradient of a sum is one number, expanded.
            raise RuntimeError(f"the loss reads the logits, which {LOW_MEMORY} overwrites; leave out that option")
