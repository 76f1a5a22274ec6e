"""The built-in trainer's own loop, engine and optimizer in one process, which saves the time of Ray and of its cells."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch.distributed as dist

from megatron_rollout import device
from megatron_rollout.config import rollout_spec
from megatron_rollout.distributed.parallel import init_megatron, init_world
from megatron_rollout.generation import Generation
from trainer_hooks.log import EventLog
from trainer_hooks.trainer.loop import train
from trainer_hooks.trainer.options import parse_args
from trainer_hooks.trainer.profiling import Profile
from trainer_hooks.trainer.report import Report
from trainer_hooks.trainer.setup import prepare, rollout_config, train_spec


class Cell:
    """Stands in for the trainer cells."""

    def __init__(self, args: Any, log: EventLog) -> None:
        from trainer_hooks.trainer.step.training_rank import TrainerRank

        self.spec = train_spec(args)
        self.trainer = TrainerRank(self.spec)
        self.use_optimizer = self.trainer.use_optimizer
        self.logprobs = self.trainer.logprobs
        self.log = log
        self.version = 0
        self.live = [0]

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


def run(options: Sequence[str]) -> None:
    """Run the built-in trainer with these options. Its results are in their --output-dir."""
    job = prepare(parse_args([*options, "--num-trainer-cells", "1", "--colocate"]))
    args = job.args
    if not dist.is_initialized():
        device.setup_process()
        init_world(dist.HashStore(), rank=0, world_size=1)
        init_megatron(seed=args.seed)
    with job.open, EventLog(Path(args.output_dir, "events.jsonl")) as log:
        cell = Cell(args, log)
        server = Server(args, cell)
        runtime = SimpleNamespace(run="local", log=log, profile=Profile(args), group=cell, groups={"actor": cell})
        runtime.generation = server
        runtime.refit = partial(_refit, cell, server)
        runtime.train_step = lambda rollout_id, index, data: cell.train_step(None, data)
        runtime.begin = runtime.accept = runtime.finish_generation = lambda *_: None
        runtime.faults = SimpleNamespace(point=lambda name: None)
        train(job, runtime, Report(args.output_dir, args.num_rollout))
