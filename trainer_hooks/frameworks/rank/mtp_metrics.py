"""The sums in Megatron's tracker of MTP metrics, whose names differ by release. The frameworks log them after each step."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch


class MtpSums(NamedTuple):
    """The tracker's own tensors [MTP layers], with the loss first.

    Attributes:
        is_per_token: Whether the loss will be divided by a token count among them, and not by the micro-batches.
    """

    tensors: list[torch.Tensor]
    is_per_token: bool


def mtp_sums(helper: Any, config: Any) -> MtpSums:
    """Return the sums of `MTPLossLoggingHelper`, given the model's config. Those that no pass has created become zeros."""
    tracker, is_per_token = helper.tracker, False
    if not hasattr(helper, "save_loss_to_tracker"):  # This tracker also counts the accepted tokens.
        names = ["loss_values", "correct_values", "total_values"]
    else:  # The frameworks' newest commits of Megatron can also sum the tokens' losses.
        is_per_token = tracker.setdefault("calculate_per_token_loss", config.calculate_per_token_loss)
        names = ["loss_sums", "num_tokens"] if is_per_token else ["loss_sums"]
    for name in names:
        if name not in tracker:
            tracker[name] = torch.zeros(config.mtp_num_layers, device=torch.cuda.current_device())
    return MtpSums([tracker[name] for name in names], is_per_token)
