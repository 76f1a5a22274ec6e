"""Nemotron-H and Nemotron 3: published configs are accepted, and every way to generate gives transformers' logprobs."""

import functools
import json
import math
from pathlib import Path

import numpy as np
import pytest
import torch
from published_models import NEMOTRON, save_tensors
from safetensors.torch import load_file
from tiny_models import load_reference, logprobs, make_model, random_prompts

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.config.flags import ConfigError
from megatron_rollout.model.hf_config import architecture_from_config, read_architecture
from megatron_rollout.types import GenerationRequest, SamplingParams

TOLERANCE = 1e-4
NANO = NEMOTRON["Nano-30B-A3B"]
NGRAM = dict(speculative_algorithm="ngram", speculative_adaptive=False, async_scheduling=True)


@pytest.mark.parametrize(
    ("name", "layers", "billions"),
    [("Nano-4B", 42, 3.97), ("Nano-30B-A3B", 52, 31.6), ("Super-120B-A12B", 88, 120.6), ("Ultra-550B-A55B", 108, 550)],
)
def test_published_configs_have_the_published_size(name, layers, billions):
    from megatron_rollout.model.weights import hf_shapes

    architecture = architecture_from_config(NEMOTRON[name])
    architecture.over(8).check_parallel(tp=8, pp=2)
    assert architecture.num_layers == layers
    assert sum(map(math.prod, hf_shapes(architecture).values())) / 1e9 == pytest.approx(billions, rel=0.003)


def test_every_spelling_of_the_layers_and_of_no_time_step_limit_means_the_same():
    expected = architecture_from_config(NANO | {"hybrid_override_pattern": "ME*-"})
    for change in (
        {"layers_block_type": ["mamba", "moe", "attention", "mlp"], "time_step_limit": [0.0, 1e30]},
        {"layers_block_type": ["linear_attention", "moe", "full_attention", "mlp"]},
        {"hybrid_override_pattern": "ME*-", "time_step_limit": [0.0, {"__float__": "Infinity"}]},
    ):
        assert architecture_from_config(NANO | change) == expected


@pytest.mark.parametrize(
    "change",
    [
        {"hybrid_override_pattern": "MG*"},
        {"layers_block_type": ["mamba", "sliding_attention"]},
        {"mlp_hidden_act": "silu", "mamba_hidden_act": "gelu", "use_bias": True, "mamba_proj_bias": True},
        {"mlp_bias": True, "attention_bias": True, "sliding_window": 8, "attention_head_dim": 64},
        {"residual_in_fp32": True, "tie_word_embeddings": True, "n_shared_experts": 2, "norm_topk_prob": False},
        {"time_step_limit": [0.001, math.inf], "mamba_dt_limit": [0.0, 0.1], "n_groups": 7, "conv_kernel": 1},
        {"quantization_config": {"quant_method": "modelopt", "quant_algo": "NVFP4"}},
    ],
)
def test_unsupported_keys_are_rejected_by_name(change):
    with pytest.raises(ValueError) as error:
        architecture_from_config(NANO | change)
    assert [key for key in change if key not in str(error.value)] == []


def test_tp_must_divide_the_groups_of_mamba():
    with pytest.raises(ValueError, match="size 16 does not divide the model's n_groups 8"):
        architecture_from_config(NANO).over(16).check_parallel(tp=16, pp=1)


def test_every_stage_of_a_suggested_layout_has_attention():
    from megatron_rollout.serve.memory import dividing_layouts

    assert {pp for _, pp in dividing_layouts(architecture_from_config(NANO))} == {1, 2, 4}


def test_weights_do_not_stay_in_fp8(tmp_path):
    from megatron_rollout.model.fp8_layout import with_fp8

    (tmp_path / "config.json").write_text(json.dumps(NANO | {"quantization_config": {"quant_method": "fp8"}}))
    assert not with_fp8(read_architecture(tmp_path), tmp_path, EngineConfig()).fp8
    with pytest.raises(ConfigError, match="--rollout-fp8-weights keep does not support nemotron_h"):
        with_fp8(read_architecture(tmp_path), tmp_path, EngineConfig(fp8_weights="keep"))


def test_the_chunked_scan_equals_the_recurrence_however_much_a_head_forgets():
    from megatron_rollout.model.layers.mamba2 import scan

    torch.manual_seed(0)
    x, b, c, state = torch.randn(150, 3, 5), torch.randn(150, 3, 7), torch.randn(150, 3, 7), torch.randn(3, 7, 5)
    decay = -torch.rand(150, 3) * torch.tensor([0.01, 1.0, 0.01])
    decay[::30, 2] = -1e4
    found, final = scan(x, b, c, decay, state)
    state = state.double()
    for t in range(150):
        state = state * decay[t].double().exp()[:, None, None] + b[t, :, :, None] * x[t, :, None]
        torch.testing.assert_close(found[t], (c[t, :, :, None] * state).sum(1).float(), atol=5e-5, rtol=0)
    torch.testing.assert_close(final, state.float(), atol=2e-5, rtol=0)


@pytest.fixture(scope="module")
def versions(tmp_path_factory):
    """Provide two checkpoints of a family, with different weights."""

    @functools.cache
    def both(family, **changes):
        return [str(make_model(family, tmp_path_factory.mktemp("nemotron"), seed=seed, **changes)) for seed in (0, 1)]

    return both


def _chosen_experts(model, ids):
    """Return by MoE layer the experts that transformers' router gives each token, sorted."""
    found = {}

    def note(number, router, inputs, _):
        scores = (inputs[0][0] @ router.weight.T).sigmoid() + router.e_score_correction_bias
        found[number] = scores.topk(model.config.num_experts_per_tok).indices.sort().values.tolist()

    routers = {n: layer.mixer.gate for n, layer in enumerate(model.model.layers) if hasattr(layer.mixer, "gate")}
    hooks = [router.register_forward_hook(functools.partial(note, number)) for number, router in routers.items()]
    model(torch.tensor([ids]))
    for hook in hooks:
        hook.remove()
    return found


def _check(output, references):
    """Compare each token with the model of its weight version, and the prompt's scores and routing with the first."""
    prompt, ids = list(output.prompt_ids), list(output.output_ids)
    versions = [max(v for start, v in output.weight_versions if start <= i) for i in range(len(ids))]
    expected = {version: logprobs(references[version], prompt, ids) for version in set(versions)}
    assert output.logprobs == pytest.approx([expected[v][i] for i, v in enumerate(versions)], abs=TOLERANCE)
    model = references[versions[0]]
    if output.prompt_logprobs:
        assert output.prompt_logprobs[1:] == pytest.approx(logprobs(model, prompt[:1], prompt[1:]), abs=TOLERANCE)
    if output.routed_experts and len(expected) == 1:
        shape = len(prompt) + len(ids) - 1, model.config.num_hidden_layers, -1
        recorded = np.sort(np.frombuffer(output.routed_experts, np.int32).reshape(shape))
        chosen = _chosen_experts(model, prompt + ids[:-1])
        assert chosen and {number: recorded[:, number].tolist() for number in chosen} == chosen


def _send(rollout, tensors):
    """Update the weights as a colocated trainer does, beside the running requests."""
    from refit_payloads import _payload

    named, version = list(tensors.items()), rollout.engine.version + 1
    rollout.do_pause("retract")
    for start in range(0, len(named), 16):
        payloads = [_payload(named[start : start + 16]) for _ in range(rollout.cell_group.size())]
        rollout.do_update_weights_from_tensor(payloads, None, version)
    rollout.do_resume()


def _serve(rank, world, first, second, options):
    """Sample groups four times. The second round is preempted, the third sleeps, and the fourth gets new weights."""
    from group_scenarios import AsTheLeader
    from megatron_ranks import build_rank, drain

    sizes = dict(block_size_tokens=8, max_tokens=20, max_requests=4, kv_cache_management_mode="offload")
    routed = read_architecture(first).experts is not None
    rollout = build_rank(first, releasable_weights=True, return_routed_experts=routed, **sizes, **options)
    engine = AsTheLeader(rollout.engine) if "attention_dp" in options else rollout.engine
    update = load_file(f"{second}/model.safetensors") | {"mtp.layers.0.eh_proj.weight": torch.zeros(2, 2)}

    def sleep():
        rollout.do_release_memory()
        rollout.do_resume_memory()

    outputs = []
    for interrupt in (lambda: None, engine.retract, sleep, lambda: _send(rollout, update)):
        for number, prompt in enumerate(random_prompts(2, shortest=25, longest=45) * 2):
            sampling = SamplingParams(max_new_tokens=36, seed=number, prompt_logprobs=number == 0)
            engine.add(GenerationRequest(str(number), tuple(prompt), sampling))
        for _ in range(8):
            outputs += engine.step().finished
        interrupt()
        outputs += drain(engine).values()
    if rank == 0:
        references = [load_reference(first).requires_grad_(False), load_reference(second).requires_grad_(False)]
        for output in outputs:
            _check(output, references)
        assert len(outputs) == 16 and any(output.cached_tokens for output in outputs)
        assert any(len(output.weight_versions) == 2 for output in outputs)
        assert any(output.drafts.accepted for output in outputs) == ("speculative_algorithm" in options)
        assert all(bool(output.routed_experts) == routed for output in outputs)


def _slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("family", "changes", "options"),
    [
        ("nemotron_h", {}, NGRAM),
        _slow("nemotron_h", {}, {}),
        _slow("nemotron_h", dict(moe_latent_size=None, hybrid_override_pattern="ME*E"), {}),
        _slow("nemotron_h-dense", {}, NGRAM),
    ],
)
def test_logprobs_and_routing_match_transformers_through_every_interruption(
    one_rank, versions, family, changes, options
):
    one_rank.run(_serve, *versions(family, **changes), options)


@pytest.mark.e2e
@pytest.mark.parametrize(
    "options",
    [
        dict(tp=2),
        _slow(dict(tp=2, sequence_parallel=True) | NGRAM),
        _slow(dict(pp=2)),
        _slow(dict(pp=2) | NGRAM),
        _slow(dict(tp=2, attention_dp=2)),
        _slow(dict(tp=2, attention_dp=2) | NGRAM),
    ],
)
def test_the_same_on_two_ranks(two_ranks, versions, options):
    two_ranks.run(_serve, *versions("nemotron_h"), options)


@pytest.mark.slow
@pytest.mark.parametrize("options", [dict(tp=4, attention_dp=2), dict(tp=2, pp=2)])
def test_the_same_on_four_ranks_with_a_replicated_kv_head(four_ranks, versions, options):
    four_ranks.run(_serve, *versions("nemotron_h", num_key_value_heads=1), options)


def _other_forms(rank, world, first, second, quantized):
    from megatron_ranks import build_rank, drain
    from refit_payloads import _payload

    def check(rollout, reference):
        rollout.engine.add(GenerationRequest("a", tuple(range(3, 40)), SamplingParams(max_new_tokens=8, seed=0)))
        output = drain(rollout.engine)["a"]
        expected = logprobs(reference, list(output.prompt_ids), list(output.output_ids))
        assert output.logprobs == pytest.approx(expected, abs=TOLERANCE)

    rollout, reference = build_rank(quantized, tp=world), load_reference(first)
    check(rollout, reference)
    reference = load_reference(second)
    _send(rollout, reference.state_dict())  # Miles' FSDP backend sends transformers' own names.
    check(rollout, reference)
    torch.manual_seed(0)
    matrices = []
    for name, weight in reference.named_parameters():
        if name.endswith("_proj.weight"):
            a, b = torch.randn(4, weight.shape[1]) / 8, torch.randn(len(weight), 4) / 16
            prefix = "backbone." if ".0." in name else "model."  # PEFT's names depend on the modeling code.
            module = f"base_model.model.{prefix}" + name.removeprefix("model.").removesuffix(".weight")
            matrices += [(f"{module}.lora_A.weight", a), (f"{module}.lora_B.weight", b)]
            weight.data += b @ a
    rollout.do_load_lora_adapter_from_tensors(
        "a", {"r": 4, "lora_alpha": 4}, [_payload(matrices) for _ in range(world)]
    )
    check(rollout, reference)


@pytest.mark.slow
def test_an_fp8_checkpoint_the_names_of_transformers_and_an_adapter(two_ranks, versions, tmp_path):
    from megatron_rollout.model.quantization import Fp8Matrix

    first, second = versions("nemotron_h")
    config, plain = json.loads(Path(first, "config.json").read_text()), load_file(f"{first}/model.safetensors")
    quantized = dict(plain)
    for name in [name for name in plain if name.endswith("_proj.weight")]:
        matrix = Fp8Matrix.quantize(plain[name])
        quantized |= {name: matrix.values.contiguous(), f"{name}_scale_inv": matrix.scale}
        plain[name] = matrix.dequantize().contiguous()
    rounded = save_tensors(plain, config, tmp_path / "rounded")
    stored = save_tensors(quantized, config | {"quantization_config": {"quant_method": "fp8"}}, tmp_path / "fp8")
    two_ranks.run(_other_forms, rounded, second, stored)
