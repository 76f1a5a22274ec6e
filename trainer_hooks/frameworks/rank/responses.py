"""Find the framework's `get_log_probs_and_entropy`, and ask it which rows of the logits predict the responses."""

from __future__ import annotations

import copy
import inspect
import sys
from argparse import Namespace
from collections.abc import Mapping, Sequence
from types import ModuleType
from typing import Any

import torch
from torch import Tensor

from trainer_hooks.frameworks.seam.adapter import adapter

#: The arguments of `get_log_probs_and_entropy` that leave its softmax as it is.
_KNOWN_ARGUMENTS = (
    *("args", "unconcat_tokens", "total_lengths", "response_lengths", "max_seq_lens"),
    *("with_entropy", "entropy_requires_grad", "non_loss_data"),
)


class Responses:
    """The framework's code that turns a micro-batch's logits into the logprobs of its responses.

    Attributes:
        home: The module that defines `get_log_probs_and_entropy`.
        users: All modules that have this function, which several have imported by name.
    """

    def __init__(self) -> None:
        targets = adapter().targets
        function = inspect.unwrap(targets.get_log_probs.get())
        self.home = sys.modules[function.__module__]
        self.users = [
            module for module in users_of_logprobs() if inspect.unwrap(module.get_log_probs_and_entropy) is function
        ]
        self._select = targets.get_responses.get()

    def rows(
        self, logits: Tensor, args: Namespace, batch: Mapping[str, Any], labels: Sequence[Tensor]
    ) -> list[tuple[Tensor, Tensor]]:
        """Return for each sample the rows of this CP rank's `logits.flatten(0, 1)` that predict its response.

        Each comes with the labels of the tokens that these rows predict. `labels` has one for every token of each sample.
        """
        numbers = torch.arange(logits.shape[:2].numel(), dtype=torch.float32, device=logits.device)
        layout = {
            name: batch[name] for name in ("total_lengths", "response_lengths", "max_seq_lens") if batch.get(name)
        }
        pairs = self._select(numbers.view(*logits.shape[:2], 1), args=unscaled(args), unconcat_tokens=labels, **layout)
        # The framework gives an empty response all labels of its sample.
        return [(rows[:, 0].long(), predicted[: len(rows)]) for rows, predicted in pairs]


def users_of_logprobs() -> list[ModuleType]:
    """Return the framework's imported modules that have a `get_log_probs_and_entropy`."""
    return [
        module
        for path, module in list(sys.modules.items())
        if path.partition(".")[0] == adapter().package and "get_log_probs_and_entropy" in vars(module)
    ]


def unknown_arguments(arguments: Mapping[str, object]) -> list[str]:
    """Return the names of the `arguments` to `get_log_probs_and_entropy` that are set and may change its softmax."""
    return [name for name, value in arguments.items() if name not in _KNOWN_ARGUMENTS and value is not None]


def unscaled(args: Namespace) -> Namespace:
    """Return a copy of the options with which the framework neither applies a temperature to its logits nor rounds them."""
    plain = copy.copy(args)
    vars(plain).update(rollout_temperature=1.0, true_on_policy_mode=False)
    return plain
