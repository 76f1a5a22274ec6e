"""A heal gives a rank everything its next step depends on: before the first step and later, for every optimizer."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from cells_processes import sent
from dist_utils import RankPool
from training_support import _batch, _trainer, _whole_gradient


def _healed_goes_on_as_its_source(
    rank: int, world: int, checkpoint: str, dtype: str, distributed: bool, steps: int
) -> list[list[str]]:
    """Heal a rank, step it and its source once more, and return both checksums."""
    from megatron_rollout.refit.checksums import combined
    from trainer_hooks.trainer.step.driver import OptimizerSpec

    def build() -> Any:
        spec = OptimizerSpec(lr=1e-3, lr_decay_style="linear", lr_decay_steps=20, use_distributed_optimizer=distributed)
        return _trainer(checkpoint, optimizer=spec, dtype=dtype)

    def step(trainer: Any) -> None:
        trainer.forward_backward(_batch(4, per_token=False))
        trainer.step()

    source = build()
    for group in source.optimizer.param_groups:
        for parameter in group["params"]:
            parameter.partition_dim = -1  # megatron-core sets this attribute on parameters.
    for _ in range(steps):
        step(source)
    state = sent(source.state())
    healed = build()
    if steps == 0:
        step(healed)  # The heal must overwrite any earlier state.
    healed.load_state(state)
    sums = [[combined(source.checksums()), combined(healed.checksums())]]
    for _ in range(2):
        step(source)
        step(healed)
        sums.append([combined(source.checksums()), combined(healed.checksums())])
    return sums + [[str(source.learning_rate), str(healed.learning_rate)]]


@pytest.mark.e2e
@pytest.mark.parametrize("distributed", [False, True])
@pytest.mark.parametrize(("dtype", "steps"), [("float32", 0), ("float32", 2), ("bfloat16", 2)])
def test_a_restored_rank_continues_bitwise(
    one_rank: RankPool, checkpoints: dict[str, Path], dtype: str, steps: int, distributed: bool
) -> None:
    (sums,) = one_rank.run(_healed_goes_on_as_its_source, str(checkpoints["qwen3"]), dtype, distributed, steps)
    assert len({a for a, _ in sums}) == len(sums), "the steps changed the weights"
    assert [a for a, _ in sums] == [b for _, b in sums]


def _step_of_the_live_cells(
    rank: int, world: int, checkpoint: str, cases: list[tuple[int, int, str]]
) -> list[tuple[list[int], float]]:
    """Return each case's shard sizes, and the error of their summed gradient against a single cell's."""
    from argparse import Namespace

    from megatron_rollout.sharding.split import split_train_data_by_dp

    trainer = _trainer(checkpoint, micro_batch_size=8)
    found = []
    for samples, live, sizes in cases:
        data = _batch(samples, per_token=False)
        trainer.forward_backward(data)
        whole = _whole_gradient(trainer)
        shards = split_train_data_by_dp(Namespace(balance_data=True, balance_sizes=sizes), data, dp_size=live)
        parts = 0
        for shard in shards:
            trainer.forward_backward(shard)
            parts = parts + _whole_gradient(trainer)
        found.append(([len(s["tokens"]) for s in shards], float((parts - whole).norm() / whole.norm())))
    return found


@pytest.mark.e2e
def test_uneven_shards_sum_to_the_gradient_of_one_cell(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    """16 samples over 3 cells, and 206 or 5 over 4 cells, all give the step of a single cell."""
    cases = [(16, 3, "equal"), (16, 3, "free"), (206, 4, "free"), (5, 4, "free")]
    (found,) = one_rank.run(_step_of_the_live_cells, str(checkpoints["qwen3"]), cases)
    for (samples, live, sizes), (shards, distance) in zip(cases, found, strict=True):
        assert len(shards) == live and sum(shards) == samples and min(shards) > 0
        assert distance <= 1e-5, (samples, live)
        if (samples, sizes) == (16, "equal"):
            assert sorted(shards, reverse=True) == [6, 5, 5]


def test_rng_generators_are_restored_in_place(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """On GPUs the tracker holds generators, which cannot be serialized and which CUDA graphs refer to."""
    from trainer_hooks.cells.ranks.state import load_random_states, random_states

    class Tracker:
        def __init__(self, seed: int) -> None:
            self.generator = torch.Generator().manual_seed(seed)
            self.states: dict[str, Any] = {
                "graphs": self.generator,
                "plain": torch.Generator().manual_seed(seed).get_state(),
            }

        def get_states(self) -> dict[str, Any]:
            return dict(self.states)

        def set_states(self, states: dict[str, Any]) -> None:
            self.states = states

    source, target = Tracker(1), Tracker(2)
    torch.rand(3, generator=source.generator)
    tracker = "megatron.core.tensor_parallel.random.get_cuda_rng_tracker"
    monkeypatch.setattr(tracker, lambda: source)
    states = sent(random_states())
    monkeypatch.setattr(tracker, lambda: target)
    load_random_states(states)
    assert target.states["graphs"] is target.generator
    assert torch.equal(target.states["plain"], source.states["plain"])
    expected = torch.rand(5, generator=source.generator)
    assert torch.equal(torch.rand(5, generator=target.generator), expected)


@pytest.mark.parametrize(("steps", "moment"), [(0, None), (3, [0.25, 0.25])])
def test_a_cpu_offloaded_optimizer_is_restored(one_rank: RankPool, steps: int, moment: list[float] | None) -> None:
    assert one_rank.run(_offloaded_state, steps) == [([1.5, 1.5], moment)]


def _offloaded_state(rank: int, world: int, steps: int) -> tuple[list[float], list[float] | None]:
    """Return the parameter and first moment after loading [1.5, 1.5] and, if `steps`, [0.25, 0.25]."""
    from megatron.core.optimizer.cpu_offloading import HybridDeviceOptimizer
    from megatron.core.optimizer.distrib_optimizer import DistributedOptimizer
    from megatron_ranks import use_layout

    from trainer_hooks.cells.ranks.state import load_optimizer_state, optimizer_state

    use_layout()  # The optimizer asks for CUDA's streams, which a new rank has not replaced yet.

    def build(value: float) -> tuple[Any, Any]:
        parameter = torch.nn.Parameter(torch.full((2,), value, dtype=torch.bfloat16))
        kinds: Any = dict.fromkeys(("cpu_optimizer_cls", "gpu_optimizer_cls"), torch.optim.AdamW)
        part: Any = object.__new__(DistributedOptimizer)
        part.optimizer = HybridDeviceOptimizer([{"params": [parameter]}], param_update_in_fp32=True, lr=0.1, **kinds)
        return part, parameter

    (source, given), (healed, taken) = build(1.5), build(0.0)
    if steps:  # Fake the state that GPU steps leave, because this optimizer cannot step on the CPU.
        moments = {"exp_avg": torch.full((2,), 0.25), "exp_avg_sq": torch.ones(2), "step": torch.tensor(float(steps))}
        source.optimizer.state[given] = {**moments, "master_param": given.detach().float()}
    load_optimizer_state(healed, sent(optimizer_state(source)))
    assert torch.equal(healed.optimizer.param_to_inner_param[taken], taken.float())
    return taken.tolist(), healed.optimizer.state[taken]["exp_avg"].tolist() if steps else None
