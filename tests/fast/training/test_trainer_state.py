"""A trainer's state survives a resume, a heal and an export."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
from dist_utils import RankPool
from training_support import _batch, _trainer

from megatron_rollout.model.checkpoint import HFReader


def _resume_case(rank: int, world: int, checkpoint: str) -> tuple[list[float], list[float]]:
    import io

    import torch

    trainer = _trainer(checkpoint)
    data = _batch(5, per_token=False)

    def steps(t: Any, count: int) -> list[float]:
        losses = []
        for _ in range(count):
            losses.append(t.forward_backward(data)["loss"])
            losses.append(t.step()["grad_norm"])
        return losses

    steps(trainer, 2)
    file = io.BytesIO()
    torch.save(trainer.state(), file)
    uninterrupted = steps(trainer, 3)
    file.seek(0)
    other = _trainer(checkpoint)
    other.load_state(torch.load(file, weights_only=False))
    return uninterrupted, steps(other, 3)


def test_a_resumed_trainer_continues_bitwise(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    ((uninterrupted, resumed),) = one_rank.run(_resume_case, str(checkpoints["qwen3-tied"]))
    assert uninterrupted == resumed
    assert len(set(uninterrupted)) > 2


def _other_rate_case(rank: int, world: int, checkpoint: str) -> dict[str, float]:
    """Return the learning rates after loading a state with another --lr, and a new reference model's drift."""
    from trainer_hooks.trainer.step.driver import OptimizerSpec

    data = _batch(3, per_token=False)
    first = _trainer(checkpoint, with_reference=True)
    for _ in range(2):
        first.forward_backward(data)
        first.step()
    rates = {}
    for keep in (True, False):
        other = _trainer(checkpoint, optimizer=OptimizerSpec(lr=5e-4, adam_beta2=0.5), with_reference=True)
        other.load_state(first.state(), keep_schedule=keep)
        rates["kept" if keep else "own"] = other.learning_rate
        assert {group["betas"][1] for group in other.optimizer.param_groups} == {0.95 if keep else 0.5}
    first.use_optimizer(OptimizerSpec(lr=1e-3))
    policy, reference = (first.logprobs(data, reference=r) for r in (False, True))
    apart = max(float((p - q).abs().max()) for p, q in zip(policy, reference, strict=True) if len(p))
    return {**rates, "reference_apart": apart}


def test_a_healed_trainer_keeps_the_learning_rate_and_a_resumed_one_takes_its_own(
    one_rank: RankPool, checkpoints: dict[str, Path]
) -> None:
    (found,) = one_rank.run(_other_rate_case, str(checkpoints["qwen3-tied"]))
    assert found["kept"] == 1e-3
    assert found["own"] == 5e-4
    assert found["reference_apart"] == 0, "a fresh optimizer begins from the present policy, and so does the reference"


def _hf_case(rank: int, world: int, checkpoint: str, directory: str, layout: dict[str, Any]) -> dict[str, str]:
    trainer = _trainer(checkpoint, **layout)
    trainer.save_hf(directory)
    return trainer.checksums()


@pytest.mark.parametrize(
    ("family", "layout"), [("glm4_moe", {"tp": 2}), ("qwen3-tied", {"pp": 2}), ("qwen2", {"tp": 2})]
)
def test_save_hf_round_trips_the_checkpoint(
    two_ranks: RankPool, checkpoints: dict[str, Path], tmp_path: Path, family: str, layout: dict[str, Any]
) -> None:
    import torch
    from tiny_models import load_reference

    source, target = tmp_path / "source", tmp_path / "saved"
    shutil.copytree(checkpoints[family], source)
    for name in ("pytorch_model.bin", "pytorch_model.bin.index.json", "model-q8.gguf", "consolidated.00.pth"):
        (source / name).write_text("the weights before training")
    target.mkdir()
    inode = target.stat().st_ino  # The target may be a mount point, so it must not be replaced.
    first, second = two_ranks.run(_hf_case, str(source), str(target), layout)
    assert first == second
    (target / "notes.txt").write_text("mine")
    two_ranks.run(_hf_case, str(source), str(target), layout)
    assert target.stat().st_ino == inode and (target / "notes.txt").read_text() == "mine"
    weights = {path.name for path in target.iterdir() if path.suffix not in (".json", ".txt")}
    assert weights == set(HFReader(target).files.values()), "neither the source's weights nor those of the save before"
    before, after = (load_reference(d).state_dict() for d in (checkpoints[family], target))
    assert before.keys() == after.keys()
    assert all(torch.equal(before[name], after[name]) for name in before)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["saved", "source"]


def _resume_with_other_options(rank: int, world: int, checkpoint: str, is_sharded: bool) -> set[tuple[float, ...]]:
    """Load an optimizer as Megatron's `load_checkpoint` does in slime and Miles, and return its groups' settings."""
    from trainer_hooks.frameworks.checkpoints.optimizer_options import keeping_options
    from trainer_hooks.trainer.step.driver import OptimizerSpec

    first, other = (
        _trainer(checkpoint, optimizer=OptimizerSpec(use_distributed_optimizer=is_sharded, **options))
        for options in (dict(lr=1e-3), dict(lr=5e-4, adam_beta2=0.5, lr_decay_steps=7))
    )
    first.forward_backward(_batch(3, per_token=False))
    first.step()
    other.scheduler.use_checkpoint_opt_param_scheduler = False
    with keeping_options(other.optimizer, other.scheduler):
        other.optimizer.load_state_dict(first.optimizer.state_dict())
        other.scheduler.load_state_dict(first.scheduler.state_dict())
    position = other.scheduler.num_steps, other.scheduler.lr_decay_steps
    return {(group["lr"], group["betas"][1], *position) for group in other.optimizer.param_groups}


@pytest.mark.parametrize("is_sharded", [False, True])
def test_a_frameworks_resume_takes_its_own_options_although_megatron_identifies_groups_by_their_rate(
    one_rank: RankPool, checkpoints: dict[str, Path], is_sharded: bool
) -> None:
    assert one_rank.run(_resume_with_other_options, str(checkpoints["qwen3-tied"]), is_sharded) == [{(5e-4, 0.5, 1, 7)}]
