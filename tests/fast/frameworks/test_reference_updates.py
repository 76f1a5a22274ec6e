"""A resume goes on with the reference model that its checkpoint had, or is refused."""

from argparse import Namespace

import pytest
import torch

from megatron_rollout.config.flags import ConfigError
from trainer_hooks.frameworks.checkpoints.directories import path_of, track
from trainer_hooks.frameworks.checkpoints.resume import Start
from trainer_hooks.frameworks.options.reference_updates import choose_reference, has_moved
from trainer_hooks.frameworks.seam.settings import Settings


def resumed(directory, interval, has_folder=False, **changes):
    """Return the options of a resume after four rollouts that had this --ref-update-interval."""
    saved = Namespace(use_kl_loss=True, ref_update_interval=interval, ref_load="base", num_rollout=20)
    (path := path_of(directory, 3)).mkdir()
    if has_folder:
        (path / "reference").mkdir()
    torch.save({"args": saved}, path / "common.pt")
    track(directory, 3)
    args = Namespace(**vars(saved) | {"load": str(directory), "num_trainer_cells": 1} | changes)
    choose_reference(args, Start({"actor": args}))
    return args


@pytest.mark.parametrize(
    ("interval", "changes", "source"),
    [
        (2, {}, "actor"),
        (2, {"ref_update_interval": 3}, "actor"),
        (2, {"ref_update_interval": 10}, "actor"),
        (3, {"has_folder": True}, "reference"),
        (3, {"has_folder": True, "ref_update_interval": 2}, "reference"),
        (5, {}, ""),
        (None, {"ref_update_interval": 3}, ""),
        (3, {"num_rollout": 4}, ""),
        (3, {"start_rollout_id": 0}, ""),
    ],
)
def test_the_checkpoints_interval_says_where_the_reference_is(tmp_path, interval, changes, source):
    args = resumed(tmp_path, interval, **changes)
    assert Settings(args).loaded_reference == source and args.ref_load == "base"
    assert has_moved(args, 4) or not source, "the next checkpoint must hold it too"


def test_without_cells_the_framework_loads_the_actor_as_its_reference(tmp_path):
    args = resumed(tmp_path, 2, num_trainer_cells=None)
    assert (args.ref_load, args.ref_ckpt_step) == (str(tmp_path), 3)


@pytest.mark.parametrize("changes", [{}, {"num_trainer_cells": None}, {"num_trainer_cells": None, "has_folder": True}])
def test_a_lost_reference_is_refused_until_the_user_takes_the_actor_for_it(tmp_path, changes):
    for name in "ab":
        (tmp_path / name).mkdir()
    with pytest.raises(ConfigError, match=f"the actor's weights for it with --ref-load {tmp_path}/a") as refusal:
        resumed(tmp_path / "a", 3, **changes)
    assert ("--from" in str(refusal.value)) == ("has_folder" in changes)
    resumed(tmp_path / "b", 3, ref_load=str(tmp_path / "b"), **changes)
