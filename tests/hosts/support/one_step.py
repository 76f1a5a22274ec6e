"""Take one optimizer step with the framework's own train actors, and return its gradient and its metrics."""

from __future__ import annotations

import contextlib
import importlib
import random
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from unrounded_gradient import use_unfused_cross_entropy
from worlds import Harness, TrainActor, World, answers, call, without_failures

from tests.chaos.testbed import job as jobs
from trainer_hooks.frameworks.options.args import add_launcher_arguments
from trainer_hooks.frameworks.options.trainer_memory import use_memory_hooks
from trainer_hooks.frameworks.rank.process import gradients

ONE_STEP = "--global-batch-size 16 --data-pad-size-multiplier 4"
#: The loss of slime's example scripts on its main branch, with fewer top tokens.
SCORE_CENTERING = """--use-score-centering --score-centering-top-k 8 --pg-loss-type reinforce --use-tis --tis-clip-low 0
    --tis-clip 2 --disable-grpo-std-normalization --calculate-per-token-loss"""
TOLERANCE = {"float32": 1e-6, "bfloat16": 1e-3}
#: What every rank would import while it starts.
_PRELOAD = ("torch._dynamo", "transformers.models.qwen3", "transformers.models.auto.tokenization_auto")


class StepActor(TrainActor):
    """Keeps the gradient that its optimizer has read."""

    def init(self, args: Any, *arguments: Any, **options: Any) -> Any:
        # Miles' fused cross entropy rounds its gradient to bfloat16. A temperature or an entropy makes it round twice.
        if not getattr(args, "backend", args).bf16 or args.rollout_temperature != 1 or args.entropy_coef:
            use_unfused_cross_entropy()
        start = super().init(args, *arguments, **options)
        step = self.optimizer.step

        def record_and_step() -> Any:
            self._gradient = torch.cat([part.flatten() for part in gradients(self.model)]).numpy()
            return step()

        self.optimizer.step = record_and_step
        return start

    def outcome(self) -> tuple[Any, dict[str, float]]:
        logged = {name: float(value) for row in self.metrics() for name, value in row.items()}
        return self._gradient, {f"{self.role} {name}": logged[name] for name in logged if "perf/" not in name}


@dataclass
class Outcome:
    """The gradient of each role, joined over its ranks, and all metrics."""

    gradients: list[torch.Tensor]
    metrics: dict[str, float]

    @classmethod
    def of(cls, roles: list[list[tuple[Any, dict[str, float]]]]) -> Outcome:
        """Join the results of `StepActor.outcome`, by role and rank."""
        joined = [torch.cat([torch.tensor(gradient) for gradient, _ in ranks]).double() for ranks in roles]
        return cls(joined, {name: value for ranks in roles for _, own in ranks for name, value in own.items()})

    def gradient_error(self, right: Outcome) -> float:
        """Return the largest norm of a role's error, relative to that of its gradient."""
        pairs = zip(self.gradients, right.gradients, strict=True)
        return float(torch.stack([(own - other).norm() / other.norm() for own, other in pairs]).max())


def assert_same_step(found: Outcome, expected: Outcome, tolerance: float, names: Collection[str] = ()) -> None:
    """Compare the gradients, and the metrics with these `names` or else all. Print the errors."""
    names = names or expected.metrics.keys() | found.metrics.keys()
    error = max(
        abs(found.metrics[name] - expected.metrics[name]) / max(1, abs(expected.metrics[name])) for name in names
    )
    print(f"gradient {found.gradient_error(expected):.1e}, {len(names)} metrics {error:.1e}")
    assert "actor train/grad_norm" in names
    assert found.gradient_error(expected) <= tolerance
    for name in names:
        assert found.metrics[name] == pytest.approx(expected.metrics[name], rel=tolerance, abs=tolerance), name


def make_job(directory: Path, **shape: Any) -> Path:
    """Write one rollout with masks. With CP, one rank has no response token of every fourth sample."""
    saved, rng = torch.load(jobs.make_job(directory, rollouts=1, **shape) / "0.pt"), random.Random(0)
    for row, sample in enumerate(saved["samples"]):
        if row % 4 == 0:
            sample |= {"tokens": [rng.randrange(3, 38) for _ in range(64)], "response_length": 3}
            sample["rollout_log_probs"] = sample["rollout_log_probs"][:3]
        sample["loss_mask"] = [int(at == 0 or rng.random() < 0.7) for at in range(sample["response_length"])]
        if row < 4:
            sample["reward"] = 1.0
    torch.save(saved, directory / "0.pt")
    return directory


def add_top_logprobs(job: Path) -> Path:
    """Give each response token the sampler's top tokens that `SCORE_CENTERING` needs."""
    generator = torch.Generator().manual_seed(0)
    for path in sorted(job.glob("*.pt")):
        saved = torch.load(path)
        for sample in saved["samples"]:
            top = torch.randn(sample["response_length"], 38, generator=generator).log_softmax(-1).topk(8)
            sample |= {"rollout_topk_token_ids": top.indices.int(), "rollout_topk_log_probs": top.values}
        torch.save(saved, path)
    return job


@contextlib.contextmanager
def started(
    job: Path,
    more: str,
    ranks: int = 1,
    actor: type = StepActor,
    options: Any = jobs.options,
    prepare: Any = lambda args: None,
) -> Iterator[Any]:
    """Start the roles without cells, as the launcher would. Provide the `Harness`, whose last world is the actor's."""
    for module in _PRELOAD:
        importlib.import_module(module)
    is_tied = '"tie_word_embeddings": true' in (job / "hf/config.json").read_text()

    def command(directory: Path, *given: str) -> list[str]:
        return [word for word in options(directory, *given, gpus=ranks) if not (is_tied and "--untie" in word)]

    with Harness(job, *f"{ONE_STEP} {more}".split(), options=command, add=add_launcher_arguments) as host:
        prepare(host.args)
        use_memory_hooks(host.args)
        roles = ("critic", "actor") if host.args.use_critic else ("actor",)
        host.worlds = [World(actor, host.args_of(role), ranks, host.log, role) for role in roles]
        without_failures(answers(host.worlds))
        yield host


def batch_of(host: Harness) -> Any:
    args = host.args
    replica = args.tensor_model_parallel_size * args.pipeline_model_parallel_size * args.context_parallel_size
    return host.batch(0, args.world_size // replica, args.context_parallel_size)


def step_alone(job: Path, more: str, ranks: int = 1, **options: Any) -> Outcome:
    """Take the step without cells."""
    with started(job, more, ranks, **options) as host:
        *critic, actor = host.worlds
        values = call(critic, "train", 0, batch_of(host))[0] if critic else []
        call([actor], "train", 0, batch_of(host), *values)
        return Outcome.of(call(host.worlds, "outcome"))
