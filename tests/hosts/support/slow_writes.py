"""Train while the writer of an asynchronous save is held, and load what it writes afterwards."""

import time
import weakref

import torch
import worlds
from cells import cells_of, rollout_data

from trainer_hooks.cells.ranks.state import live_optimizer_state, named_tensors
from trainer_hooks.frameworks.checkpoints import directories

ASYNC = "--save-interval", "1", "--async-save", "--use-persistent-ckpt-worker"


def slow_writer(gate, shares, isolated=True):
    """Return an actor class whose writer waits for the file `gate`, and `shares` the optimizer or the staging buffers.

    Unless it is `isolated`, the writer is Megatron's own.
    """

    def reused_when_freed(tensor):
        """Copy as torch's cache of pinned memory does, whose next user overwrites a buffer."""
        staged = tensor.clone().share_memory_()
        weakref.finalize(staged, staged.untyped_storage().fill_, 1)
        return staged

    def stage(buckets, non_blocking=True):
        return [
            (*names, (objects, [(item, reused_when_freed(tensor)) for item, tensor in tensors]))
            for *names, (objects, tensors) in buckets
        ]

    class Actor(worlds.TrainActor):
        def init(self, *arguments, **options):
            from megatron.core import dist_checkpointing, utils
            from megatron.core.dist_checkpointing.strategies.filesystem_async import FileSystemWriterAsync as Writer
            from megatron.core.optimizer import optimizer_config
            from megatron.training import checkpointing

            if not isolated:
                dist_checkpointing.save = dist_checkpointing.save.__wrapped__
                checkpointing.schedule_async_save = checkpointing.schedule_async_save.__wrapped__
            if utils.get_te_version() is None:  # The offloaded optimizer checks its version, and does not use it.
                optimizer_config.is_te_min_version = lambda version: True
            write = Writer.write_preloaded_data

            def write_late(*arguments, **options):
                while not gate.exists():
                    time.sleep(0.05)
                return write(*arguments, **options)

            Writer.write_preloaded_data = staticmethod(write_late)
            if shares == "staging":
                Writer.preload_tensors = staticmethod(stage)
            return super().init(*arguments, **options)

        def save_model(self, *arguments, **options):
            if shares == "optimizer":
                for name, tensor in named_tensors(live_optimizer_state(self.optimizer)):
                    if "exp_avg" in name:
                        tensor.share_memory_()
            super().save_model(*arguments, **options)

        def optimizer_copy(self):
            with self._onloaded("check"):
                found = named_tensors(live_optimizer_state(self.optimizer))
                return {name: tensor.float().cpu().clone() for name, tensor in found}

    return Actor


def train(group, rollout):
    group.async_train(rollout, rollout_data(group, rollout))


def save_while_training(job, directory, shares, *more, isolated=True, **layout):
    """Return each rank's optimizer at the save of rollout 0, whose files are written after rollout 1."""
    actor = slow_writer(directory / "gate", shares, isolated)
    options = "--save", str(directory / "saved"), *ASYNC, *more
    with cells_of(job, directory / "first", *options, **{"cells": 1} | layout, actor=actor) as (group,):
        train(group, 0)
        at_save = group._one("optimizer_copy")
        group.save_model(0)
        train(group, 1)
        assert not directories.is_complete(directory / "saved", 0)
        assert differing(at_save, group._one("optimizer_copy")), "training has changed the optimizer"
        (directory / "gate").touch()
        group.saver.complete_pending()
    assert directories.tracked(directory / "saved") == 0
    return at_save


def reloaded(job, directory, *more, output="second", **layout):
    actor = slow_writer(directory / "gate", None)
    options = "--load", str(directory / "saved"), *more
    with cells_of(job, directory / output, *options, **{"cells": 1} | layout, actor=actor) as (group,):
        return group._one("optimizer_copy")


def differing(ranks, others):
    assert [one.keys() for one in ranks] == [other.keys() for other in others]
    pairs = zip(ranks, others, strict=True)
    return [name for one, other in pairs for name in one if not torch.equal(one[name], other[name])]
