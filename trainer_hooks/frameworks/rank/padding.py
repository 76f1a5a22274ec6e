"""Keep fully masked samples (padding or stale) from failing a training step, and keep padding from affecting its result."""

from __future__ import annotations

import inspect
from collections import Counter

import torch
from torch import Tensor
from torch.nn import Module

from megatron_rollout.patches import Original
from trainer_hooks.frameworks.seam.adapter import adapter


class Padding:
    """Tracks whether the running forward or backward pass belongs to a padding sample.

    A padding sample is a micro-batch of its own, and follows the real ones of its rank and step. Its mask removes it from
    the policy's loss, but not from the routers' token counts and auxiliary losses.
    """

    def __init__(self) -> None:
        self.is_running = False
        self._real = 0
        self._passes: Counter[Module] = Counter()

    def begin_step(self, real_micro_batches: int) -> None:
        self._real = real_micro_batches
        self._passes.clear()

    def watch(self, chunk: Module) -> None:
        """Hook into a model chunk's passes, so that its MoE routers do not count the tokens of padding samples."""
        routers = [module for module in chunk.modules() if getattr(module, "enable_expert_bias", False)]

        def enter(is_padding: bool) -> None:
            self.is_running = is_padding
            for router in routers:
                # After construction, a router reads this flag only to count tokens.
                router.enable_expert_bias = not is_padding

        def before_forward(module: Module, inputs: object) -> None:
            self._passes[chunk] += torch.is_grad_enabled()
            enter(torch.is_grad_enabled() and self._passes[chunk] > self._real)

        def after_forward(module: Module, inputs: object, output: object) -> None:
            is_padding = self.is_running
            if isinstance(output, Tensor) and output.requires_grad:  # A pipeline runs other passes before its backward.
                output.register_hook(lambda gradient: enter(is_padding))

        chunk.register_forward_pre_hook(before_forward)
        chunk.register_forward_hook(after_forward)


def allow_masked_samples() -> None:
    """Make REINFORCE++'s returns accept fully masked samples."""

    @adapter().targets.reinforce_returns.wrapper()
    def returns_of_all(original: Original, *arguments: object, **options: object) -> object:
        """Accept a fully masked sample, whose returns the loss ignores."""
        bound = inspect.signature(original).bind(*arguments, **options).arguments
        bound["loss_masks"] = [mask if mask.any() else torch.ones_like(mask) for mask in bound["loss_masks"]]
        return original(**bound)
