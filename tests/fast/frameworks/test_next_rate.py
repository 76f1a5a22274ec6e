"""The plan's next learning rate is Megatron's, and no change of the batch ends a decaying schedule before the run."""

from argparse import Namespace
from types import SimpleNamespace

import pytest
import torch
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.checkpoints.directories import path_of, track
from trainer_hooks.frameworks.checkpoints.resume import Start
from trainer_hooks.frameworks.launcher.next_rate import next_rate

FIRST = dict(
    num_rollout=8, rollout_batch_size=4, n_samples_per_prompt=4, global_batch_size=16, lr=1e-3, min_lr=0.0,
    lr_decay_style="cosine", lr_warmup_iters=0, lr_warmup_init=0.0,
)  # fmt: skip
HALF = dict(rollout_batch_size=2, global_batch_size=8)


def resumed(directory, trained, first=(), extra_samples=0, critic=None, **changes):
    """Describe the rate of a resume with `changes`, after Megatron's scheduler has gone through `trained` rollouts."""
    args = Namespace(**FIRST | dict(first), load=str(directory))
    length = 16 * vars(args).get("lr_decay_iters", 8)
    optimizer = SimpleNamespace(param_groups=[{}])
    scheduler = OptimizerParamScheduler(optimizer, 0.0, 1e-3, 0.0, 0, length, args.lr_decay_style, 0, 0, 1, "constant")
    scheduler.step(16 * trained + extra_samples)
    (path := path_of(directory, trained - 1)).mkdir()
    torch.save({"args": args, "opt_param_scheduler": scheduler.state_dict()}, path / "common.pt")
    track(directory, trained - 1)
    roles = {"actor": Namespace(**vars(args) | changes)}
    if critic is not None:
        roles["critic"] = Namespace(**vars(roles["actor"]) | critic)
    return next_rate(Start(roles))


@pytest.mark.parametrize(
    ("first", "changes", "text"),
    [
        ({}, {}, "0.0005"),
        ({}, {"num_rollout": 12}, "0.00075, where the checkpoint's options give 0.0005"),
        ({}, {"num_rollout": 6}, "0.00025, where the checkpoint's options give 0.0005"),
        ({}, {"global_batch_size": 8}, "0.0005"),
        ({}, HALF | {"lr_decay_iters": 12}, "0.00025, where the checkpoint's options give 0.0005"),
        ({"lr_decay_style": "constant"}, HALF, "0.001"),
        ({"lr_decay_iters": 2}, HALF, "0"),  # It had ended before.
        ({}, {"extra_samples": 32}, "0.000146"),  # The same command restarts a run that has outrun its schedule.
        ({"num_epoch": 2}, {"num_rollout": None, "num_epoch": 3}, ""),
    ],
)
def test_the_rate_before_and_after(tmp_path, first, changes, text):
    assert resumed(tmp_path, 4, first, **changes) == text


@pytest.mark.parametrize(
    ("trained", "first", "changes", "steps"),
    [
        (4, {}, HALF, 12),
        (2, {}, HALF, 10),
        (4, {"lr_decay_iters": 8}, HALF, 12),
        (4, {}, {"lr_decay_iters": 4}, 8),
        (4, {}, HALF | {"num_rollout": 17}, 21),
        (8, {}, HALF | {"num_rollout": 16}, 24),
        (8, {"lr_decay_style": "constant"}, {"num_rollout": 16, "lr_decay_style": "cosine", "lr_decay_iters": 8}, 16),
        (4, {"num_epoch": 2}, HALF | {"num_rollout": None}, 20),
        (4, {}, HALF | {"lr_decay_style": "constant", "critic": {"lr_decay_style": "cosine"}}, 12),
    ],
)
def test_a_change_that_ends_the_schedule_early_is_refused(tmp_path, trained, first, changes, steps):
    with pytest.raises(ConfigError, match=rf"has decayed to --min-lr .* pass --lr-decay-iters {steps}\b"):
        resumed(tmp_path, trained, first, **changes)
