"""Miles' frozen configuration, train actors and batches for the flat options that the tests change after the parse."""

import copy
import sys
from types import SimpleNamespace
from unittest import mock

from miles.ray.rollout import debug_data, train_data_conversion
from miles.ray.specs.train import TrainerSpec
from miles.ray.train.init_request import TrainerControllerInitRequest
from miles.utils import arguments, object_store
from miles.utils.args.trainer_utils import compute_trainer_config
from miles.utils.dp_schedule import TrainParallelConfig
from miles.utils.ft_utils.indep_dp import IndepDPInfo

from trainer_hooks.frameworks.batches.step_plan import whole_trainer
from trainer_hooks.frameworks.batches.stored_batch import STORED
from trainer_hooks.frameworks.miles import store
from trainer_hooks.frameworks.miles.cell_rank import CellActor
from trainer_hooks.frameworks.miles.cells import MilesCells
from trainer_hooks.frameworks.options.args import add_launcher_arguments
from trainer_hooks.frameworks.seam.adapter import adapter

object_store._RayStoreObjectRef = SimpleNamespace  # It checks for a reference, and our `ray.put` returns the value.
#: The command line and the launcher's `Parsed` of each parse. The options name theirs by its position.
_parses = []


def parse(words):
    """Return the flat options of a command line."""
    with mock.patch.object(sys, "argv", ["train.py", *words]):
        args, parsed = adapter().read(lambda: arguments.parse_args(add_launcher_arguments))
    args.parse_number = len(_parses)
    _parses.append((words, parsed))
    return args


def frozen(args):
    """Return the configuration that Miles' script would get if the launcher had changed the options to `args`."""
    words, parsed = _parses[args.parse_number]
    args = copy.deepcopy(args)
    args.output_dir = None  # The cells choose their checkpoint themselves.
    with mock.patch.object(sys, "argv", ["train.py", *words]):
        return adapter().script_options(args, parsed)


def role_of(args, role):
    """Return a role's configuration, and the request with which Miles' script starts it."""
    config = frozen(args)
    (trainer,) = (trainer for trainer in config.raw_megatron.trainers if trainer.role == role)
    return compute_trainer_config(config, trainer), TrainerControllerInitRequest.from_args(config, trainer=trainer)


def actor_alone(actor, role_setup, size, rank, port):
    """Construct a train actor as Miles' worker manager does, and return it with the keywords of its `init`."""
    config, request = role_setup
    served = actor(args=config, world_size=size, rank=rank, role=config.trainer_role, cell_index=0, gpu_ids=[0])
    served.configure_master_addr_and_port(master_addr="127.0.0.1", master_port=port)
    alone = dict(indep_dp_info=IndepDPInfo.create_trivial(), indep_dp_store_addr=None)
    return served, dict(ckpt_load_config=request.ckpt_load_config, **alone)


def converted(config, rollout):
    """Return the unsplit batch that Miles makes of a rollout's samples."""
    samples, metadata = debug_data.load_debug_rollout_data(config, rollout)
    return train_data_conversion.convert_samples_to_train_data(config, samples, metadata, None, None)


def parallel_config(sizes):
    return TrainParallelConfig(**{"independent_dp": False, "supports_precomputed_schedule": True} | sizes)


def shards(args, rollout, sizes):
    """Return what Miles' rollout executor gives its trainer. `ray.put` must return its argument."""
    config, objects = frozen(args), object_store.RayObjectStore(frees_objects=False)
    batch = converted(config, rollout)
    return list(map(objects.put, train_data_conversion.split_train_data_by_dp(config, batch, parallel_config(sizes))))


class ScriptedCells(MilesCells):
    """Our cells with the methods through which the tests drive slime's."""

    def __init__(self, actor, args, role, placement):
        config, self.request = role_of(args, role)
        super().__init__(args, TrainerSpec.create(config), placement)
        self.actor_class, self.config = type("TestedCellActor", (CellActor, actor), {}), frozen(args)

    def async_train(self, rollout, batch, values=None):
        with self.run.timed("train"):
            values = self.train_rollout(rollout, batch, values)
        self.save_for_recovery(rollout)
        return values

    def store(self, batch):
        if STORED in batch:
            return batch
        sizes = parallel_config(whole_trainer(self.args, self.parallel_sizes))
        return store.store(self.args, self.config, batch, sizes)
