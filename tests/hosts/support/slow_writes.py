"""Train while the writer of an asynchronous save is held, and load what it writes afterwards."""

import time
from types import SimpleNamespace

import torch
import worlds
from cells import cells_of, rollout_data

from trainer_hooks.cells.ranks.state import live_optimizer_state, named_tensors
from trainer_hooks.frameworks.checkpoints import directories
from trainer_hooks.runs import folders

ASYNC = "--save-interval", "1", "--async-save", "--use-persistent-ckpt-worker"


def _writer_class():
    """Miles' Megatron takes it from nvidia-resiliency-ext, whose worker must be a fork to get the test's changes."""
    if not worlds.IS_MILES:
        from megatron.core.dist_checkpointing.strategies import filesystem_async

        return filesystem_async.FileSystemWriterAsync
    from nvidia_resiliency_ext.checkpointing.async_ckpt import core, filesystem_async

    serve = core.PersistentAsyncCaller.async_process_target

    def serve_without_a_gpu(*arguments, **options):
        torch.cuda.device_count = lambda: 1
        serve(*arguments, **options)

    core.PersistentAsyncCaller.async_process_target = staticmethod(serve_without_a_gpu)
    core.mp = SimpleNamespace(**vars(core.mp) | {"get_context": lambda _: torch.multiprocessing.get_context("fork")})
    return filesystem_async.FileSystemWriterAsync


def slow_writer(gate, shares=False, isolated=True):
    """Return an actor class whose writer waits for the file `gate`, and `shares` the optimizer's moments.

    Unless it is `isolated`, the writer is Megatron's own.
    """

    class Actor(worlds.TrainActor):
        def init(self, *arguments, **options):
            from megatron.core import dist_checkpointing, utils
            from megatron.core.optimizer import optimizer_config
            from megatron.training import checkpointing

            if not isolated:
                dist_checkpointing.save = dist_checkpointing.save.__wrapped__
                checkpointing.schedule_async_save = checkpointing.schedule_async_save.__wrapped__
            if utils.get_te_version() is None:  # The offloaded optimizer checks its version, and does not use it.
                optimizer_config.is_te_min_version = lambda version: True
            writer = _writer_class()
            write = writer.write_preloaded_data

            def write_late(*arguments, **options):
                while not gate.exists():
                    time.sleep(0.05)
                return write(*arguments, **options)

            writer.write_preloaded_data = staticmethod(write_late)
            return super().init(*arguments, **options)

        def save_model(self, *arguments, **options):
            for name, tensor in named_tensors(live_optimizer_state(self.optimizer)):
                if shares and "exp_avg" in name:
                    tensor.share_memory_()
            super().save_model(*arguments, **options)

        def optimizer_copy(self):
            with self._onloaded("check"):
                found = named_tensors(live_optimizer_state(self.optimizer))
                return {name: tensor.float().cpu().clone() for name, tensor in found}

    return Actor


def train(group, rollout):
    group.async_train(rollout, rollout_data(group, rollout))


def save_while_training(job, directory, *more, shares=True, isolated=True, **layout):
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
    assert folders.tracked(directory / "saved") == 0
    return at_save


def reloaded(job, directory, *more, output="second", **layout):
    actor = slow_writer(directory / "gate")
    options = "--load", str(directory / "saved"), *more
    with cells_of(job, directory / output, *options, **{"cells": 1} | layout, actor=actor) as (group,):
        return group._one("optimizer_copy")


def differing(ranks, others):
    assert [one.keys() for one in ranks] == [other.keys() for other in others]
    pairs = zip(ranks, others, strict=True)
    return [name for one, other in pairs for name in one if not torch.equal(one[name], other[name])]
