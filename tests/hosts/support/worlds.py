"""Run the framework's own train actors as forked processes, with pipes in place of Ray.

Example:
    with Harness(directory, "--normalize-advantages") as host:
        world, = host.start(1, size=2)  # one world of two ranks
        call([world], "train", 0, host.batch(0, dp_size=2))
"""

from __future__ import annotations

import contextlib
import copy
import ctypes
import functools
import gc
import multiprocessing
import os
import signal
import socket
import sys
import traceback
from collections.abc import Callable
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any
from unittest import mock

import ray
import torch
from framework_modules import framework_module

from tests.chaos.slime import distance as distance
from tests.chaos.testbed.job import ROLLOUTS, options
from tests.chaos.testbed.no_gpu import FRAMEWORK

IS_MILES = FRAMEWORK == "miles"
if IS_MILES:
    import miles_roles
TIMEOUT_S = 120.0
Weights = dict[str, torch.Tensor]
# Computes one answer for all ranks from their questions, by (world, rank), and the ranks that died since the last
# answer.
Decide = Callable[[dict[tuple[int, int], Any], set[tuple[int, int]]], Any]
_PR_SET_PDEATHSIG = 1
_fork: Any = multiprocessing.get_context("fork")


def tracking_module() -> Any:
    """Return the module whose `log` gets all of the framework's metrics."""
    if FRAMEWORK == "slime":
        return framework_module("backends.megatron_utils.model").logging_utils
    return framework_module("utils.tracking_utils.tracking")


class TrainActor(framework_module("backends.megatron_utils.actor").MegatronTrainRayActor):  # type: ignore[misc]
    """The framework's own train actor, with methods through which tests inspect it."""

    _get_parallel_config = None  # Upstream never defines this abstract method, which Ray's actors tolerate.

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.logged: list[dict[str, Any]] = []
        tracking_module().log = lambda args, metrics, step_key: self.logged.append(metrics)

    def init(self, args: Any, role: str, *arguments: Any, **options: Any) -> Any:
        if role == "actor" and args.use_routing_replay:
            os.environ["ENABLE_ROUTING_REPLAY"] = "1"  # slime's own train group sets this too.
        return super().init(args, role, *arguments, **options)

    def init_alone(self, args: Any, role: str) -> Any:
        """Call `init` as the framework's own train group does."""
        return self.init(self.args if IS_MILES else args, role, **other_models(args, role), **self.init_options)

    def ask_driver(self, question: Any) -> Any:
        """Return the driver's answer once every busy rank has asked or died. See `answers`."""
        self.pipe.send(("question", question))
        return self.pipe.recv()

    def train_with_values(self, rollout: int, batch: Any, values: Any) -> Any:
        """Train on what the critic's `train` has returned. The frameworks take that in different positions."""
        return self.train(rollout, batch, external_data=values)

    def weights(self) -> Weights:
        """Return this rank's parameters and router biases in float32, with global expert numbers."""
        module = "named_weights" if IS_MILES else "update_weight.common"
        named = framework_module(f"backends.megatron_utils.{module}").named_params_and_buffers
        if self.args.offload_train:
            self.wake_up()
            if IS_MILES and self.role == "actor":  # Miles alone restores the weights only when it trains.
                self._switch_model("actor")
        found = {name: tensor.detach().float().clone() for name, tensor in named(self.args, self.model)}
        if self.args.offload_train:
            self.sleep()
        return found

    def metrics(self) -> list[dict[str, Any]]:
        """Return the metrics that this rank has logged since the last call."""
        logged, self.logged = self.logged, []
        return logged


def other_models(args: Any, role: str) -> dict[str, bool]:
    """Return the keywords with which the framework's driver asks a role for a reference model and a teacher."""
    keywords = {"with_ref": role == "actor" and (args.use_kl_loss or args.kl_coef != 0)}
    if role == "actor" and getattr(args, "opd_teacher_load", None):
        keywords["with_opd_teacher"] = True
    return keywords


def _make_actor(actor: type, setup: Any, size: int, rank: int, port: int) -> Any:
    """Construct a train actor as the framework's train group does."""
    if IS_MILES:
        served, served.init_options = miles_roles.actor_alone(actor, setup, size, rank, port)
        return served
    served = actor(size, rank, "127.0.0.1", port)
    served.init_options = {}
    return served


def free_port() -> int:
    """Return a port in TIME_WAIT. torch's store can bind it, but the kernel gives it to no one else for a minute."""
    with socket.create_server(("127.0.0.1", 0)) as free, socket.create_connection(free.getsockname()):
        free.accept()[0].close()
        return free.getsockname()[1]


class World:
    """One Megatron world. If any rank dies, all ranks are ended and `alive` becomes false."""

    def __init__(self, actor: type[TrainActor], args: Any, size: int, log: Path, role: str) -> None:
        self.alive, self.pipes, self.processes = True, [], []
        port, setup = free_port(), IS_MILES and miles_roles.role_of(args, role)
        for rank in range(size):
            ours, theirs = _fork.Pipe()
            given = setup, size, rank, port
            process = _fork.Process(target=_serve, args=(actor, given, theirs, log), daemon=True)
            process.start()
            theirs.close()
            self.pipes.append(ours)
            self.processes.append(process)
        self.post("init_alone", args, role)

    def post(self, name: str, *arguments: Any) -> None:
        """Start a call on every rank. `answers` waits for it."""
        for pipe in self.pipes:
            pipe.send((name, arguments))

    def end(self) -> None:
        self.alive = False
        for process in self.processes:
            process.kill()
            process.join()


def _serve(actor: type[TrainActor], given: tuple[object, ...], pipe: Connection, log: Path) -> None:
    gc.freeze()  # Destructors of the test process's garbage may wait for threads that a fork lacks.
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)  # Ranks die with the test process.
    with log.open("a", buffering=1) as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    ray.get = ray.put = lambda value, **options: value  # Without Ray, a reference is the object itself.
    framework_module("ray.train_actor").get_local_gpu_id = lambda *_: 0
    served = _make_actor(actor, *given)
    served.pipe = pipe
    while True:
        name, arguments = pipe.recv()
        try:
            answer = getattr(served, name)(*arguments)
        except Exception as error:  # Send the error to the driver.
            traceback.print_exc()
            answer = RuntimeError(f"{type(error).__name__}: {error}")
        pipe.send(("answer", answer))


def answers(worlds: list[World], decide: Decide | None = None) -> list[list[Any]]:
    """Wait for the posted calls, and return their results by world and rank.

    A failed call gives a RuntimeError, and a dead rank a ConnectionError. `decide` computes the answer for all ranks
    that wait in `TrainActor.ask_driver`.
    """
    busy = {pipe: (w, r) for w, world in enumerate(worlds) for r, pipe in enumerate(world.pipes)}
    found: list[list[Any]] = [[None] * len(world.pipes) for world in worlds]
    asked: dict[tuple[int, int], Any] = {}
    died: set[tuple[int, int]] = set()
    while busy:
        ready = wait(list(busy), TIMEOUT_S)
        if not ready:
            raise TimeoutError(f"nothing in {TIMEOUT_S:g} s from these (world, rank): {sorted(busy.values())}")
        for pipe in ready:
            w, r = busy[pipe]
            try:
                kind, value = pipe.recv()
            except (EOFError, ConnectionResetError):
                worlds[w].end()  # A cell dies as a whole.
                kind, value = "answer", ConnectionError(f"rank {r} of world {w} has died")
                died.add((w, r))
                asked.pop((w, r), None)
            if kind == "question":
                asked[w, r] = value
            else:
                found[w][r] = value
                del busy[pipe]
        if busy and len(asked) == len(busy):
            assert decide, f"unexpected question: {asked}"
            answer = decide(asked, died)
            for pipe in busy:
                # A rank that died while waiting is detected in the next round.
                with contextlib.suppress(BrokenPipeError):
                    pipe.send(answer)
            asked, died = {}, set()
    return found


def call(worlds: list[World], name: str, *arguments: Any, decide: Decide | None = None) -> list[list[Any]]:
    """Make one call on every rank of every world, and return the results by world and rank. None may fail."""
    for world in worlds:
        world.post(name, *arguments)
    return without_failures(answers(worlds, decide))


def without_failures(found: list[list[Any]]) -> list[list[Any]]:
    """Return `found` unchanged, or raise the first exception in it."""
    for failure in (answer for ranks in found for answer in ranks if isinstance(answer, Exception)):
        raise failure
    return found


def weights(worlds: list[World]) -> list[Weights]:
    """Return each world's weights, with the experts of all its ranks merged."""
    return [{name: t for rank in ranks for name, t in rank.items()} for ranks in call(worlds, "weights")]


@functools.cache
def manager_class() -> Any:
    """Return slime's own rollout manager class, even if trainer cells have replaced it."""
    return framework_module("ray.rollout").RolloutManager.__ray_metadata__.modified_class


def bare_manager(kind: Any, args: Any) -> Any:
    """Create a rollout manager of slime that only builds batches."""
    manager = object.__new__(kind)
    manager.args = args
    manager.custom_reward_post_process_func = manager.custom_convert_samples_to_train_data_func = None
    if builder := getattr(framework_module("ray.rollout"), "BatchBuilder", None):  # slime 0.4.0
        manager.batch_builder = builder(args)
        manager._convert_samples_to_train_data = manager.batch_builder.convert
        manager._split_train_data_by_dp = manager.batch_builder.split_by_dp
    return manager


class Harness:
    """The RL framework, configured with the job in `directory` (see `job.py`) and extra options.

    Leaving the context ends its worlds. The ranks' output goes to `directory/ranks.log`.
    """

    def __init__(
        self, directory: Path, *more: str, options: Callable[..., list[str]] = options, add: Any = None
    ) -> None:
        """`options` builds the command line, and `add` extends the framework's parser."""
        self.log, self.worlds = directory / "ranks.log", []
        self.manager = None if IS_MILES else manager_class()
        words = options(directory, *more)
        with mock.patch.object(sys, "argv", ["train.py", *words]):
            self.args = miles_roles.parse(words) if IS_MILES else framework_module("utils.arguments").parse_args(add)
        if not IS_MILES:
            self.args.start_rollout_id = 0

    def __enter__(self) -> Harness:
        return self

    def __exit__(self, *_: object) -> None:
        for world in self.worlds:
            world.end()

    def args_of(self, role: str) -> Any:
        """Return a role's options. A critic starts from seeded weights, as slime needs a Megatron checkpoint for it."""
        args = copy.deepcopy(self.args)
        if role == "critic" and not IS_MILES:
            args.load = str(self.log.parent / "iter_0000000")
            args.disable_param_buffers_cpu_backup = False  # As in the frameworks' drivers.
        return args

    def start(
        self, count: int = 1, *, size: int = 1, actor: type[TrainActor] = TrainActor, role: str = "actor"
    ) -> list[World]:
        """Start `count` worlds of `size` data-parallel ranks each."""
        args = self.args_of(role)
        args.world_size = args.actor_num_gpus_per_node = args.data_parallel_size = size
        args.expert_model_parallel_size = min(size, args.expert_model_parallel_size)
        started = [World(actor, args, size, self.log, role) for _ in range(count)]
        self.worlds += started
        without_failures(answers(started))
        return started

    def batch(self, rollout: int, dp_size: int, cp_size: int = 1) -> Any:
        """Return the batch that the framework's rollout manager builds for `dp_size` data-parallel ranks."""
        config = {"dp_size": dp_size, "cp_size": cp_size, "vpp_size": 1, "microbatch_group_size_per_vp_stage": 1}
        with mock.patch.object(ray, "put", lambda value, **options: value):
            if IS_MILES:
                return miles_roles.shards(self.args, rollout, config)
            manager = bare_manager(self.manager, self.args)
            manager.set_train_parallel_config(config)
            samples, _ = manager._get_rollout_data(rollout)
            data = manager._convert_samples_to_train_data(samples)
            return manager._split_train_data_by_dp(data)


def train(host: Harness, size: int, rollouts: int = ROLLOUTS) -> list[dict]:
    """Return the weights before and after training in one world of `size` ranks. A critic uses one rank."""
    world = host.start(size=size)
    critic = host.start(role="critic") if getattr(host.args, "use_critic", False) else []
    start = weights(world)
    for rollout in range(rollouts):
        batch = host.batch(rollout, dp_size=size)
        if critic:
            call(world, "train_with_values", rollout, batch, call(critic, "train", rollout, batch)[0][0])
        else:
            call(world, "train", rollout, batch)
    return start + weights(world)
