"""A rank of a trainer cell whose trainer is a host's own train actor (`MegatronTrainRayActor` of slime or Miles).

`cell_actor(base)` puts `HostRank` in front of the host's class. Hooks on the host's module globals, in `slime_cells.py`
and `miles_cells.py`, bring its gradient, its metrics and its whitening to the other cells; this file holds what both hosts
have in common.
"""

from __future__ import annotations

import contextlib
import logging
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import ray
import torch
import torch.distributed as dist
from megatron.core import parallel_state as mpu
from megatron.core.distributed.finalize_model_grads import reset_model_temporary_tensors
from megatron.core.distributed.param_and_grad_buffer import shard_buffer

from megatron_rollout.device import synchronize
from megatron_rollout.fault_injection import fault_point
from trainer_hooks.cells.group import GroupError
from trainer_hooks.cells.health import CellTimeouts
from trainer_hooks.cells.quorum import Position
from trainer_hooks.cells.rank import CellRank
from trainer_hooks.cells.state import load_optimizer_state, load_random_states, optimizer_state, random_states

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class CellPlace:
    """What a cell's ranks are told of it, in the host's `args.trainer_cell`. over_nccl: the link to the other cells."""

    index: int
    timeouts: CellTimeouts
    over_nccl: bool


@dataclass(frozen=True)
class CellData:
    """One cell's part of a rollout.

    boxes: one reference a data-parallel rank, as the host makes them. counts[step]: micro-batches of each rank.
    fillers[step]: samples without weight, by data-parallel rank. parts[step]: the cell's share of the step's micro-batches
    times the number of cells, because auxiliary losses are a mean over all of them. micro_batches: where the boxes do not
    say them, rows of each, by data-parallel rank.
    """

    boxes: Sequence[Any]
    counts: Sequence[int]
    fillers: Sequence[Sequence[int]]
    parts: Sequence[float] = ()
    micro_batches: Sequence[Sequence[Sequence[int]]] = ()


class HostRank(CellRank):
    """In front of the host's train actor in the order of base classes. `install(rank)` sets the host's hooks."""

    install: Any
    # what the host's actor has
    args: Any
    model: Any
    optimizer: Any
    opt_param_scheduler: Any
    weights_backuper: Any
    weight_updater: Any
    role: str
    _active_model_tag: str
    _switch_model: Any
    rollout_manager: Any
    train_parallel_config: Any
    train: Any
    update_weights: Any

    #: the optimizer step that the host is at; whether it is inside one; whether that one counts already
    step: Position = (-1, -1)
    #: the host's answer for one that is passed over: metrics, norm of the gradient
    passed: tuple[Any, ...] = ({}, float("nan"))
    in_step = False
    passes_over = False
    data: CellData | None = None
    rows: Sequence[int] = ()
    #: an attempt has begun and not ended; steps of its rollout counted before
    _unfinished = False
    _goes_on = False
    _awake = True
    _must_be_finite = False

    def init(self, args: Any, role: str, **options: Any) -> Any:
        """As the host's; afterwards this rank waits for the state of the run, or is one of those that begin it."""
        place: CellPlace = args.trainer_cell
        self.begin_process()
        type(self).install(self)
        start = super().init(args, role, **options)  # type: ignore[misc]
        device = torch.device("cuda", torch.cuda.current_device()) if place.over_nccl else None
        if device is not None:
            _run_beside(device.index)
        host = ray.util.get_node_ip_address()
        self.join_cells(role, place.index, dist.get_rank(), place.timeouts, host=host, device=device)
        for chunk in self.model:
            self._must_be_finite |= chunk.ddp_config.check_for_nan_in_grad
            chunk.ddp_config.check_for_nan_in_grad = False  # it raises on one rank, for which its peers then wait
            self.watch_model(chunk, alone=dist.get_world_size() == 1)
        return start

    # -- a rollout ------------------------------------------------------------------------------------------------

    def train_cell(self, number: int, rollout_id: int, data: Sequence[Any], external_data: Any = None) -> None:
        """The host's `train` on this cell's part, in attempt `number`.

        data: reference to a `CellData`, in a list. external_data: for a policy with a critic, references to {row: value},
        one for each rank of a cell.
        """

        def work() -> None:
            with self.phase("train"):
                self.data = ray.get(data[0], timeout=self.timeouts.progress_s)
                if self._unfinished:
                    self.forget_attempt()
                elif self.role == "critic":
                    self.weights_backuper.backup("actor")
                self.model[0].config.no_sync_func = None  # the host asserts so when it sets it
                self._unfinished = True
                external = {} if external_data is None else {"external_data": _Values(self, external_data)}
                with self._going_on(rollout_id):
                    self.train(rollout_id, self.data.boxes, **external)
                self._unfinished = False

        self.attempt(number, work)

    def _get_rollout_data(self, *arguments: Any) -> Any:
        data = super()._get_rollout_data(*arguments)  # type: ignore[misc]
        self.rows = data["partition"]
        if "raw_reward" in data:  # of the whole batch, in which --log-passrate counts the groups: without the filler
            data["raw_reward"] = data["raw_reward"][:-1]
        return data

    def parallel_config(self) -> dict[str, int]:
        """What the host's schedule depends on."""
        config: dict[str, int] = self.train_parallel_config
        return config

    def forget_attempt(self) -> None:
        """What an attempt that did not reach its end has left behind in the model."""
        for chunk in self.model:
            chunk.zero_grad_buffer()
        reset_model_temporary_tensors(self.model[0].config, self.model)  # tokens that were counted

    @contextlib.contextmanager
    def _going_on(self, rollout_id: int) -> Iterator[None]:
        """Where steps of this rollout count already, the host must go on from them, as if it had not begun again."""
        self._goes_on = self.applied is not None and self.applied[0] == rollout_id
        resets = self.args.reset_optimizer_states
        self.args.reset_optimizer_states = resets and not self._goes_on
        try:
            with self._first_policy() if self._goes_on and self.role == "actor" else contextlib.nullcontext():
                yield
        finally:
            self.args.reset_optimizer_states = resets

    @contextlib.contextmanager
    def _first_policy(self) -> Iterator[None]:
        """Old log-probs come from the policy that began the rollout. The host does so on its own --keep-old-actor path:
        log-probs from one backup, another is trained."""
        backups, kept = self.weights_backuper, self.args.keep_old_actor
        if not kept:
            backups.backup("old_actor")
            backups.copy(src_tag="actor", dst_tag="old_actor")
        backups.backup("actor")
        self.args.keep_old_actor = True
        try:
            yield
        except BaseException:
            if self._active_model_tag != "actor":
                self._switch_model("actor")
            if not kept:  # the next attempt needs it, too
                backups.copy(src_tag="old_actor", dst_tag="actor")
            raise
        finally:
            self.args.keep_old_actor = kept
            if not kept:
                backups._backups.pop("old_actor")

    def critic_values(self, compute: Callable[[], Mapping[str, Any]]) -> Mapping[str, Any]:
        """The host's `compute`, with the weights that began the rollout. The driver gets the values with the next vote: the
        policy needs them, even if this cell dies."""
        if not self._goes_on:
            found = compute()
        else:
            self.weights_backuper.backup("now")
            self.weights_backuper.restore("actor")
            try:
                found = compute()
            finally:
                self.weights_backuper.restore("now")
                self.weights_backuper._backups.pop("now")
        if "values" in found:
            self.result = dict(zip(self.rows, [value.cpu() for value in found["values"]], strict=True))
        return found

    def save_model(self, *arguments: Any, **options: Any) -> Any:
        with self.phase("checkpoint"):
            fault_point("checkpoint")
            return super().save_model(*arguments, **options)  # type: ignore[misc]

    # -- offloading -------------------------------------------------------------------------------------------------

    def sleep(self, *arguments: Any) -> Any:
        """The link to other cells lies in the memory that is given back: it is left, and formed anew for the next work."""
        if not self._awake:
            return None
        if self.cells is not None:
            self.cells.close()
        self._awake = False
        return super().sleep(*arguments)  # type: ignore[misc]

    def wake_up(self, *arguments: Any) -> Any:
        if self._awake:
            return None
        self._awake = True
        return super().wake_up(*arguments)  # type: ignore[misc]

    def in_order(self, work: Callable[[], Any]) -> Any:
        """Ray calls the host's methods in one thread, in their order. Other cells are spoken to awake."""
        self.wake_up()
        return work()

    def heal(self, *arguments: Any) -> int:
        """Who slept sleeps again, but for the rest of a rollout of which some steps count: its weights have no backup."""
        slept = not self._awake
        try:
            return super().heal(*arguments)
        finally:
            if slept and not self._unfinished:
                self.sleep()

    # -- state ------------------------------------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        """Everything that the next step depends on, of this rank.

        The backup "actor" is the present weights, but for a rollout of which only some steps count: then it is its first
        policy.
        """
        state: dict[str, Any] = {
            "model": [tensors(chunk.state_dict()) for chunk in self.model],
            "optimizer": optimizer_state(self.optimizer),
            "scheduler": self.opt_param_scheduler.state_dict(),
            "random": [torch.get_rng_state(), random_states(), random.getstate(), np.random.get_state()],
            "random_cuda": torch.cuda.get_rng_state(),
            "unfinished": self._unfinished,
        }
        tags = [tag for tag in self.weights_backuper.backup_tags if self._unfinished or tag != "actor"]
        state["backups"] = {tag: dict(self.weights_backuper.get(tag)) for tag in tags}
        if self.role == "actor":
            state["weight_version"] = self.weight_updater.weight_version
        return state

    def load_state(self, state: Mapping[str, Any]) -> None:
        with torch.no_grad():
            for chunk, saved in zip(self.model, state["model"], strict=True):
                own = chunk.state_dict()
                for name, tensor in saved.items():
                    own[name].copy_(tensor)
        load_optimizer_state(self.optimizer, state["optimizer"])
        self.opt_param_scheduler.num_steps = 0  # megatron-core adds what was saved
        self.opt_param_scheduler.load_state_dict(state["scheduler"])
        torch_state, tracker, python_state, numpy_state = state["random"]
        torch.set_rng_state(torch_state)
        torch.cuda.set_rng_state(state["random_cuda"])
        load_random_states(tracker)
        random.setstate(python_state)
        np.random.set_state(numpy_state)
        self._unfinished = state["unfinished"]
        self.weights_backuper.backup("actor")
        for tag, saved in state["backups"].items():
            self.weights_backuper.backup(tag)
            for name, tensor in saved.items():
                self.weights_backuper.get(tag)[name].copy_(tensor)
        if self.role == "actor":
            self.weight_updater.weight_version = state["weight_version"]

    # -- for the hooks ------------------------------------------------------------------------------------------------

    @property
    def num_cells(self) -> int:
        """Cells of the present quorum."""
        return max(1, self._group().world)

    def add_metrics(self, tensors: Sequence[torch.Tensor]) -> None:
        """Sum in place over cells what belongs to a step that counts already. After a failure the tensors are as they
        were: it is nobody's vote, and the next step finds it."""
        sums = [tensor.clone() for tensor in tensors]
        with contextlib.suppress(GroupError):
            self._group().all_reduce(sums)
            for tensor, total in zip(tensors, sums, strict=True):
                tensor.copy_(total)

    @property
    def leads(self) -> bool:
        """Whether this cell speaks for all: trackers get one log a run."""
        return self.cells is None or self.cells.rank == 0

    def finalize(
        self, finalize: Callable[..., Any], model: Any, num_tokens: torch.Tensor | None, **options: Any
    ) -> None:
        """megatron-core's `finalize_model_grads`, then the same over cells, then the vote. Raises Discarded."""
        if num_tokens is not None:  # --calculate-per-token-loss: the divisor is that of all cells
            self.sum_over_cells([num_tokens])
        finalize(model, num_tokens, **options)
        synchronize()  # who waits for a rank of its cell that failed does not vote
        self.point("before_reduce")
        summed = gradients(model)
        self.sum_over_cells(summed)
        if self._must_be_finite and not all(gradient.norm().isfinite() for gradient in summed):
            self.fail(RuntimeError("a gradient is not finite"))
        if num_tokens is None:  # the mean over cells, as megatron-core takes it over its data-parallel ranks
            for gradient in summed:
                gradient.mul_(1 / self.num_cells)
        self.point("after_reduce")
        self.commit(self.step, summed)

    def take_step(
        self, take: Callable[[], Any], step: Position, iterators: Sequence[Any], num_microbatches: int
    ) -> Any:
        """One `train_one_step` of the host; one that counts already is passed over."""
        self.step = step
        self.passes_over = self.applied is not None and step <= self.applied
        if self.passes_over:
            self.pass_over(iterators, num_microbatches)
            return self.passed
        self.in_step = True
        try:
            answer = take()
        finally:
            self.in_step = False
        fault_point("after_step")
        self.applied = step  # last: a rank that fails here may have left the step half done, and must heal
        return answer

    def pass_over(self, iterators: Sequence[Any], num_microbatches: int) -> None:
        """What a step would have taken is not there for the next one."""
        for iterator in iterators:
            iterator.offset += num_microbatches


def _run_beside(gpu: int) -> None:
    """Take the CPUs that are close to this GPU. The hosts take those of GPU `rank`, but ranks begin at 0 in every cell."""
    try:
        import pynvml
    except ImportError:
        return
    try:
        pynvml.nvmlInit()
        pynvml.nvmlDeviceSetCpuAffinity(pynvml.nvmlDeviceGetHandleByIndex(gpu))
    except pynvml.NVMLError as error:  # slower, not wrong
        logger.warning("the CPUs beside GPU %d were not chosen: %s", gpu, error)


class OverCells:
    """`torch.distributed` for a module of the host that reduces over its data-parallel ranks: then over the cells, too.

    metrics: a failure is nobody's vote, for what they are about counts already.
    """

    def __init__(self, rank: HostRank, *, metrics: bool) -> None:
        self._rank = rank
        self._metrics = metrics

    def __getattr__(self, name: str) -> Any:
        return getattr(dist, name)

    def get_world_size(self, *arguments: Any) -> int:
        return dist.get_world_size(*arguments) * (self._rank.num_cells if self._rank.cells else 1)

    def all_reduce(self, tensor: torch.Tensor, *arguments: Any, **options: Any) -> None:
        dist.all_reduce(tensor, *arguments, **options)
        if self._metrics:
            self._rank.add_metrics([tensor])
        else:
            self._rank.sum_over_cells([tensor])


def gradients(model: Sequence[Any]) -> list[torch.Tensor]:
    """What the optimizer reads on this rank: with ZeRO its own shard of each bucket only."""
    found = []
    for chunk in model:
        for group in (*chunk.bucket_groups, *chunk.expert_parallel_bucket_groups):
            for bucket in group.buckets:
                if chunk.ddp_config.use_distributed_optimizer:
                    size = group.intra_distributed_optimizer_instance_size
                    rank = group.intra_distributed_optimizer_instance_rank
                    found.append(shard_buffer(bucket.grad_data, size)[rank])
                else:
                    found.append(bucket.grad_data)
    return found


def tensors(state: Mapping[str, Any]) -> dict[str, torch.Tensor]:
    return {name: value for name, value in state.items() if isinstance(value, torch.Tensor)}


class _Values:
    """A critic's values as the host looks them up: of this rank's samples, whichever ranks of the critic had them."""

    def __init__(self, rank: HostRank, by_rank: Sequence[Any]) -> None:
        self._rank = rank
        self._by_rank = by_rank

    def get(self, name: str) -> Any:
        alike = dist.get_process_group_ranks(mpu.get_data_parallel_group(with_context_parallel=False))
        found: dict[int, Any] = {}
        for values in ray.get([self._by_rank[rank] for rank in alike], timeout=self._rank.timeouts.progress_s):
            found.update(values)
        return [found[row] for row in self._rank.rows]


def cell_actor(rank: type[HostRank], host: type) -> type:
    """The host's train actor `host` as a rank of a cell."""
    return type(f"Cell{host.__name__}", (rank, host), {})
