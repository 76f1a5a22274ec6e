"""Keep fully masked samples, which are padding or stale, from failing a step, and keep padding from changing it."""

from __future__ import annotations

import importlib
import inspect
from collections import Counter

import torch
from torch import Tensor
from torch.nn import Module

from megatron_rollout.patches import Original, wrapper_of


class Padding:
    """Knows whether the running forward or backward pass is that of a padding sample.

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
        """Follow the passes of a model chunk, and stop its routers from counting the tokens of padding."""
        routers = [module for module in chunk.modules() if getattr(module, "enable_expert_bias", False)]

        def enter(is_padding: bool) -> None:
            self.is_running = is_padding
            for router in routers:
                router.enable_expert_bias = not is_padding  # A router that is built reads this only to count.

        def before_forward(module: Module, inputs: object) -> None:
            self._passes[chunk] += torch.is_grad_enabled()
            enter(torch.is_grad_enabled() and self._passes[chunk] > self._real)

        def after_forward(module: Module, inputs: object, output: object) -> None:
            is_padding = self.is_running
            if isinstance(output, Tensor) and output.requires_grad:  # A pipeline runs other passes before its backward.
                output.register_hook(lambda gradient: enter(is_padding))

        chunk.register_forward_pre_hook(before_forward)
        chunk.register_forward_hook(after_forward)


def allow_masked_samples(advantages: str) -> None:
    """Patch the two computations that need an unmasked token. The framework's module `advantages` has one of them."""
    gpt = importlib.import_module("megatron.core.models.gpt.gpt_model")
    if hasattr(gpt, "roll_tensor"):  # Later releases compute the loss elsewhere, and do not divide by zero.

        @wrapper_of(gpt, "roll_tensor")
        def roll_and_count(original: Original, *arguments: object, **options: object) -> tuple[Tensor, Tensor]:
            """Make the MTP loss of a masked micro-batch 0, not NaN."""
            rolled, tokens = original(*arguments, **options)
            return rolled, tokens.clamp(min=1)

    @wrapper_of(advantages, "get_reinforce_plus_plus_returns", params=("loss_masks",))
    def returns_of_all(original: Original, *arguments: object, **options: object) -> object:
        """Accept a fully masked sample, whose returns the loss ignores."""
        given = inspect.signature(original).bind(*arguments, **options).arguments
        given["loss_masks"] = [mask if mask.any() else torch.ones_like(mask) for mask in given["loss_masks"]]
        return original(**given)
