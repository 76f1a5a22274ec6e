"""`--low-memory-logprobs` in a train actor: compute logprobs and entropy without float32 copies of the logits.

slime holds several float32 copies of the logits. `token_logprobs_and_entropy` holds none, and overwrites the logits
with their gradient. Its two results per token then pass through the framework's own code in place of the logits.

That is right only for a plain softmax, so anything that could change the softmax is an error: an unknown argument, a
function that a hook has replaced, or any other use of the logits in the loss.
"""

from __future__ import annotations

import inspect
import os
import sys
from argparse import Namespace
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from types import ModuleType
from typing import Any, NoReturn

import torch
from megatron.core import parallel_state as mpu
from megatron.core.transformer.module import Float16Module
from torch import Tensor

from megatron_rollout.patches import Original, patched, require, wrapper_of
from megatron_rollout.patches.checked import names_used_by
from trainer_hooks.frameworks.options.args import raise_if
from trainer_hooks.frameworks.options.rules import LOW_MEMORY, rule_problems
from trainer_hooks.frameworks.rank.responses import Responses, unknown_arguments, unscaled, users_of_logprobs
from trainer_hooks.frameworks.seam.adapter import adapter
from trainer_hooks.frameworks.seam.option_view import view
from trainer_hooks.frameworks.slime.rank.score_centering import top_tokens
from trainer_hooks.trainer.step.logprobs import scores_with_further_tokens

_SOFTMAX = "calculate_log_probs_and_entropy"
#: The keywords of `_SOFTMAX` that change no logprob.
_NEUTRAL_KEYWORDS = ("with_entropy", "chunk_size")
#: The tensor attributes that a loss may read from the logits.
_METADATA = (*(getattr(Tensor, name).__get__ for name in ("device", "dtype", "shape", "ndim")), Tensor.size, Tensor.dim)
_PRODUCTS = (Tensor.mul, Tensor.__mul__, Tensor.__rmul__)


def install(args: Namespace) -> None:
    """Apply --low-memory-logprobs in this process once the framework has built a policy. A critic has no logits to save."""

    @adapter().targets.setup_model.wrapper()
    def setup_without_copies(original: Original, args: Namespace, role: str = "actor", **options: object) -> Any:
        """Keep the policy's logits in its own dtype."""
        built = original(args, role, **options)
        if role == "actor":
            raise_if(rule_problems(args, LOW_MEMORY), LOW_MEMORY)  # A role can have options of its own.
            args.recompute_loss_function = False  # The loss no longer saves anything large.
            require(Float16Module, "forward", params=("fp32_output",), reason="Leave out the logits' float32 copy.")
            for module in (module for chunk in built[0] for module in chunk.modules()):
                if isinstance(module, Float16Module):
                    module.register_forward_pre_hook(_without_cast, with_kwargs=True)
            Scores().install()
        return built


def _without_cast(module: object, inputs: tuple[object, ...], options: dict[str, object]) -> tuple[Any, dict[str, Any]]:
    return inputs, options | {"fp32_output": False}


class Scores:
    """Replaces logits [B, T, vocabulary / TP] by scores [B, T, 2], which are each token's logprob and entropy.

    Raises:
        RuntimeError: A hook has replaced one of the framework's functions between the logits and the logprobs.
    """

    def __init__(self) -> None:
        package = sys.modules[adapter().package]
        self._source_folders = tuple(os.path.join(folder, "") for folder in package.__path__)
        for module in users_of_logprobs():
            self._refuse_replaced(vars(module), "get_log_probs_and_entropy")
        self._responses = Responses()
        self._check_softmax()

    def install(self) -> None:
        for module in self._responses.users:
            wrapper_of(module, "get_log_probs_and_entropy")(self.select)
        adapter().targets.loss_function.wrapper()(self._loss_of_scores)

    def _check_softmax(self) -> None:
        """Raise RuntimeError if a hook has replaced the function that slices the logits, or one that the scores bypass."""
        self._refuse_replaced(vars(self._responses.home), "get_responses")
        pending, seen = [(vars(self._responses.home), _SOFTMAX)], set()
        while pending:
            namespace, name = pending.pop()
            self._refuse_replaced(namespace, name)
            if (function := namespace[name]) not in seen:
                seen.add(function)
                module = function.__globals__
                pending += [
                    (module, used) for used in names_used_by(function.__code__) if _is_function(module.get(used))
                ]

    def _refuse_replaced(self, namespace: Mapping[str, Any], name: str) -> None:
        """Raise RuntimeError unless the function `name` is defined in the framework's own source files.

        Only its code object can tell, because `functools.wraps` copies its name and module.
        """
        function = namespace[name]
        source = function.__code__.co_filename if inspect.isfunction(function) else type(function).__name__
        if not source.startswith(self._source_folders):
            _refuse(f"{namespace['__name__']}.{name} has been replaced ({source})")

    def _compute(
        self, logits: Tensor, args: Namespace, batch: Mapping[str, Any], further: Tensor | None = None
    ) -> tuple[Tensor, Tensor]:
        """Return the scores, and the logprobs [B, T, k] of the `further` tokens [B * T, k]."""
        flat = logits.flatten(0, 1)
        rows, tokens = zip(*self._responses.rows(logits, args, batch, batch["unconcat_tokens"]), strict=True)
        targets = flat.new_zeros(len(flat), dtype=torch.long)
        targets[torch.cat(rows)] = torch.cat(tokens).long()
        group = mpu.get_tensor_model_parallel_group()
        *scores, others = scores_with_further_tokens(
            flat, targets, further, temperature=view(args).rollout_temperature, group=group
        )
        return torch.stack(scores, 1).view(*logits.shape[:2], 2), others.unflatten(0, logits.shape[:2])

    def select(self, original: Original, logits: Tensor, *, args: Namespace, **options: Any) -> Any:
        """Let the framework select each response's logprobs and entropy from those of all tokens."""
        if unknown := unknown_arguments(options):
            _refuse(f"get_log_probs_and_entropy was given {', '.join(unknown)}")
        self._check_softmax()  # A hook can also run after the start.
        if not isinstance(logits, SealedLogits):
            scores, _ = self._compute(logits, args, options)
        elif logits.request == _request(args, options):
            scores = logits.scores
        else:
            _refuse("the loss asks for the logprobs of other tokens, or at another temperature")
        with patched(self._responses.home, "calculate_log_probs_and_entropy", _columns, reason="The softmax is done."):
            return original(scores, args=unscaled(args), **options)

    def _loss_of_scores(
        self, original: Original, args: Namespace, batch: Mapping[str, Any], *rest: Any, **options: object
    ) -> Any:
        """Let the gradient reach the logits only through their logprobs and entropy."""
        *sizes, logits = rest
        with ExitStack() as patches:
            further = top_tokens(args, batch, logits, patches) if args.use_score_centering else None
            scores, others = self._compute(logits, args, batch, further)
            sealed = SealedLogits.of(logits, scores, _request(args, batch))
            sealed.further_logprobs = others
            loss, *extras = original(args, batch, *sizes, sealed, **options)
        return loss + scores[:, :0].sum(), *extras  # A CP rank without a response must run the backward pass too.


def _request(args: Namespace, batch: Mapping[str, Any]) -> tuple[object, ...]:
    """Return a key of everything besides the logits that the logprobs depend on: the temperature, lengths and tokens."""
    lengths = (tuple(batch.get(name) or ()) for name in ("total_lengths", "response_lengths"))
    return view(args).rollout_temperature, *lengths, *map(id, batch["unconcat_tokens"])


def _columns(
    scores: Tensor, tokens: Tensor, tp_group: object, *, with_entropy_grad: bool = True, **keywords: object
) -> tuple[Tensor, Tensor]:
    """Return the logprobs [N, 1] and the entropy [N] in `scores` [N, 2], in place of the framework's softmax."""
    if unknown := [name for name, value in keywords.items() if name not in _NEUTRAL_KEYWORDS and value is not None]:
        _refuse(f"{_SOFTMAX} was given {', '.join(unknown)}")
    entropy = scores[:, 1]
    return scores[:, :1], entropy if with_entropy_grad else entropy.detach()


class SealedLogits(Tensor):
    """An empty tensor that the loss receives in place of the logits. Any operation that would read them is an error.

    The exception is `0 * logits.sum()`, which slime adds so that every CP rank runs the backward pass.

    Attributes:
        hidden: The real logits, detached.
        scores: Their logprobs and entropy, computed for the tokens and temperature in `request`.
        further_logprobs: Those of the tokens that `top_tokens` has named, as [B, T, k].
    """

    hidden: Tensor
    scores: Tensor
    further_logprobs: Tensor
    request: tuple[object, ...]

    @classmethod
    def of(cls, logits: Tensor, scores: Tensor, request: tuple[object, ...]) -> SealedLogits:
        sealed = logits.new_empty(0).as_subclass(cls)
        sealed.hidden, sealed.scores, sealed.request = logits.detach(), scores, request
        return sealed

    @classmethod
    def __torch_function__(
        cls, func: Callable[..., Any], types: object, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        if func in _METADATA:
            return func(args[0].hidden, *args[1:], **(kwargs or {}))
        if func is Tensor.sum and len(args) == 1 and not kwargs:  # The sum stays sealed until it is multiplied by 0.
            return args[0]
        if func in _PRODUCTS and isinstance(args[1], int | float) and args[1] == 0:
            return args[0].scores[:, :0].sum()
        _refuse(f"the loss reads the logits ({torch.overrides.resolve_name(func)})")


def _refuse(problem: str) -> NoReturn:
    raise RuntimeError(f"{LOW_MEMORY} computes only a plain softmax, but {problem}; leave out that option")


def _is_function(value: object) -> bool:
    return callable(value) and not isinstance(value, type | ModuleType)
