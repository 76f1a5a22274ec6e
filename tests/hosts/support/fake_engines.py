"""Engines that record their calls in files, and a train actor that can broadcast to them."""

from concurrent.futures import Future

import ray
import torch.distributed as dist
from cells import Engine, Manager
from framework_modules import framework_module
from worlds import TrainActor

from trainer_hooks.frameworks.slime.servers.control import entry_of
from trainer_hooks.frameworks.slime.servers.states import ServerEvent


class RecordingEngine(Engine):
    """With `dies_in`, every call fails from the first call of that method on. The methods in `rejects` always fail."""

    dies_in = None
    rejects = ()
    #: The methods that never answer.
    hangs_in = ()

    def calls(self):
        return self.path.read_text().split() if self.path.exists() else []

    def _answer(self, method, /, *_, **__):
        with self.path.open("a") as file:
            print(method, file=file)
        result = Future()
        if self.dies_in in self.calls():
            result.set_exception(ray.exceptions.ActorDiedError())
        elif method in self.rejects:
            result.set_exception(ray.exceptions.RayError("out of memory"))
        elif method not in self.hangs_in:
            result.set_result(None)
        return result


class ManagerWithoutSpares(Manager):
    """Reports dead engines and fails to restart them."""

    def prepare_update(self, rollout_id, wait_for_all):
        self.find_deaths()

    def find_deaths(self):
        for number, (engine, *_) in enumerate(self.engines):
            if engine and engine.dies_in in engine.calls():
                self.drop(number, "it died")

    def drop(self, number, cause):
        if self.engines[number][0] is not None:
            self.engines[number] = (None, *self.engines[number][1:])
            self.entries.append(entry_of(ServerEvent("cell_dead", number, 0, cause)))


class BroadcastingActor(TrainActor):
    """Its process group with the engines is real and registered with torch, but contains only this rank.

    A broadcast therefore never waits for an engine, and nothing checks what it sends.
    """

    def init(self, *args, **kwargs):
        module = framework_module("backends.megatron_utils.update_weight.update_weight_from_distributed")
        create = module.init_process_group
        ray._private.services.get_node_ip_address = lambda: "127.0.0.1"
        module.init_process_group = lambda group_name, **_: create(
            backend="gloo", store=dist.HashStore(), world_size=1, rank=0, group_name=group_name
        )
        return super().init(*args, **kwargs)
