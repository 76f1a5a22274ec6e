"""Let the train actors of Miles v0.2.1, whose options are sliced by worker, take one step in a `World`."""

import functools
import sys
from types import SimpleNamespace
from unittest import mock

from framework_modules import framework_module
from worlds import World, answers, call, without_failures

from trainer_hooks.frameworks.adapter import installed_adapter
from trainer_hooks.frameworks.launcher.launch import install


class WorkerRank:
    """A mixin for a `TrainActor` that takes the arguments of `World`, and builds its own batch."""

    def __init__(self, run, size, rank, host, port, _, role, cell):
        [trainer] = (trainer for trainer in run.raw_megatron.trainers if trainer.role == role)
        slices = framework_module("utils.args.trainer_utils")
        self._run, self._loaded = run, slices.compute_trainer_ckpt_load_config(run, trainer)
        framework_module("ray.train_actor").get_local_gpu_id = lambda gpu_ids: 0
        args = slices.compute_trainer_config(run, trainer)
        super().__init__(args=args, world_size=size, rank=rank, role=role, cell_index=cell, gpu_ids=[0])
        self.configure_master_addr_and_port(master_addr=host, master_port=port)

    def init_alone(self, _, role):
        # The job has no checkpoint whose names of tensors could be out of date.
        framework_module("backends.megatron_utils.checkpoint").assert_linear_attn_checkpoint_is_current = lambda path: (
            None
        )
        cells = framework_module("utils.ft_utils.indep_dp").IndepDPInfo.create_trivial()
        self.init(self.args, role, ckpt_load_config=self._loaded, indep_dp_info=cells, indep_dp_store_addr=None)

    def train_on_first_rollout(self):
        conversion = framework_module("ray.rollout.train_data_conversion")
        samples, metadata = framework_module("ray.rollout.debug_data").load_debug_rollout_data(self._run, 0)
        batch = conversion.convert_samples_to_train_data(self._run, samples, metadata, None, None)
        shards = conversion.split_train_data_by_dp(self._run, batch, self.train_parallel_config)
        store = framework_module("utils.object_store").get_instance()
        store.put = lambda value, value_spec=None: SimpleNamespace(payload=value)  # No Ray is running.
        self.train(0, list(map(store.put, shards)))


@functools.cache
def _install_launcher():
    install(installed_adapter("miles"))


def after_one_step(actor, words, role, ranks, log, method):
    """Return what `method` of each rank answers after the first rollout's step."""
    _install_launcher()
    with mock.patch.object(sys, "argv", ["train.py", *words]):
        run = framework_module("utils.arguments").parse_args()
    world = World(type(actor.__name__, (WorkerRank, actor), {}), run, ranks, log, role)
    try:
        without_failures(answers([world]))
        call([world], "train_on_first_rollout")
        return call([world], method)[0]
    finally:
        world.end()
