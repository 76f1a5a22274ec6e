"""The sums that cells add up in Megatron's tracker of MTP metrics."""

from types import SimpleNamespace

import pytest
import torch
from megatron.core.transformer.multi_token_prediction import MTPLossLoggingHelper

from trainer_hooks.frameworks.rank.mtp_metrics import mtp_sums


@pytest.fixture(autouse=True)
def on_the_cpu(monkeypatch):
    monkeypatch.setattr(torch.cuda, "current_device", lambda: "cpu")
    monkeypatch.setattr(MTPLossLoggingHelper, "tracker", {})


def config(per_token=False):
    return SimpleNamespace(mtp_num_layers=2, calculate_per_token_loss=per_token)


def test_megatron_adds_to_the_zeros_of_a_skipped_step():
    sums = mtp_sums(MTPLossLoggingHelper, config())
    MTPLossLoggingHelper.save_metrics_to_tracker(*torch.tensor([0.5, 3.0, 4.0]), layer_number=1, num_layers=2)
    assert [one.tolist() for one in sums.tensors] == [[0, 0.5], [0, 3], [0, 4]] and not sums.is_per_token


@pytest.mark.parametrize("per_token", [False, True])
def test_the_newest_tracker_gets_no_key_that_would_hide_its_sums(per_token):
    """slime's main logs `loss_values` wherever that key exists."""
    helper = SimpleNamespace(tracker={}, save_metrics_to_tracker=None, save_loss_to_tracker=None)
    sums = mtp_sums(helper, config(per_token))
    assert helper.tracker.keys() == {"calculate_per_token_loss", "loss_sums", *["num_tokens"] * per_token}
    assert sums.tensors[0] is helper.tracker["loss_sums"] and sums.is_per_token == per_token
