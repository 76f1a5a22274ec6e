"""A training step does not depend on the split into cells and micro-batches, or on the parallel layout."""

from __future__ import annotations

import functools
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from dist_utils import RankPool
from tiny_models import MIXTURES, make_model
from training_support import _batch, _trainer, _whole_gradient

from megatron_rollout.model.checkpoint import HFReader

TOLERANCE = 1e-5


def _other_experts(trainer: Any, data: dict[str, Any]) -> dict[str, Any]:
    """Return `data` with random routed experts for routing replay."""
    import numpy as np

    rng, experts = np.random.default_rng(7), trainer.architecture.experts
    layers = np.arange(experts.num_experts, dtype=np.int32) * np.ones((trainer.architecture.num_layers, 1), np.int32)
    drawn = [rng.permuted([layers] * (len(t) - 1), axis=-1)[..., : experts.top_k] for t in data["tokens"]]
    return data | {"rollout_routed_experts": drawn}


def _cells_case(rank: int, world: int, checkpoint: str, samples: int, cuts: list[dict[str, Any]]) -> list[Any]:
    """Return each split's relative gradient error and loss difference against a single micro-batch."""
    from argparse import Namespace
    from dataclasses import replace

    from megatron_rollout.sharding import split_train_data_by_dp

    trainer = _trainer(checkpoint)
    spec = trainer.spec
    results = []
    for per_token in (True, False):
        data = _batch(samples, per_token=per_token)
        trainer.spec = replace(spec, micro_batch_size=samples)
        loss = trainer.forward_backward(data)["loss"]
        whole = _whole_gradient(trainer)
        for cut in cuts:
            options = {k: v for k, v in cut.items() if k != "cells"}
            trainer.spec = replace(spec, **options)
            shards = split_train_data_by_dp(Namespace(balance_data=True), data, dp_size=cut["cells"])
            total, gradient = 0.0, None
            for shard in shards:
                total += trainer.forward_backward(shard)["loss"]
                part = _whole_gradient(trainer)
                gradient = part if gradient is None else gradient + part
            error = float((gradient - whole).norm() / whole.norm())
            results.append((per_token, cut, error, abs(total - loss), [len(s["tokens"]) for s in shards]))
    return results


def test_one_two_and_three_cells_take_the_same_step(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    cuts = [{"cells": n, "micro_batch_size": 2} for n in (1, 2, 3, 7)]
    (results,) = one_rank.run(_cells_case, str(checkpoints["qwen3"]), 5, cuts)
    for per_token, cut, error, difference, sizes in results:
        assert error <= TOLERANCE, (per_token, cut)
        assert difference <= TOLERANCE, (per_token, cut)
        if cut["cells"] == 7:
            assert 0 in sizes, "a cell without samples takes part"


@pytest.mark.e2e
def test_thirteen_samples_over_every_split(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    fixed: list[dict[str, Any]] = [{"cells": c, "micro_batch_size": m} for c in (1, 2, 3, 4) for m in (1, 2, 4)]
    capped = [
        {"cells": c, "use_dynamic_batch_size": True, "max_tokens_per_gpu": cap}
        for c in (1, 2, 3, 4)
        for cap in (24, 64)
    ]
    (results,) = one_rank.run(_cells_case, str(checkpoints["qwen2"]), 13, fixed + capped)
    assert len(results) == 2 * (len(fixed) + len(capped))
    worst = max(results, key=lambda r: r[2])
    assert worst[2] <= TOLERANCE, worst
    assert max(r[3] for r in results) <= TOLERANCE


def _layout_case(rank: int, world: int, checkpoint: str, layout: dict[str, Any]) -> dict[str, Any]:
    trainer = _trainer(checkpoint, **layout)
    data = _batch(13, per_token=True)
    logprobs = [x.tolist() for x in trainer.logprobs(data)]
    metrics = trainer.forward_backward(data)
    norm = trainer.gradient_norm()
    replayed = [0.0]
    if trainer.architecture.experts:
        found = trainer.forward_backward(data := _other_experts(trainer, data))
        replayed = [found["loss"], trainer.gradient_norm(), found["train_rollout_routing_diff"]]
    empty = trainer.forward_backward({k: [] for k in data})
    empty_norm = trainer.gradient_norm()
    data.pop("rollout_routed_experts", None)
    trainer.forward_backward(data)
    stepped = trainer.step()
    return {
        "logprobs": logprobs,
        "loss": metrics["loss"],
        "norm": norm,
        "replayed": replayed,
        "empty": (empty["loss"], empty_norm),
        "after": [x.tolist() for x in trainer.logprobs(data)],
        "lr": stepped["lr"],
    }


@pytest.fixture(scope="module")
def on_one_rank(one_rank: RankPool, checkpoints: dict[str, Path]) -> Callable[[str], dict[str, Any]]:
    """Provide each family's cached single-rank result."""
    return functools.cache(lambda family: one_rank.run(_layout_case, str(checkpoints[family]), {})[0])


LAYOUTS: dict[str, dict[str, Any]] = {
    "TP2": {"tp": 2},
    "TP2+SP": {"tp": 2, "sequence_parallel": True},
    "PP2": {"pp": 2, "micro_batch_size": 2},
    "CP2": {"cp": 2},
    "DP2": {"micro_batch_size": 2},  # This is data parallelism within the cell.
}
MORE_FAMILIES = [
    ("qwen2_moe", "TP2+SP"),
    ("glm4_moe", "TP2+SP"),
    ("glm4_moe", "CP2"),
    ("glm4_moe_lite", "TP2"),
    ("glm4_moe_lite", "PP2"),
    ("deepseek_v3", "TP2+SP"),
    ("qwen3_next", "TP2"),
    ("qwen3_5_text", "TP2+SP"),
]


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("family", "name"),
    [("qwen3", name) for name in LAYOUTS if name != "TP2"]
    + [("qwen3_moe", "TP2"), ("qwen2_moe", "PP2")]
    + list(MORE_FAMILIES),
)
def test_layouts_take_the_same_step(
    on_one_rank: Callable[[str], dict[str, Any]],
    two_ranks: RankPool,
    checkpoints: dict[str, Path],
    family: str,
    name: str,
) -> None:
    alone = on_one_rank(family)
    for result in two_ranks.run(_layout_case, str(checkpoints[family]), LAYOUTS[name]):
        # Adam turns a gradient of pure rounding noise into a full step, which affects some of GLM's biases.
        for key, bound in (("logprobs", 1e-4), ("after", 1e-3 if family == "glm4_moe" else 1e-4)):
            pairs = [(a, b) for x, y in zip(alone[key], result[key], strict=True) for a, b in zip(x, y, strict=True)]
            assert max(abs(a - b) for a, b in pairs) <= bound, key
        assert result["loss"] == pytest.approx(alone["loss"], rel=TOLERANCE)
        assert result["norm"] == pytest.approx(alone["norm"], rel=TOLERANCE)
        assert result["replayed"] == pytest.approx(alone["replayed"], rel=TOLERANCE)
        assert result["empty"] == (0.0, 0.0)
        assert result["lr"] == alone["lr"]
    assert any(
        a != b for x, y in zip(alone["logprobs"], alone["after"], strict=True) for a, b in zip(x, y, strict=True)
    )


def _rollout_against_training(rank: int, world: int, checkpoint: str) -> float:
    """Return the largest difference between the rollout's logprobs and those that training recomputes."""
    from dataclasses import replace

    from megatron_ranks import build_rank, drain
    from tiny_models import random_prompts

    from megatron_rollout.types import GenerationRequest, SamplingParams

    rollout = build_rank(checkpoint)
    rollout.engine.suspend()  # Training runs first, and `resume` wakes the engine.
    trainer = _trainer(checkpoint)
    spec = trainer.spec
    worst = 0.0
    for temperature in (0.6, 1.0, 1.3, 0.0):
        rollout.engine.resume()
        for i, prompt in enumerate(random_prompts(8)):
            sampling = SamplingParams(temperature=temperature, max_new_tokens=12, seed=i)
            rollout.engine.add(GenerationRequest(str(i), tuple(prompt), sampling))
        outputs = list(drain(rollout.engine).values())
        rollout.engine.suspend()
        trainer.spec = replace(spec, temperature=temperature)
        shard = {
            "tokens": [[*o.prompt_ids, *o.output_ids] for o in outputs],
            "response_lengths": [len(o.output_ids) for o in outputs],
        }
        for output, recomputed in zip(outputs, trainer.logprobs(shard), strict=True):
            worst = max(worst, *(abs(a - b) for a, b in zip(output.logprobs, recomputed.tolist(), strict=True)))
    return worst


@pytest.mark.parametrize("family", ["qwen3", "qwen3_moe"])
def test_training_recomputes_the_rollouts_logprobs(
    one_rank: RankPool, checkpoints: dict[str, Path], family: str
) -> None:
    (worst,) = one_rank.run(_rollout_against_training, str(checkpoints[family]))
    assert worst <= 1e-4


@pytest.mark.e2e
@pytest.mark.parametrize("family", ["qwen3", "qwen3_moe"])
def test_the_built_in_model_agrees_to_a_millionth(one_rank: RankPool, tmp_path: Path, family: str) -> None:
    """This uses float32 and the usual small weights. The other tests' weights are ten times as large."""
    from trainer_hooks.trainer.tiny_checkpoint import make_checkpoint

    characters = "".join(map(chr, range(200, 340)))
    checkpoint = make_checkpoint(tmp_path / family, characters=characters, kind=family, max_positions=128)
    (worst,) = one_rank.run(_rollout_against_training, str(checkpoint))
    assert worst <= 1e-6


def _experts_case(rank: int, world: int, checkpoint: str, dtype: str) -> tuple[int, int]:
    """Return the number of rollout tokens, and how many of them training routes to different experts."""
    import torch
    from megatron_ranks import drain
    from refit_ranks import Layout, rollout_of
    from tiny_models import random_prompts

    from megatron_rollout.model.layers.moe import Router
    from megatron_rollout.types import GenerationRequest, SamplingParams

    rollout = rollout_of(checkpoint, Layout(), dtype, load=True, return_routed_experts=True)
    for i, prompt in enumerate(random_prompts(30)):
        rollout.engine.add(GenerationRequest(str(i), tuple(prompt), SamplingParams(max_new_tokens=40, seed=i)))
    outputs = list(drain(rollout.engine).values())
    rollout.engine.suspend()
    trainer = _trainer(checkpoint, dtype=dtype)
    routers = [module for module in trainer.model.modules() if isinstance(module, Router)]
    seen: list[Any] = []
    for router in routers:
        router.register_forward_hook(lambda _module, _args, out: seen.append(out[1]))
    tokens = others = 0
    for output in outputs:
        ids = [*output.prompt_ids, *output.output_ids]
        seen.clear()
        trainer.logprobs({"tokens": [ids], "response_lengths": [len(output.output_ids)]})
        own = torch.stack([chosen[: len(ids) - 1] for chosen in seen], 1).sort().values
        noted = torch.frombuffer(bytearray(output.routed_experts), dtype=torch.int32).view(own.shape).sort().values
        tokens += len(own)
        others += int((own != noted).flatten(1).any(1).sum())
    return tokens, others


@pytest.mark.e2e
@pytest.mark.parametrize(("dtype", "share"), [("float32", 0.0), ("bfloat16", 0.005)])
def test_training_routes_tokens_to_the_same_experts_as_the_rollout(
    one_rank: RankPool, checkpoints: dict[str, Path], dtype: str, share: float
) -> None:
    ((tokens, others),) = one_rank.run(_experts_case, str(checkpoints["qwen3_moe"]), dtype)
    assert tokens > 1000 and others <= share * tokens, (tokens, others)


def _replay_case(rank: int, world: int, checkpoint: str) -> tuple[list[float], float]:
    """Replay the routers' own choices, and return the routing mismatch and the relative gradient error."""
    import torch

    from megatron_rollout.model.layers.moe import Router

    trainer = _trainer(checkpoint, micro_batch_size=1)
    data, seen = _batch(5, per_token=True), []
    routers = [module for module in trainer.model.modules() if isinstance(module, Router)]
    hooks = [r.register_forward_hook(lambda _module, _args, out: seen.append(out[1])) for r in routers]
    trainer.forward_backward(data)
    whole = _whole_gradient(trainer)
    for hook in hooks:
        hook.remove()
    samples = [torch.stack(seen[at : at + len(routers)], 1).int().numpy() for at in range(0, len(seen), len(routers))]
    by_length = {len(sample): sample[:-1] for sample in samples}
    data["rollout_routed_experts"] = [by_length[len(tokens)] for tokens in data["tokens"]]
    metrics = trainer.forward_backward(data)
    error = float((_whole_gradient(trainer) - whole).norm() / whole.norm())
    return metrics["train_rollout_routing_diff"], error


def test_a_replay_of_the_routers_own_choices_changes_nothing(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    ((changed, error),) = one_rank.run(_replay_case, str(checkpoints["qwen3_moe"]))
    assert changed == 0.0
    assert error <= TOLERANCE


def _send_through(model: Any, experts: Any) -> None:
    """Force transformers' routers to use `experts` [tokens - 1, layers, top_k] for the next sequence."""
    import torch

    for number, layer in enumerate(model.model.layers):

        def replace(_module: Any, _args: Any, out: Any, number: int = number) -> Any:
            logits, _, own = out
            chosen = torch.cat([torch.from_numpy(experts[:, number]).long(), own[-1:]])
            return logits, logits.gather(-1, chosen).softmax(-1), chosen

        layer.mlp.gate._forward_hooks.clear()
        layer.mlp.gate.register_forward_hook(replace)


def _gradient_case(rank: int, world: int, checkpoint: str, directory: str, replay: bool) -> dict[str, float]:
    """Return the relative error of each tensor's gradient against transformers."""
    import torch
    from safetensors.torch import load_file
    from tiny_models import load_reference

    from megatron_rollout.model.weights import gathered

    trainer = _trainer(checkpoint, temperature=1.0)
    data = _batch(5, per_token=True)
    if replay:
        data = _other_experts(trainer, data)
    data["log_probs"] = [
        x.tolist() for x in trainer.logprobs(data)
    ]  # The ratio is 1, so the loss is linear in the logprobs.
    metrics = trainer.forward_backward(data)
    assert not replay or 0.5 < metrics["train_rollout_routing_diff"] < 1
    ours = {}
    for name, parameter in trainer.model.named_parameters():
        if parameter.requires_grad:
            ours |= {hf_name: g.clone() for hf_name, g in gathered(trainer, name, parameter.main_grad)}

    model = load_reference(checkpoint)
    for i, (tokens, length, weights, advantages) in enumerate(
        zip(data["tokens"], data["response_lengths"], data["weights"], data["advantages"], strict=True)
    ):
        if replay:
            _send_through(model, data["rollout_routed_experts"][i])
        if length:
            ids = torch.tensor([tokens])
            scores = torch.log_softmax(model(ids).logits[0, :-1], -1).gather(-1, ids[0, 1:, None])[:, 0]
            (-(scores[-length:] * torch.tensor(weights) * torch.tensor(advantages)).sum()).backward()
    for parameter in model.parameters():
        parameter.data = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
    model.save_pretrained(directory)  # This writes checkpoint names, with one tensor per expert.
    theirs = load_file(f"{directory}/model.safetensors")
    assert ours.keys() <= theirs.keys() and len(theirs) - len(ours) <= 2, "all but the bias of each layer's router"
    return {name: float((g - theirs[name]).norm() / theirs[name].norm()) for name, g in ours.items() if g.any()}


@pytest.mark.e2e
@pytest.mark.parametrize(("family", "replay"), [*((family, False) for family in MIXTURES), ("qwen3_moe", True)])
def test_moe_gradients_match_transformers(
    one_rank: RankPool, checkpoints: dict[str, Path], tmp_path: Path, family: str, replay: bool
) -> None:
    """With `replay`, the recorded experts differ from those that the routers would choose."""
    (errors,) = one_rank.run(_gradient_case, str(checkpoints[family]), str(tmp_path), replay)
    assert any("gate.weight" in name for name in errors), "the router's too"
    assert max(errors.values()) <= 1e-4, max(errors, key=lambda name: errors[name])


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
        other = _trainer(checkpoint, optimizer=OptimizerSpec(lr=5e-4), with_reference=True)
        other.load_state(first.state(), keep_schedule=keep)
        rates["kept" if keep else "own"] = other.learning_rate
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


def _launches_case(rank: int, world: int, checkpoint: str) -> dict[str, int]:
    """Count the operations that would launch a GPU kernel in one packed step. Attention counts as one."""
    from collections import Counter

    import torch
    from torch.utils._python_dispatch import TorchDispatchMode

    from megatron_rollout.model.layers import attention

    class Attention(torch.autograd.Function):
        """A fake attention with the right shapes, and one operation each in forward and backward."""

        @staticmethod
        def forward(ctx: Any, q: Any, k: Any, v: Any) -> Any:
            ctx.shapes = q.shape[1], k.shape[1], v.shape[1]
            return q.clone()

        @staticmethod
        def backward(ctx: Any, *grads: Any) -> Any:
            whole = torch.cat((grads[0],) * 3, 1)
            return whole.split([*ctx.shapes, whole.shape[1] - sum(ctx.shapes)], 1)[:3]

    class Counting(TorchDispatchMode):
        found: Counter[str] = Counter()

        def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            name = operation.overloadpacket.__name__
            if not operation.is_view and not name.startswith(("empty", "new_empty", "_unsafe_view", "lift", "detach")):
                self.found[name] += 1
            return operation(*args, **(kwargs or {}))

    trainer = _trainer(checkpoint, max_sequence_length=2048, use_dynamic_batch_size=True, max_tokens_per_gpu=2**14)
    lengths = [120 + 240 * i // 68 for i in range(68)]  # These add up to 16,168 tokens.
    columns = {name: [[0.1] * (n - 64) for n in lengths] for name in ("weights", "advantages", "rollout_log_probs")}
    data = {"tokens": [[1 + i % 100 for i in range(n)] for n in lengths], "response_lengths": [n - 64 for n in lengths]}
    packs = trainer.micro_batches({**data, **columns})
    assert len(packs) == 1
    trainer.micro_batches = lambda _: packs  # Packs are built on the CPU, so they are not counted.
    ordinary = attention.varlen_attention
    attention.varlen_attention = lambda q, k, v, *_: Attention.apply(q, k, v)
    try:
        with Counting() as counting:
            trainer.forward_backward({})
    finally:
        attention.varlen_attention = ordinary
    return dict(counting.found.most_common())


@pytest.mark.e2e
def test_a_packed_step_launches_few_kernels_and_never_synchronizes(one_rank: RankPool, tmp_path: Path) -> None:
    """No operation runs per sequence, and none synchronizes with the GPU.

    The step takes 68 sequences with 16k tokens forward and backward through 24 layers.
    """
    (launches,) = one_rank.run(_launches_case, str(make_model("qwen2", tmp_path / "deep", layers=24)))
    assert 1000 < sum(launches.values()) <= 3500, launches
    assert not launches.keys() & {"_local_scalar_dense", "nonzero", "masked_select"}
