"""LoRA adapters as Miles sends them, applied unmerged."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from dist_utils import RankPool

CONFIG = {"peft_type": "LORA", "r": 4, "lora_alpha": 8, "target_modules": "all-linear", "bias": "none"}
NAME = "miles_lora"


def _matrices(model: Any, seed: int) -> dict[str, Any]:
    """Return random {module: (A, B)} for every linear layer."""
    import torch

    generator = torch.Generator().manual_seed(seed)
    found = {}
    for name, module in model.model.layers.named_modules(prefix="model.layers"):
        if isinstance(module, torch.nn.Linear):
            rows, columns = module.weight.shape
            found[name] = [torch.randn(*s, generator=generator) * 0.1 for s in ((4, columns), (rows, 4))]
    return found


def _payload(matrices: dict[str, Any], prefix: str = "") -> bytes:
    from multiprocessing.reduction import ForkingPickler

    named = {
        f"{prefix}{name}.lora_{x}.weight": m for name, both in matrices.items() for x, m in zip("AB", both, strict=True)
    }
    return bytes(ForkingPickler.dumps(named))


def _expected(model: Any, prompt: list[int], matrices: dict[str, Any]) -> list[float]:
    """Return transformers' logprobs of the prompt with the adapter applied."""
    from tiny_models import logprobs

    def beside(a: Any, b: Any) -> Any:
        return lambda module, given, output: output + 2.0 * (given[0] @ a.T) @ b.T

    hooks = [model.get_submodule(name).register_forward_hook(beside(*both)) for name, both in matrices.items()]
    found = logprobs(model, prompt[:1], prompt[1:])
    for hook in hooks:
        hook.remove()
    return found


def _adapters(rank: int, world: int, checkpoint: str) -> dict[str, Any]:
    from multiprocessing.reduction import ForkingPickler

    from megatron_ranks import drain
    from refit_ranks import Layout, checksums, rollout_of
    from safetensors.torch import load_file
    from tiny_models import load_reference, random_prompts

    from megatron_rollout.types import GenerationRequest, SamplingParams

    model, prompt = load_reference(checkpoint), random_prompts(1)[0]
    rollout = rollout_of(checkpoint, Layout(tp=2), load=True)
    before, load = checksums(rollout), rollout.do_load_lora_adapter_from_tensors
    first, second = _matrices(model, 1), _matrices(model, 2)
    scored = SamplingParams(max_new_tokens=0, prompt_logprobs=True)

    def off(matrices: dict[str, Any]) -> float:
        """Return the largest logprob difference."""
        rollout.engine.add(GenerationRequest("x", tuple(prompt), scored))
        found = drain(rollout.engine)["x"].prompt_logprobs[1:]
        return max(abs(a - b) for a, b in zip(found, _expected(model, prompt, matrices), strict=True))

    result: dict[str, Any] = {"without": off({}), "moves": off(first)}
    load(NAME, CONFIG, [_payload(first)])
    result["first"] = off(first), rollout.adapter.name
    # Between two steps, only the adapter and a version are sent.
    rollout.do_begin_weight_update()
    rollout.do_unload_lora_adapter(NAME)
    load(NAME, CONFIG, [_payload(second, "base_model.model.")])
    rollout.do_set_weight_version(7)
    rollout.do_end_weight_update()
    result["second"] = off(second), rollout.engine.version

    def said(config: dict[str, Any], payload: bytes) -> str:
        with pytest.raises(ValueError) as refused:
            load(NAME, config, [payload])
        return str(refused.value)

    unknown = {"model.layers.0.mlp.gate": first["model.layers.0.mlp.down_proj"]}
    result["refused"] = [
        said(CONFIG, _payload(unknown)),
        said(CONFIG, _payload({"model.layers.0.mlp.down_proj": first["model.layers.1.self_attn.o_proj"]})),
        said({**CONFIG, "use_dora": True, "modules_to_save": ["lm_head"]}, _payload(first)),
    ]
    result["still"] = off(second)
    rollout.do_unload_lora_adapter(NAME)
    rollout.do_unload_lora_adapter(NAME)
    result["taken out"] = checksums(rollout) == before and off({}) < 1e-4, rollout.adapter.name
    load(NAME, CONFIG, [_payload(first)])
    rollout.do_update_weights_from_disk(checkpoint, weight_version=8)
    result["new weights"] = checksums(rollout) == before and off({}) < 1e-4, rollout.adapter.name

    # Since Miles 0.2.0, the adapter comes in the buckets of an update, alone or after the weights.
    rollout.do_register_lora_adapter(NAME, CONFIG)
    weights = bytes(ForkingPickler.dumps(load_file(f"{checkpoint}/model.safetensors")))
    result["in buckets"] = []
    for base, matrices in (([], first), ([], second), ([weights], first)):
        rollout.do_begin_weight_update()
        rollout.do_update_weights_from_tensor([_payload(unknown, f"{NAME}:")])  # The sender of this bucket dies.
        rollout.do_begin_weight_update()
        for bucket in (*base, *(_payload({name: both}, f"{NAME}:") for name, both in matrices.items())):
            rollout.do_update_weights_from_tensor([bucket])
        rollout.do_end_weight_update()
        result["in buckets"].append((off(matrices), rollout.adapter.name))
    return result


@pytest.mark.e2e
@pytest.mark.parametrize("family", ["qwen3", "llama", "glm4", "qwen3_5_text"])  # The last two have fused projections.
def test_adapters_are_loaded_replaced_and_unloaded(
    two_ranks: RankPool, checkpoints: dict[str, Path], family: str
) -> None:
    for found in two_ranks.run(_adapters, str(checkpoints[family])):
        assert found["without"] < 1e-4 and found["moves"] > 0.1
        assert found["first"] == (pytest.approx(0, abs=1e-4), NAME)
        assert found["second"] == (pytest.approx(0, abs=1e-4), 7)
        unknown, shapes, more = found["refused"]
        assert "no weight for model.layers.0.mlp.gate.lora_A.weight, model.layers.0.mlp.gate.lora_B.weight" in unknown
        assert "model.layers.0.mlp.down_proj.weight of shape [64, 128] has" in shapes
        assert "use_dora=True; modules_to_save=['lm_head']" in more
        assert found["in buckets"] == [(pytest.approx(0, abs=1e-4), NAME)] * 3
        assert found["still"] < 1e-4
        assert found["taken out"] == found["new weights"] == (True, "")


def _shared_by_experts(rank: int, world: int) -> list[bool]:
    import torch

    from megatron_rollout.refit.lora import adapter_pairs

    at = "model.layers.1.mlp.experts."
    expected = {f"{at}{i}.up_proj.weight": (6, 5) for i in range(3)}
    expected["model.layers.1.mlp.shared_experts.up_proj.weight"] = (6, 5)
    shared, own = torch.randn(1, 4, 5), [torch.randn(6, 4) for _ in range(3)]
    sent = [(f"{at}up_proj.lora_A.weight", shared)]
    sent += [(f"{at}{i}.up_proj.lora_B.weight", matrix) for i, matrix in enumerate(own)]
    found = adapter_pairs(sent, expected)
    assert list(found) == list(expected)[:3]
    return [
        torch.equal(a, shared[0]) and torch.equal(b, mine) for (a, b), mine in zip(found.values(), own, strict=True)
    ]


def test_a_matrix_may_belong_to_all_experts_of_a_layer(one_rank: RankPool) -> None:
    assert one_rank.run(_shared_by_experts) == [[True] * 3]


def _generation(rank, world, checkpoint, layout, embedding=False):
    from lora_support import load_adapter, random_adapter
    from megatron_ranks import build_rank, drain
    from refit_payloads import _payload

    from megatron_rollout.model.checkpoint import HFReader
    from megatron_rollout.types import GenerationRequest, SamplingParams

    def logprobs():
        sampling = SamplingParams(temperature=0, max_new_tokens=4, prompt_logprobs=True)
        rollout.engine.add(GenerationRequest("x", tuple(range(3, 120, 5)), sampling))
        output = drain(rollout.engine)["x"]
        return output.prompt_logprobs[1:] + output.logprobs

    rollout, read = build_rank(checkpoint, **layout), HFReader(checkpoint)
    pairs = random_adapter(rollout, 0, embedding=embedding)
    assert ("model.embed_tokens.weight" in pairs) == embedding
    merged = [(name, read(name, 0, 0, len(b)) + 2 * b @ a) for name, (a, b) in pairs.items()]
    rollout.do_update_weights_from_tensor([_payload(merged)])
    expected = pytest.approx(logprobs(), abs=2e-4)
    rollout.do_update_weights_from_disk(checkpoint)
    with mock.patch.object(rollout.engine, "recapture_graphs") as recapture:
        load_adapter(rollout, dict([list(pairs.items())[-1]]))  # Some ranks hold no part of it, yet all recapture.
        load_adapter(rollout, random_adapter(rollout, 1, embedding=embedding))
        assert logprobs() != expected
        rollout.do_unload_lora_adapter("adapter")
        load_adapter(rollout, pairs)
    assert logprobs() == expected and recapture.call_count == 2


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("family", "layout"),
    [
        ("glm4_moe_lite", {"tp": 2, "sequence_parallel": True}),
        ("qwen3_next", {"tp": 2}),
        ("glm", {"tp": 2}),
        ("qwen2_moe", {"pp": 2}),
    ],
)
def test_generation_equals_merged_float32_weights(two_ranks, checkpoints, family, layout):
    two_ranks.run(_generation, str(checkpoints[family]), layout)


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("family", "layout"),
    [("qwen3", {"tp": 2}), ("qwen3-tied", {"tp": 2, "sequence_parallel": True}), ("qwen3-tied", {"pp": 2})],
)
def test_an_adapted_embedding_equals_merged_weights(two_ranks, checkpoints, family, layout):
    two_ranks.run(_generation, str(checkpoints[family]), layout, True)


def _young_adapter(rank, world, directory):
    from lora_support import kept_share
    from megatron_ranks import build_rank

    rollout = build_rank(directory, load_weights=False, dtype="bfloat16")
    rollout.do_randomize_weights(0, std=0.02)
    return [kept_share(rollout, magnitude, 64, batches) for magnitude, batches in ((1e-5, 32), (1e-4, 4), (1e-3, 1))]


def test_bfloat16_keeps_a_young_adapter(one_rank, tmp_path):  # L1
    sizes = dict(hidden_size=896, num_attention_heads=14, num_hidden_layers=1, intermediate_size=8, vocab_size=8)
    (tmp_path / "config.json").write_text(json.dumps(sizes | {"model_type": "llama"}))
    (shares,) = one_rank.run(_young_adapter, str(tmp_path))
    print("kept shares:", shares)
    assert shares == pytest.approx([1, 1, 1], abs=0.01)


def _variants(rank, world):
    from megatron_rollout.refit.lora import adapter_scale

    assert adapter_scale(CONFIG | {"alora_invocation_tokens": None, "init_lora_weights": True, "use_rslora": True}) == 4
    for key, value in dict(
        alora_invocation_tokens=[126, 127], init_lora_weights="pissa", use_something_new=True
    ).items():
        with pytest.raises(ValueError, match=key):
            adapter_scale(CONFIG | {key: value})


def test_lora_variants_are_rejected_by_name(one_rank):  # L2
    one_rank.run(_variants)


def _harmless_keys(rank, world):
    from megatron_rollout.refit.lora import adapter_scale

    miles = CONFIG | {"lora_dropout": 0.05, "task_type": "CAUSAL_LM"}
    peft = json.loads(Path(__file__).with_name("peft_adapter_config.json").read_text())  # Written by PEFT 0.22.0.
    options = {"ensure_weight_tying": True, "init_lora_weights": "mica", "corda_config": {"corda_method": "ipm"}}
    return [adapter_scale(config) for config in (miles, peft, peft | options)]


def test_the_configs_of_miles_and_peft_are_accepted(one_rank):
    assert one_rank.run(_harmless_keys) == [[2, 2, 2]]
