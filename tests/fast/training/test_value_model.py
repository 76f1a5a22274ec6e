"""The value model gives the same values and gradients for every parallel layout and micro-batching."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from dist_utils import RankPool
from value_model_support import (
    DYNAMIC,
    DYNAMIC_PADDED,
    PACKED,
    PADDED,
    batch,
    build,
    gradients,
    measure,
    relative,
    sharpened,
)

VALUES = 1e-5  # This tolerance is absolute, in float32.
GRADIENT = 1e-5  # This tolerance is on the relative norm, in float32.
TWO_RANKS: dict[str, dict[str, Any]] = {
    "TP2": {"tp": 2},
    "TP2+SP": {"tp": 2, "sequence_parallel": True},
    "PP2": {"pp": 2},
    "CP2": {"cp": 2},
    "DP2": {},
}


def same(found: dict[str, Any], expected: dict[str, Any], context: Any) -> None:
    assert found["loss"] == pytest.approx(expected["loss"], rel=1e-5), context
    assert relative(found["gradient"], expected["gradient"]) <= GRADIENT, context
    if "values" in expected:
        for a, b in zip(found["values"], expected["values"], strict=True):
            assert float((a - b).abs().max()) <= VALUES, context


# --- definition of the values ----------------------------------------------------------------------------------------


def _against_transformers(rank: int, world: int, checkpoint: str) -> dict[str, Any]:
    import torch
    import transformers

    trainer = sharpened(build(checkpoint, temperature=0.3))
    reference = transformers.AutoModel.from_pretrained(checkpoint).eval()
    row = trainer.model.output_layer.weight.detach()
    data = batch()
    with torch.no_grad():
        raw = [(reference(torch.tensor([t])).last_hidden_state[0] @ row[0]) for t in data["tokens"]]
    all_but_first = [len(tokens) - 1 for tokens in data["tokens"]]
    return {
        "raw": raw,
        "values": trainer.values({**data, "response_lengths": all_but_first}),
        "responses": trainer.values(data),
    }


@pytest.mark.parametrize("family", ["qwen3", "qwen3-tied", "llama"])
def test_values_are_the_state_before_each_token(one_rank: RankPool, checkpoints: dict[str, Path], family: str) -> None:
    """Values match transformers' hidden states, shifted right by one and without temperature."""
    import torch

    (found,) = one_rank.run(_against_transformers, str(checkpoints[family]))
    assert max(float(raw.abs().max()) for raw in found["raw"]) > 0.3, "values large enough to tell differences"
    for i, (raw, values, response) in enumerate(zip(found["raw"], found["values"], found["responses"], strict=True)):
        assert values.dtype == torch.float32 and len(values) == len(raw) - 1, i
        assert not len(values) or float((values - raw[:-1]).abs().max()) <= VALUES, i
        assert torch.equal(response, values[len(values) - len(response) :]), i


# --- independence of the layout --------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def one_critic(one_rank: RankPool, checkpoints: dict[str, Path]) -> dict[str, Any]:
    """Provide the critic's reference result from one rank and one micro-batch."""
    return one_rank.run(measure, str(checkpoints["qwen3-tied"]), {}, [{"micro_batch_size": 12}], "critic")[0][0]


@pytest.mark.e2e
@pytest.mark.parametrize("layout", list(TWO_RANKS))
def test_layouts_give_equal_values_and_gradients(
    one_critic: dict[str, Any], two_ranks: RankPool, checkpoints: dict[str, Path], layout: str
) -> None:
    cuts = [PACKED, DYNAMIC] if layout == "CP2" else [PACKED, PADDED, DYNAMIC, DYNAMIC_PADDED]
    checkpoint = str(checkpoints["qwen3-tied"])  # A tied model also tests the untying.
    for results in two_ranks.run(measure, checkpoint, TWO_RANKS[layout], cuts, "critic"):
        for cut, found in zip(cuts, results, strict=True):
            same(found, one_critic, (layout, cut))


@pytest.mark.slow
@pytest.mark.parametrize("role", ["critic", "actor"])
@pytest.mark.parametrize(
    "layout",
    [
        {"tp": 2, "cp": 2, "sequence_parallel": True},
        {"pp": 2, "cp": 2},
        {"tp": 2, "pp": 2, "sequence_parallel": True},
        {"tp": 2, "sequence_parallel": True},
    ],
    ids=["TP2·CP2+SP", "PP2·CP2", "TP2·PP2+SP", "TP2·DP2+SP"],
)
def test_four_ranks_give_equal_values_and_gradients(
    one_rank: RankPool, four_ranks: RankPool, checkpoints: dict[str, Path], layout: dict[str, Any], role: str
) -> None:
    cuts = [PACKED, DYNAMIC] if "cp" in layout else [PACKED, PADDED, DYNAMIC]
    checkpoint = str(checkpoints["qwen3"])
    ((alone,),) = one_rank.run(measure, checkpoint, {}, [{"micro_batch_size": 12}], role)
    for results in four_ranks.run(measure, checkpoint, layout, cuts, role):
        for cut, found in zip(cuts, results, strict=True):
            same(found, alone, (layout, cut))


@pytest.fixture(scope="module")
def one_policy(one_rank: RankPool, checkpoints: dict[str, Path]) -> dict[str, Any]:
    """Provide the policy's packed single-rank result, which must equal the padded ones."""
    cuts = [PACKED, PADDED, DYNAMIC_PADDED]
    (packed, *padded) = one_rank.run(measure, str(checkpoints["qwen3"]), {}, cuts, "actor")[0]
    for other in padded:
        same(other, packed, "padded on one rank")
    return packed


@pytest.mark.e2e
@pytest.mark.parametrize("layout", ["TP2+SP", "PP2", "CP2"])
def test_packed_and_padded_policy_results_agree(
    one_policy: dict[str, Any], two_ranks: RankPool, checkpoints: dict[str, Path], layout: str
) -> None:
    cuts = [PACKED, DYNAMIC] if layout == "CP2" else [PACKED, PADDED, DYNAMIC, DYNAMIC_PADDED]
    for results in two_ranks.run(measure, str(checkpoints["qwen3"]), TWO_RANKS[layout], cuts, "actor"):
        for cut, found in zip(cuts, results, strict=True):
            same(found, one_policy, (layout, cut))


# -- independence of micro-batching ------------------------------------------------------------------------------------


def _cut_case(rank: int, world: int, checkpoint: str, layout: dict[str, Any], role: str) -> list[Any]:
    """Return (split, loss, gradient) for 1, 2 and 4 micro-batches on 1, 2 and 3 cells, summed over the cells."""
    from argparse import Namespace
    from dataclasses import replace

    from megatron_rollout.sharding.split import split_train_data_by_dp

    trainer = build(checkpoint, role, **layout)
    objective, loss_name = ("value", "value_loss") if role == "critic" else ("policy", "loss")
    spec, data, results = trainer.spec, batch(24), []
    for cells in (1, 2, 3):
        shards = split_train_data_by_dp(Namespace(balance_data=False), data, dp_size=cells)
        for count in (1, 2, 4):
            trainer.spec = replace(spec, micro_batch_size=24 // cells // count)
            loss, total = 0.0, None
            for shard in shards:
                assert len(trainer.micro_batches(shard)) == count
                loss += trainer.forward_backward(shard, objective=objective)[loss_name]
                part = gradients(trainer)
                total = part if total is None else total + part
            results.append(((cells, count), loss, total))
    return results


@pytest.mark.e2e
@pytest.mark.parametrize("role", ["critic", "actor"])
def test_the_gradient_is_independent_of_micro_batches_cp_and_cells(
    one_rank: RankPool, two_ranks: RankPool, checkpoints: dict[str, Path], role: str
) -> None:
    """megatron-core scales the loss by CP over the number of micro-batches, which must not affect the gradient.

    The logged loss must be the one that was differentiated.
    """
    checkpoint = str(checkpoints["qwen2"])
    (alone,) = one_rank.run(_cut_case, checkpoint, {}, role)
    _, loss, gradient = alone[0]
    for layout, results in ((1, alone), (2, two_ranks.run(_cut_case, checkpoint, {"cp": 2}, role)[1])):
        for cut, found_loss, found in results:
            assert relative(found, gradient) <= GRADIENT, (layout, cut)
            assert found_loss == pytest.approx(loss, rel=1e-5), (layout, cut)


def _autograd(rank: int, world: int, checkpoint: str, layout: dict[str, Any]) -> tuple[float, float, float]:
    """Return the logged loss, the loss from plain autograd, and the relative difference of their gradients."""
    import torch
    import transformers

    trainer = sharpened(build(checkpoint, value_clip=float("inf"), micro_batch_size=4, **layout))
    data = batch()
    logged = trainer.forward_backward(data, objective="value")["value_loss"]
    reference = transformers.AutoModel.from_pretrained(checkpoint)
    row = trainer.model.output_layer.weight.detach().clone().requires_grad_()
    loss = torch.zeros(())
    for tokens, returns, weights in zip(data["tokens"], data["returns"], data["weights"], strict=True):
        raw = reference(torch.tensor([tokens])).last_hidden_state[0] @ row[0]
        values = raw[len(tokens) - len(returns) - 1 : -1]
        loss = loss + 0.5 * (torch.tensor(weights) * (values - torch.tensor(returns)).square()).sum()
    loss.backward()
    found = {"score.weight": row.grad} | {f"model.{n}": p.grad for n, p in reference.named_parameters()}
    expected = torch.cat([found[name].double().flatten() for name in sorted(found)])
    return logged, float(loss), relative(gradients(trainer), expected)


@pytest.mark.parametrize("layout", [{}, {"cp": 2}], ids=["CP1", "CP2"])
def test_the_gradient_is_that_of_the_logged_loss(
    one_rank: RankPool, two_ranks: RankPool, checkpoints: dict[str, Path], layout: dict[str, Any]
) -> None:
    """Comparing with autograd through transformers exposes any gradient scale that the logged loss lacks."""
    pool = two_ranks if layout else one_rank
    logged, loss, difference = pool.run(_autograd, str(checkpoints["llama"]), layout)[0]
    assert logged == pytest.approx(loss, rel=1e-5)
    assert difference <= GRADIENT


# --- edges -----------------------------------------------------------------------------------------------------------


def _short_sequences(rank: int, world: int, checkpoint: str) -> dict[str, Any]:
    """Train on sequences so short that one context-parallel rank holds only padding."""
    import torch

    trainer = build(checkpoint, cp=2)
    shards = {
        "one token": {"tokens": [[5]], "response_lengths": [0]},
        "two tokens": {"tokens": [[5, 6]], "response_lengths": [1]},
        "nothing": {"tokens": [], "response_lengths": []},
    }
    results = {}
    for name, shard in shards.items():
        lengths = shard["response_lengths"]
        columns = {c: [[0.5] * n for n in lengths] for c in ("weights", "returns", "values")}
        metrics = trainer.forward_backward({**shard, **columns}, objective="value")
        (local,) = trainer.micro_batches(shard)
        results[name] = {
            "loss": metrics["value_loss"],
            "norm": trainer.gradient_norm(),
            "finite": all(bool(torch.isfinite(g).all()) for g in trainer.gradients()),
            "values": trainer.values(shard),
            "own tokens": len(local.targets),
        }
    return results


def test_context_ranks_with_padding_only(two_ranks: RankPool, checkpoints: dict[str, Path]) -> None:
    first, second = two_ranks.run(_short_sequences, str(checkpoints["qwen3"]))
    assert sorted((first["two tokens"]["own tokens"], second["two tokens"]["own tokens"])) == [0, 1]
    for name, found in first.items():
        assert found["finite"] and second[name]["finite"], name
        assert found["loss"] == second[name]["loss"] and found["norm"] == second[name]["norm"], name
    for name in ("one token", "nothing"):
        assert first[name]["loss"] == 0.0 and first[name]["norm"] == 0.0
    assert first["two tokens"]["loss"] > 0 and first["two tokens"]["norm"] > 0
    assert [len(v) for v in first["two tokens"]["values"]] == [1] and first["nothing"]["values"] == []


def _without_returns(rank: int, world: int, checkpoint: str) -> str:
    data = {name: column for name, column in batch().items() if name != "returns"}
    with pytest.raises(ValueError) as error:
        build(checkpoint).forward_backward(data, objective="value")
    return str(error.value)


def test_a_missing_loss_column_is_named(one_rank: RankPool, checkpoints: dict[str, Path]) -> None:
    assert "'returns'" in one_rank.run(_without_returns, str(checkpoints["qwen3"]))[0]


# --- head, optimizer, checkpoints ------------------------------------------------------------------------------------


def _training(rank: int, world: int, checkpoint: str, directory: str, layout: dict[str, Any]) -> dict[str, Any]:
    import io

    import torch

    from trainer_hooks.trainer.step.driver import OptimizerSpec

    optimizer = OptimizerSpec(lr=1e-2, lr_warmup_steps=10, weight_decay=0.01, lr_decay_steps=20)
    trainer = build(checkpoint, optimizer=optimizer, micro_batch_size=4, **layout)
    first = trainer.checksums()
    data = batch()
    losses, rates = [], []
    for _ in range(10):
        losses.append(trainer.forward_backward(data, objective="value")["value_loss"])
        trainer.step()
        rates.append({group["lr"] for group in trainer.optimizer.param_groups})
    file = io.BytesIO()
    torch.save(trainer.state(), file)
    trainer.save_hf(directory)
    file.seek(0)
    resumed = build(checkpoint, optimizer=optimizer, micro_batch_size=4, **layout)
    resumed.load_state(torch.load(file, weights_only=False))
    trained = trainer.checksums()
    going_on = [t.forward_backward(data, objective="value")["value_loss"] for t in (trainer, resumed)]
    for t in (trainer, resumed):
        t.step()
    optimized = {id(p) for group in trainer.optimizer.param_groups for p in group["params"]}
    return {
        "losses": losses,
        "rates": rates,
        "first": first,
        "trained": trained,
        "resumed": going_on,
        "after": (trainer.checksums(), resumed.checksums()),
        "from saved": build(directory, **layout).checksums(),
        "one optimizer": len(optimized) == len(list(trainer.model.parameters())),
    }


@pytest.mark.e2e
@pytest.mark.parametrize("layout", [{"tp": 2, "sequence_parallel": True}, {"pp": 2}], ids=["TP2+SP", "PP2"])
def test_critic_learns_resumes_and_exports(
    two_ranks: RankPool, checkpoints: dict[str, Path], tmp_path: Path, layout: dict[str, Any]
) -> None:
    """The value loss falls with a single learning rate, resuming is bitwise exact, and an export loads back."""
    found = two_ranks.run(_training, str(checkpoints["qwen3-tied"]), str(tmp_path / "critic"), layout)[0]
    assert found["losses"][-1] < 0.8 * found["losses"][0]
    assert all(len(rates) == 1 for rates in found["rates"]) and found["rates"][9] == {1e-2}
    assert found["rates"][4] == {5e-3} or found["rates"][4] == pytest.approx({5e-3})
    assert found["one optimizer"]
    assert found["first"].keys() == found["trained"].keys() and "score.weight" in found["first"]
    assert all(found["first"][name] != found["trained"][name] for name in found["first"])
    assert found["resumed"][0] == found["resumed"][1]
    assert found["after"][0] == found["after"][1]
    assert found["from saved"] == found["trained"]


def _heads(rank: int, world: int, checkpoint: str, layout: dict[str, Any]) -> dict[str, Any]:
    import torch

    trainer = build(checkpoint, **layout)
    head = dict(trainer.model.named_parameters()).get("output_layer.weight")
    return {
        "head": None if head is None else head.detach().clone(),
        "dtype": None if head is None else trainer.model.output_layer(torch.zeros(2, 1, 64))[0].dtype,
        "sums": trainer.checksums(),
    }


def test_the_head_is_initialized_and_never_loaded(
    one_rank: RankPool, two_ranks: RankPool, checkpoints: dict[str, Path]
) -> None:
    import torch

    checkpoint = str(checkpoints["qwen3"])  # This model has an lm_head of [V, H].
    (alone,) = one_rank.run(_heads, checkpoint, {})
    assert alone["head"].shape == (1, 64) and alone["dtype"] == torch.float32
    assert 0 < float(alone["head"].std()) < 0.1 / 8 * 1.5
    assert "lm_head.weight" not in alone["sums"]
    first, last = two_ranks.run(_heads, checkpoint, {"pp": 2})
    assert first["head"] is None and torch.equal(last["head"], alone["head"])
    assert first["sums"] == alone["sums"]
