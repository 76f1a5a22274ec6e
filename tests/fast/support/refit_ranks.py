"""Code that the refit tests run inside ranks: both ends of a transfer, and models with distinguishable weights.

Sources and destinations are in different pools, so each side has its own world, as in a real run.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from dist_utils import RankPool

# After one side fails, the other has this long to finish.
GRACE_S = 20.0


@dataclass(frozen=True)
class Layout:
    """The parallel sizes of one side.

    `replicas` is the DP size of a trainer cell, or the number of rollout cells, which share one world in these tests.
    """

    tp: int = 1
    pp: int = 1
    cp: int = 1
    replicas: int = 1

    @property
    def world(self) -> int:
        return self.tp * self.pp * self.cp * self.replicas

    def __str__(self) -> str:
        parts = {"tp": self.tp, "pp": self.pp, "cp": self.cp, "x": self.replicas}
        return "".join(f"{name}{n}" for name, n in parts.items() if n > 1) or "tp1"


@dataclass(frozen=True)
class Job:
    """The store, rank counts and transport options of one refit between two pools."""

    store_port: int
    name: str
    sources: int
    destinations: int
    transport: str = "reshard"
    timeout_s: float = 200.0
    options: dict[str, Any] = field(default_factory=dict)

    @property
    def common(self) -> dict[str, Any]:
        """Return the group arguments that the driver passes to every member."""
        return dict(
            host="127.0.0.1",
            port=self.store_port,
            name=self.name,
            world_size=self.sources + self.destinations,
            source_ranks=self.sources,
            timeout_s=self.timeout_s,
            **self.options,
        )


class Sender:
    """The trainer side of a job, as `TrainerWorker` drives it. `shard` is a `TrainerRank` or a `BareShard`."""

    def __init__(self, job: Job, rank: int, shard: Any) -> None:
        from megatron_rollout.refit.transports import RefitMember

        self.member = RefitMember()
        self.member.join({**job.common, "rank": rank}, transport=job.transport, source=shard)

    def send(self, version: int, within_s: float | None = None) -> None:
        self.member.prepare(version, within_s)
        self.member.move()


def moved_bytes(member: Any) -> tuple[int, int]:
    """Return the bytes that this rank sent and received in its last reshard."""
    sent = received = 0
    for (sender, receiver), size in getattr(member.joined, "moved", {}).items():
        sent += size * (sender == member.joined.link.rank != receiver)
        received += size * (receiver == member.joined.link.rank != sender)
    return sent, received


def join_as_destination(job: Job, rollout: Any) -> None:
    """Join the `RolloutRank` to the refit group. Cells that share a world use its rank numbers."""
    import torch.distributed as dist

    arguments = {**job.common, "rank": job.sources + dist.get_rank()}
    rollout.refit_member.join(arguments, transport=job.transport, destination=rollout)


def on_both(
    sources: RankPool, source: Callable[..., Any], destinations: RankPool, destination: Callable[..., Any], *args: Any
) -> tuple[list[Any], list[Any]]:
    """Run one function on each pool concurrently, and return each side's results in rank order.

    The error of the side that fails first is raised.
    """
    results: dict[str, Any] = {}

    def run(side: str, pool: RankPool, fn: Callable[..., Any]) -> None:
        try:
            results[side] = pool.run(fn, *args)
        except BaseException as error:  # It is raised again below, in the test's thread.
            results[side] = error
            failed.set()

    failed = threading.Event()
    threads = [
        threading.Thread(target=run, args=("source", sources, source)),
        threading.Thread(target=run, args=("destination", destinations, destination)),
    ]
    for thread in threads:
        thread.start()
    while any(thread.is_alive() for thread in threads):
        if failed.wait(0.1):  # The other side has no peer left to wait for.
            for thread in threads:
                thread.join(GRACE_S)
            sources.close()
            destinations.close()
            break
    for thread in threads:
        thread.join()
    for outcome in results.values():  # The results are in the order of completion.
        if isinstance(outcome, BaseException):
            raise outcome
    return results["source"], results["destination"]


@dataclass
class BareShard:
    """A model without an engine or optimizer, which is all that a transport needs."""

    model: Any
    weight_map: Any
    groups: Any


def checksums(shard: Any, dtype: str | None = None) -> dict[str, str]:
    """Return the whole cell's checksums by Hugging Face name, after converting the weights to `dtype`."""
    import torch

    from megatron_rollout.refit.checksums import hf_checksums

    return hf_checksums(shard, getattr(torch, dtype) if dtype else None)


def shard_of(checkpoint: str, layout: Layout, dtype: str = "float32", factor: float = 1.0) -> BareShard:
    """Return this rank's shard of the checkpoint's model, with its weights multiplied by `factor`."""
    import torch
    from megatron.core.process_groups_config import ProcessGroupCollection
    from megatron_ranks import use_layout

    from megatron_rollout.model.build import build_model, transformer_config
    from megatron_rollout.model.hf_config import read_architecture
    from megatron_rollout.model.weights import WeightMap

    use_layout(layout.tp, layout.pp, layout.cp)
    groups = ProcessGroupCollection.use_mpu_process_groups()
    architecture = read_architecture(checkpoint)
    config = transformer_config(architecture, tp=layout.tp, pp=layout.pp, cp=layout.cp, dtype=getattr(torch, dtype))
    model = build_model(architecture, config, max_sequence_length=128, pg_collection=groups)
    shard = BareShard(model, WeightMap.of(architecture, config, groups), groups)
    load_scaled(shard, checkpoint, factor)
    return shard


def load_scaled(shard: Any, checkpoint: str, factor: float) -> None:
    """Load the checkpoint's weights multiplied by `factor`. The result does not depend on the layout."""
    import torch

    from megatron_rollout.model.weights import load_hf

    load_hf(shard.model, shard.weight_map, checkpoint)
    with torch.no_grad():
        for parameter in shard.model.parameters():
            parameter.mul_(factor)


def rollout_spec(checkpoint: str, layout: Layout, dtype: str = "float32", *, load: bool = False, **engine: Any) -> Any:
    """Return a `RolloutSpec` for a tiny model."""
    from megatron_rollout.config.engine import EngineConfig
    from megatron_rollout.runtime.device import on_gpu
    from megatron_rollout.types import RolloutSpec

    options: dict[str, Any] = dict(max_sequence_length=128, max_requests=16, buffer_size_gb=0.02, dtype=dtype) | engine
    config = EngineConfig.for_device("cuda" if on_gpu() else "cpu", **options)
    return RolloutSpec(checkpoint, config, tp=layout.tp, pp=layout.pp, load_weights=load)


def rollout_of(checkpoint: str, layout: Layout, dtype: str = "float32", *, load: bool = False, **engine: Any) -> Any:
    """Build a `RolloutRank` in `layout`. It has no weights unless `load` is set."""
    import torch
    from megatron_ranks import use_layout

    from megatron_rollout.distributed.parallel import second_layout
    from megatron_rollout.rank.rollout_rank import RolloutRank

    use_layout(layout.tp, layout.pp)
    spec = rollout_spec(checkpoint, layout, dtype, load=load, **engine)
    torch.manual_seed(0)
    if layout.replicas == 1:
        return RolloutRank(spec)
    groups = second_layout(tp=layout.tp, pp=layout.pp)
    return RolloutRank(spec, pg_collection=groups, cell_group=groups.mp)


def colocated_rollout(checkpoint: str, trainer: BareShard, case: Any) -> Any:
    """Build a `RolloutRank` in the process of `trainer`, as `TrainerWorker` does."""
    from megatron_rollout.distributed.parallel import second_layout
    from megatron_rollout.rank.rollout_rank import RolloutRank

    spec = rollout_spec(checkpoint, case.destination, case.dtypes[1])
    if case.shares_tensors:
        return RolloutRank(spec, model=trainer.model, cell_group=trainer.groups.mp)
    groups = second_layout(tp=case.destination.tp, pp=case.destination.pp)
    return RolloutRank(spec, pg_collection=groups, cell_group=groups.mp, trainer=trainer)


def save(shard: Any, directory: str, checkpoint: str, writes: bool = True) -> None:
    """Save the weights as a Hugging Face checkpoint. All ranks of the cell must call this."""
    from megatron_rollout.model.weights import save_hf

    save_hf(shard, directory, source=checkpoint, writes=writes)


def greedy(rollout: Any, count: int = 4, tokens: int = 8) -> dict[str, Any]:
    """Decode a few prompts greedily, and return {request id: (tokens, logprobs)}."""
    from megatron_ranks import drain
    from tiny_models import random_prompts

    from megatron_rollout.types import GenerationRequest, SamplingParams

    for i, prompt in enumerate(random_prompts(count)):
        params = SamplingParams(temperature=0, max_new_tokens=tokens)
        rollout.engine.add(GenerationRequest(str(i), tuple(prompt), params))
    return {k: (o.output_ids, o.logprobs) for k, o in drain(rollout.engine).items()}
