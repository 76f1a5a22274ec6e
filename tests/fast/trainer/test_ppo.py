"""PPO in the built-in trainer: advantages, option validation, and critic cell failures."""

from __future__ import annotations

from argparse import Namespace
from contextlib import nullcontext as ok
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from cells_threads import Threads
from job_support import DEADLINE_S, learned, run

from trainer_hooks.audit import audit
from trainer_hooks.cells.quorum import Arbiter
from trainer_hooks.cells.supervision.health import CellTimeouts
from trainer_hooks.events.log import Event, EventLog, read_events
from trainer_hooks.trainer.options import parse_args, validate
from trainer_hooks.trainer.setup import count_cells
from trainer_hooks.trainer.step.advantages import freeze_columns
from trainer_hooks.trainer.step.driver import ModelGroup
from trainer_hooks.trainer.step.losses import approx_kl

PPO = ["--advantage-estimator", "ppo"]


# -- advantages and returns --------------------------------------------------------------------------------------------


def rollout() -> tuple[dict[str, Any], list[np.ndarray]]:
    """Return three samples: a plain one, one with a masked tool token, and a fully masked one."""
    data = {
        "rewards": [1.0, -0.5, 3.0],
        "loss_masks": [[1, 1, 1], [1, 0, 1], [0, 0]],
        "log_probs": [[-1.0, -2.0, -0.5], [-0.3, -9.0, -0.2], [-1.0, -1.0]],
        "ref_log_probs": [[-1.1, -1.5, -0.5], [-0.6, -0.1, -0.9], [-2.0, -1.0]],
    }
    return data, [np.array(v, np.float32) for v in ([0.2, 0.4, 0.6], [0.1, 7.0, -0.3], [0.5, 0.5])]


def options(*given: str) -> Namespace:
    return parse_args([*PPO, *given])


def test_advantages_and_returns_match_the_formula() -> None:
    """gamma = lambda = 1, so that a return is the sum of the rewards that follow, KL included."""
    data, values = rollout()
    columns, metrics = freeze_columns(options("--kl-coef", "0.1", "--kl-loss-type", "k1"), data, values)
    assert list(columns) == ["values", "returns", "advantages"]
    first, second, third = ({name: column[i] for name, column in columns.items()} for i in range(3))
    pairs = zip(data["log_probs"], data["ref_log_probs"], strict=True)
    kl = [approx_kl(torch.tensor(a), torch.tensor(b), "k1") for a, b in pairs]
    rewards = -0.1 * kl[0] + torch.tensor([0.0, 0.0, 1.0])
    assert first["returns"] == pytest.approx(rewards.flip(0).cumsum(0).flip(0).numpy(), abs=1e-6)
    assert first["advantages"] == pytest.approx(first["returns"] - values[0], abs=1e-6)
    assert second["returns"][2] == pytest.approx(-0.5 - 0.1 * float(kl[1][2]))
    assert second["returns"][0] == pytest.approx(second["returns"][2] - 0.1 * float(kl[1][0])), "the tool's is skipped"
    assert second["advantages"][1] == 0 and not third["advantages"].any()
    assert all(array.dtype == np.float32 for column in columns.values() for array in column)
    assert all(np.array_equal(kept, given) for kept, given in zip(columns["values"], values, strict=True))
    live = np.concatenate([first["returns"], second["returns"][[0, 2]]])
    error = live - np.concatenate([values[0], values[1][[0, 2]]])
    assert metrics["explained_variance"] == pytest.approx(1 - error.var() / live.var(), rel=1e-4)
    assert metrics["return_mean"] == pytest.approx(live.mean(), rel=1e-5)


def test_advantages_are_whitened_over_the_whole_rollout() -> None:
    data, values = rollout()
    columns, _ = freeze_columns(options("--normalize-advantages"), data, values)
    first, second, third = columns["advantages"]
    live = np.concatenate([first, second[[0, 2]]])
    assert live.mean() == pytest.approx(0, abs=1e-6) and live.std(ddof=1) == pytest.approx(1, rel=1e-4)
    assert second[1] == 0 and not third.any()


@pytest.mark.parametrize("dies", [False, True])
def test_every_sample_gets_its_own_values_whichever_cell_computed_them(dies: bool, tmp_path: Path) -> None:
    """Cells are threads here. If one dies before it responds, the others recompute all values."""
    samples = [7, 3, 5, 8, 1]
    data = {"tokens": [[1, 2, 3]] * 5, "response_lengths": [2] * 5, "loss_masks": [[1, 1]] * 5, "rollout_ids": samples}
    with EventLog(tmp_path / "log") as log, Threads() as threads:
        group = ModelGroup(
            SimpleNamespace(role="critic"),  # type: ignore[arg-type]
            lambda cell: threads.actors(),
            args=Namespace(balance_data=False),
            num_cells=3,
            arbiter=Arbiter(log),
            store="nowhere:1",
            timeouts=CellTimeouts(),
            log=log,
        )
        if dies:
            group.cells[1].actors[0].worker.arm("values", "SIGKILL")
        assert group.values({**data, "sample_indices": samples}) == [[float(i)] * 2 for i in samples]
        assert [cell.index for cell in group.live] == ([0, 2] if dies else [0, 1, 2])
        group.shutdown()


# --- layouts ---------------------------------------------------------------------------------------------------------


def refused(*options: str) -> list[str]:
    with pytest.raises(ValueError) as error:
        validate(parse_args(["--rollout-backend", "megatron", *options]))
    return str(error.value).splitlines()


def test_actor_and_critic_layout_problems_are_reported_together() -> None:
    problems = refused(
        *PPO,
        *("--tensor-model-parallel-size", "2", "--sequence-parallel", "--context-parallel-size", "2"),
        *("--qkv-format", "bshd", "--make-sequence-length-divisible-by", "6", "--trainer-cell-size", "6"),
        *("--critic-tensor-model-parallel-size", "1", "--critic-context-parallel-size", "4"),
    )
    expected = [
        "world size 6 of a cell is not divisible by TP*PP*CP = 2*1*2 = 4",
        "--make-sequence-length-divisible-by 6 is not a multiple of the factor 8",
        "--context-parallel-size 2 needs packing",
        "critic: world size 6 of a cell is not divisible by TP*PP*CP = 1*1*4 = 4",
        "critic: --make-sequence-length-divisible-by 6 is not a multiple of the factor 8",
        "critic: --context-parallel-size 4 needs packing",
    ]
    assert len(problems) == len(expected)
    assert all(problem.startswith(start) for problem, start in zip(problems, expected, strict=True)), problems


def test_the_critic_layout_defaults_to_the_trainer_layout() -> None:
    layout = ("tensor_model_parallel_size", "pipeline_model_parallel_size", "context_parallel_size")
    trainers = [*PPO, "--tensor-model-parallel-size", "2", "--sequence-parallel"]
    args = parse_args(trainers)
    assert [getattr(args, f"critic_{name}") for name in layout] == [2, 1, 1] and args.critic_sequence_parallel
    own = ["--critic-tensor-model-parallel-size", "1", "--critic-pipeline-model-parallel-size", "2"]
    args = parse_args([*trainers, *own])
    assert [getattr(args, f"critic_{name}") for name in layout] == [1, 2, 1]


def test_missing_gpus_and_mismatched_critic_cell_counts_are_rejected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    options = "--rollout-backend megatron --num-trainer-cells 2 --tensor-model-parallel-size 2 --critic-num-gpus 4"
    args = parse_args([*PPO, *options.split(), "--rollout-tensor-model-parallel-size", "1"])
    args.num_rollout_cells = 3
    count_cells(args)
    for there in (10, 11):
        monkeypatch.setattr("trainer_hooks.trainer.setup.gpu_count", lambda there=there: there)
        with pytest.raises(ValueError, match="11 processes need 11 GPUs, this machine has 10") if there < 11 else ok():
            count_cells(args)
    args.critic_num_gpus = 2
    with pytest.raises(ValueError, match="--critic-num-gpus 2: must be 4"):
        count_cells(args)


def test_a_critic_without_ppo_is_rejected() -> None:
    (problem,) = refused("--use-critic")
    assert "--use-critic" in problem and "grpo" in problem


# --- runs ------------------------------------------------------------------------------------------------------------


def events(directory: Path) -> list[Event]:
    found = read_events(directory / "events.jsonl")
    assert audit(found).problems == []
    return found


@pytest.mark.timeout(DEADLINE_S + 60)
@pytest.mark.e2e
def test_a_critic_cell_dies_heals_and_every_sample_is_trained_once_by_each_model(tmp_path: Path) -> None:
    """The first rollout trains only the critic. In the second, a critic cell dies before its vote.

    The audit also compares the weights of all cells at every version.
    """
    metrics = run(
        tmp_path,
        *PPO,
        *("--colocate", "--num-trainer-cells", "2", "--num-rollout", "3", "--warmup-steps", "2"),
        *("--rollout-batch-size", "32", "--num-steps-per-rollout", "2", "--num-critic-only-steps", "1"),
        *("--use-fault-tolerance", "--enable-fault-injection", "--inject-fault", "before_vote:SIGKILL:critic:0@1"),
        *("--on-cell-failure", "wait", "--check-weights"),
    )
    rollouts = [m for m in metrics if "rollout/reward" in m]
    assert ["train/loss" in m for m in rollouts] == [False, True, True]
    assert all(m["train/critic-value_loss"] > 0 and "rollout/value_mean" in m for m in rollouts)
    found = events(tmp_path)
    died = [(e["role"], e["cell"]) for e in found if e.kind == "cell_dead"]
    assert died == [("critic", 0)]
    healed = [(e["role"], e["cell"], e["source"]) for e in found if e.kind == "heal" and e["source"] is not None]
    assert healed == [("critic", 0, 1)]
    committed = {(e["role"], e["rollout_id"]) for e in found if e.kind == "committed" and e["rollout_id"] >= 0}
    assert committed == {("critic", 0), ("critic", 1), ("critic", 2), ("actor", 1), ("actor", 2)}


@pytest.mark.slow
@pytest.mark.timeout(DEADLINE_S + 60)
def test_ppo_learns_the_default_task(tmp_path: Path) -> None:
    metrics = run(tmp_path, *PPO)
    assert learned(metrics)
    rollouts = [m for m in metrics if "rollout/reward" in m]
    losses = [m["train/critic-value_loss"] for m in rollouts]
    explained = [m["rollout/explained_variance"] for m in rollouts]
    assert np.mean(losses[-5:]) < np.mean(losses[:5])
    assert np.mean(explained[-5:]) > 0.3
    assert events(tmp_path)


@pytest.mark.slow
@pytest.mark.timeout(2 * DEADLINE_S)
def test_actor_and_critic_resume_bitwise(tmp_path: Path) -> None:
    common = [*PPO, "--deterministic", "--num-rollout", "4", "--warmup-steps", "5", "--normalize-advantages"]
    whole = run(tmp_path / "whole", *common, "--save-interval", "2")
    checkpoints = tmp_path / "whole" / "checkpoints"
    (checkpoints / "rollout-0000003").rename(tmp_path / "set-aside")
    resumed = run(tmp_path / "resumed", *common, "--load", str(checkpoints))

    def rows(metrics: list[dict[str, Any]]) -> list[tuple[float, ...]]:
        keys = ("train/loss", "train/grad_norm", "train/critic-value_loss", "train/critic-grad_norm", "rollout/reward")
        return [tuple(m[key] for key in keys) for m in metrics if m["rollout_id"] >= 2 and "rollout/reward" in m]

    assert len(rows(whole)) == 2 and rows(resumed) == rows(whole)
