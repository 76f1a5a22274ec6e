"""The built-in trainer's own loop, engine and optimizer in one process, which saves the time of Ray and of its cells."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch.distributed as dist

from megatron_rollout.config.rollout import rollout_spec
from megatron_rollout.distributed.parallel import init_megatron, init_world
from megatron_rollout.generation import Generation
from megatron_rollout.runtime import device
from trainer_hooks.cells.quorum import Arbiter
from trainer_hooks.events.log import EventLog
from trainer_hooks.trainer.checkpoint import Checkpoints
from trainer_hooks.trainer.loop import train
from trainer_hooks.trainer.options import parse_args
from trainer_hooks.trainer.profiling import Profile
from trainer_hooks.trainer.report import Report
from trainer_hooks.trainer.rollout import value_batch
from trainer_hooks.trainer.setup import critic_spec, prepare, rollout_config, train_spec
from trainer_hooks.trainer.step.driver import TrainSpec

#: The loop overlaps the actor's and the critic's forward passes, which here share megatron-core's global state.
_ONE_MODEL = threading.Lock()


class Cell:
    """Stands in for the trainer cells of one role."""

    def __init__(self, spec: TrainSpec, log: EventLog) -> None:
        from trainer_hooks.trainer.step.training_rank import TrainerRank

        self.spec = spec
        self.trainer = TrainerRank(spec)
        self.use_optimizer = self.trainer.use_optimizer
        self.save_hf, self.load_hf = self.trainer.save_hf, self.trainer.load_hf
        self.log = log
        self.arbiter = Arbiter(log)
        self.version = 0
        self.live = [0]

    def logprobs(self, data: Any, *, reference: bool = False) -> list[Any]:
        with _ONE_MODEL:
            return self.trainer.logprobs(data, reference=reference)

    def values(self, data: Any) -> list[Any]:
        with _ONE_MODEL:
            return [row.tolist() for row in self.trainer.values(data)]

    def train_step(self, step: object, data: Any, objective: str = "policy") -> dict[str, float]:
        return self.trainer.forward_backward(data, objective=objective) | self.trainer.step()


class Server:
    """Stands in for `Generation`. The engine shares the trainer's tensors."""

    check_failures = Generation.check_failures

    def __init__(self, args: Any, cell: Cell) -> None:
        from megatron_rollout.rank.rollout_rank import RolloutRank

        self.config = rollout_config(args)
        self.rank = RolloutRank(rollout_spec(self.config, args.hf_checkpoint), model=cell.trainer.model)
        self.cells: dict[int, Any] = {}
        self.live_cells = [0]

    def run(self, requests: Sequence[Any]) -> list[Any]:
        engine = self.rank.engine
        for request in requests:
            engine.add(request)
        outputs = {}
        while engine.has_work:
            outputs |= {output.request_id: output for output in engine.step().finished}
        return [outputs[request.request_id] for request in requests]

    def call_all(self, command: str) -> dict[int, Any]:
        return {0: getattr(self.rank, f"do_{command}")()}


def _refit(cell: Cell, server: Server) -> list[SimpleNamespace]:
    cell.version += 1
    server.rank.do_refit_colocated(cell.version, "")
    return [SimpleNamespace(ok=True, seconds=0.0)]


def _train_step(groups: dict[str, Cell], critic_only: int, rollout_id: int, index: int, data: Any) -> dict[str, float]:
    metrics = groups["actor"].train_step(None, data) if rollout_id >= critic_only else {}
    if "critic" in groups:
        own = groups["critic"].train_step(None, value_batch(data), objective="value")
        metrics |= {f"critic-{name}": value for name, value in own.items()}
    return metrics


def run(options: Sequence[str]) -> None:
    """Run the built-in trainer with these options. Its results are in their --output-dir."""
    job = prepare(parse_args([*options, "--num-trainer-cells", "1", "--colocate"]))
    args = job.args
    if not dist.is_initialized():
        device.setup_process()
        init_world(dist.HashStore(), rank=0, world_size=1)
        init_megatron(seed=args.seed)
    with job.open, EventLog(Path(args.output_dir, "events.jsonl")) as log:
        cell = Cell(train_spec(args), log)
        server = Server(args, cell)
        runtime = SimpleNamespace(run="local", log=log, profile=Profile(args), group=cell, groups={"actor": cell})
        if args.use_critic:
            runtime.groups["critic"] = Cell(critic_spec(args), log)
        runtime.generation = server
        runtime.refit = partial(_refit, cell, server)
        runtime.train_step = partial(_train_step, runtime.groups, args.num_critic_only_steps)
        runtime.begin = runtime.accept = runtime.finish_generation = lambda *_: None
        runtime.faults = SimpleNamespace(point=lambda name: None)
        checkpoints = Checkpoints(args, runtime.run, runtime.groups, job.prompts)
        train(job, runtime, checkpoints, Report(args.output_dir, args.num_rollout))
