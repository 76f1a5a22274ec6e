"""The models of `published_models.py` equal transformers, on their published configs with small widths."""

import functools
import math
from pathlib import Path

import pytest
import torch
from published_models import PUBLISHED, WINDOW, random_model, save, save_tensors, shrunk
from safetensors.torch import load_file
from tiny_models import load_reference, logprobs, random_prompts

from megatron_rollout.model.hf_config import architecture_from_config

TOLERANCE = 1e-4
MOE_GEMMA = "gemma-4-26B-A4B"


def in_ci(*names):
    return [pytest.param(name, marks=pytest.mark.e2e if name in names else pytest.mark.slow) for name in PUBLISHED]


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """Provide the checkpoint of a model's name and a seed."""

    @functools.cache
    def checkpoint(name, seed=0, **changes):
        config = shrunk(name, **changes)
        return save(random_model(config, seed), config, tmp_path_factory.mktemp("published"))

    return checkpoint


@pytest.mark.parametrize(
    ("name", "billions"),
    [("gpt-oss-20b", 20.9), (MOE_GEMMA, 25.2), ("gemma-4-31B", 30.7), ("MiniMax-M2", 228.7), ("Olmo-3-7B", 7.3)]
    + [("SmolLM3-3B", 3.1)],
)
def test_the_full_size_has_the_published_number_of_parameters(name, billions):
    from megatron_rollout.model.weights import hf_shapes

    shapes = hf_shapes(architecture_from_config(PUBLISHED[name]))
    assert sum(map(math.prod, shapes.values())) / 1e9 == pytest.approx(billions, abs=0.05)


@pytest.mark.parametrize(
    ("name", "change"),
    [
        (MOE_GEMMA, {"hidden_size_per_layer_input": 256, "num_kv_shared_layers": 6}),
        (MOE_GEMMA, {"use_bidirectional_attention": "all", "hidden_activation": "silu", "attention_bias": True}),
        (MOE_GEMMA, {"per_layer_config": {"3": {"intermediate_size": 8}}, "final_logit_softcapping": 0.0}),
        (MOE_GEMMA, {"top_k_experts": None, "moe_intermediate_size": None}),
        (MOE_GEMMA, {"rope_parameters": {"full_attention": {"rope_type": "default", "rope_theta": 1e4}}}),
        ("gpt-oss-20b", {"sliding_window": None, "final_logit_softcapping": 30.0}),
        ("MiniMax-M2", {"qk_norm_type": "per_head", "use_routing_bias": False, "attn_type_list": [0] * 62}),
        ("MiniMax-M2", {"use_qk_norm": False, "shared_intermediate_size": 8, "sliding_window": 8, "swiglu_limit": 7}),
        ("Olmo-3-7B", {"rope_theta": 10000.0, "attention_bias": True}),
        ("SmolLM3-3B", {"no_rope_layers": [1, 1, 1, 0], "mlp_bias": True}),
    ],
)
def test_unsupported_keys_are_rejected_by_name(name, change):
    config = PUBLISHED[name]
    config = config | ({"text_config": config["text_config"] | change} if "text_config" in config else change)
    with pytest.raises(ValueError) as error:
        architecture_from_config(config)
    assert [key for key in change if key not in str(error.value)] == []


def _worst_difference(engine, reference):
    """Sample groups with prompts of 3 to 6 windows, and preempt some. Return the worst error and the cached tokens."""
    from megatron_ranks import drain

    from megatron_rollout.types import GenerationRequest, SamplingParams

    prompts, outputs = random_prompts(3, shortest=3 * WINDOW, longest=6 * WINDOW), []
    for turn in range(2):
        for number, prompt in enumerate(prompts * (1 + turn)):
            sampling = SamplingParams(max_new_tokens=3 * WINDOW, seed=number, prompt_logprobs=not (number or turn))
            engine.add(GenerationRequest(str(number), tuple(prompt), sampling))
        for _ in range(2 * WINDOW):
            engine.step()
        oldest = engine.scheduler.resident[0]  # With windows, the cache may be large enough for all requests.
        assert oldest.generated
        engine.scheduler.preempt([oldest])
        outputs += drain(engine).values()
    pairs = []
    for output in outputs:
        prompt = list(output.prompt_ids)
        pairs += zip(output.logprobs, logprobs(reference, prompt, list(output.output_ids)), strict=True)
        if output.prompt_logprobs:
            pairs += zip(output.prompt_logprobs[1:], logprobs(reference, prompt[:1], prompt[1:]), strict=True)
    return max(abs(ours - theirs) for ours, theirs in pairs), sum(output.cached_tokens for output in outputs)


def _update(rollout, tensors, at_once=16):
    """Send tensors as a colocated trainer does, a few at a time."""
    from refit_payloads import _payload

    named, version = list(tensors.items()), rollout.engine.version + 1
    rollout.do_pause()
    for start in range(0, len(named), at_once):
        payloads = [_payload(named[start : start + at_once]) for _ in range(rollout.groups.tp.size())]
        rollout.do_update_weights_from_tensor(payloads, None, version)
    rollout.do_resume()
    assert rollout.has_weights and rollout.engine.version == version


def _serve(rank, world, first, second, layout):
    from megatron_ranks import build_rank

    from megatron_rollout.engine.cache.cache_size import kv_bytes_per_token
    from megatron_rollout.model.hf_config import read_architecture

    sizes = dict(tp=layout.get("tp", 1), pp=layout.get("pp", 1))
    per_token = kv_bytes_per_token(read_architecture(first).over(sizes["tp"]), **sizes, dtype="float32")
    rollout = build_rank(
        first, **layout, block_size_tokens=WINDOW, max_tokens=20, buffer_size_gb=200 * per_token / 2**30
    )
    before = _worst_difference(rollout.engine, load_reference(first))
    _update(rollout, load_file(f"{second}/model.safetensors"))
    return before, _worst_difference(rollout.engine, load_reference(second))


def check_serving(ranks, saved, name, layout, **changes):
    for phases in ranks.run(_serve, saved(name, **changes), saved(name, 1, **changes), layout):
        assert all(worst <= TOLERANCE and cached for worst, cached in phases), phases


@pytest.mark.parametrize("name", in_ci("gemma-4-31B", "Olmo-3-7B"))
def test_logprobs_match_after_preemptions_prefix_hits_and_a_refit(one_rank, saved, name):
    check_serving(one_rank, saved, name, {})


@pytest.mark.parametrize("name", in_ci("gpt-oss-20b", MOE_GEMMA, "MiniMax-M2"))
def test_the_same_with_tp_2(two_ranks, saved, name):
    check_serving(two_ranks, saved, name, dict(tp=2))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "layout", "changes"),
    [
        (MOE_GEMMA, dict(tp=2, sequence_parallel=True), dict(num_global_key_value_heads=1)),
        ("Olmo-3-7B", dict(tp=2, sequence_parallel=True), dict(num_key_value_heads=1)),
        ("gpt-oss-20b", dict(tp=2, sequence_parallel=True), {}),
        (MOE_GEMMA, dict(pp=2), {}),
    ],
)
def test_the_same_with_replicated_kv_heads_and_other_layouts(two_ranks, saved, name, layout, changes):
    check_serving(two_ranks, saved, name, layout, **changes)


def _train(rank, world, checkpoint, directory, layout):
    """Return the gradients by Hugging Face name, and the batch. Save the model into `directory`."""
    from training_support import _batch, _trainer

    from megatron_rollout.model.weights import gathered, save_hf

    trainer, data = _trainer(checkpoint, temperature=1.0, **layout), _batch(5, per_token=True)
    data["log_probs"] = [x.tolist() for x in trainer.logprobs(data)]  # The loss is then linear in the logprobs.
    trainer.forward_backward(data)
    trained = [(name, weight) for name, weight in trainer.model.named_parameters() if weight.requires_grad]
    found = {hf: x.numpy().copy() for name, weight in trained for hf, x in gathered(trainer, name, weight.main_grad)}
    save_hf(trainer, directory, source=checkpoint, writes=trainer.groups.dp_cp.rank() == 0)
    return found, data


def reference_gradients(checkpoint, data, directory):
    model = load_reference(checkpoint)
    for tokens, weights, advantages in zip(data["tokens"], data["weights"], data["advantages"], strict=True):
        ids = torch.tensor([tokens])
        scores = model(ids).logits[0, :-1].log_softmax(-1).gather(-1, ids[0, 1:, None])[:, 0]
        (-scores[len(scores) - len(weights) :] @ (torch.tensor(weights) * torch.tensor(advantages))).backward()
    for weight in model.parameters():
        weight.data = torch.zeros_like(weight) if weight.grad is None else weight.grad
    model.save_pretrained(directory)  # This gives them the names of a checkpoint.
    return load_file(directory / "model.safetensors")


@pytest.mark.parametrize(
    "layout",
    [dict(tp=2, sequence_parallel=True), *(pytest.param(x, marks=pytest.mark.slow) for x in (dict(tp=2), dict(cp=2)))],
)
@pytest.mark.parametrize("name", in_ci("gpt-oss-20b", MOE_GEMMA, "Olmo-3-7B"))
def test_the_trainer_computes_the_gradients_of_transformers_and_saves_for_it(two_ranks, saved, tmp_path, name, layout):
    (ours, data), _ = two_ranks.run(_train, saved(name), str(tmp_path / "exported"), layout)
    theirs = reference_gradients(saved(name), data, tmp_path / "gradients")
    frozen = ("layer_scalar", "e_score_correction_bias")
    assert [key for key in theirs.keys() - ours.keys() if theirs[key].any() and not key.endswith(frozen)] == []
    for key, gradient in ours.items():
        assert (torch.from_numpy(gradient) - theirs[key]).norm() <= 2e-4 * theirs[key].norm() + 1e-6, key
    original, exported = (load_reference(path).state_dict() for path in (saved(name), tmp_path / "exported"))
    assert all(torch.equal(exported[key], original[key]) for key in original)


def in_mxfp4(tensors):
    """Replace the experts' weights by random MXFP4. Return that, and transformers' expansion of it."""
    from transformers.integrations.mxfp4 import convert_moe_packed_tensors

    torch.manual_seed(0)
    quantized, expanded = dict(tensors), dict(tensors)
    for name in [name for name in tensors if name.endswith("_proj")]:
        experts, inputs, outputs = quantized.pop(name).shape
        blocks = torch.randint(256, (experts, outputs, inputs // 32, 16), dtype=torch.uint8)
        scales = torch.randint(120, 125, blocks.shape[:-1], dtype=torch.uint8)
        quantized |= {f"{name}_blocks": blocks, f"{name}_scales": scales}
        expanded[name] = convert_moe_packed_tensors(blocks, scales, dtype=torch.float32)
    return quantized, expanded


def _load_mxfp4(rank, world, quantized, other):
    """Return the checksums after loading an MXFP4 checkpoint, and after it has arrived as an update."""
    from megatron_ranks import build_rank
    from refit_ranks import checksums

    loaded, updated = build_rank(quantized, tp=world), build_rank(other, tp=world)
    _update(updated, load_file(f"{quantized}/model.safetensors"), at_once=100)
    return checksums(loaded), checksums(updated)


def test_mxfp4_is_expanded_as_in_transformers(two_ranks, saved, tmp_path):
    from refit_payloads import _checksums

    quantized, expanded = in_mxfp4(load_file(Path(saved("gpt-oss-20b"), "model.safetensors")))
    config = shrunk("gpt-oss-20b", quantization_config={"quant_method": "mxfp4"})
    (loaded, updated), _ = two_ranks.run(_load_mxfp4, save_tensors(quantized, config, tmp_path), saved("gpt-oss-20b"))
    assert loaded == updated == _checksums(expanded)


@pytest.mark.parametrize("scales", [None, torch.zeros(2, 4, 2), torch.zeros(2, 4, 3, dtype=torch.uint8)])
def test_mxfp4_without_fitting_scales_is_rejected(scales):
    from megatron_rollout.refit.tensors import BadWeights, dequantize_all

    tensors = [("mlp.experts.down_proj_blocks", torch.zeros(2, 4, 2, 16, dtype=torch.uint8))]
    with pytest.raises(BadWeights, match="down_proj_blocks"):
        dequantize_all(tensors + [("mlp.experts.down_proj_scales", scales)] * (scales is not None))


def _adapt(rank, world, checkpoint, count):
    """Attach LoRA to the fused experts as Miles sends it, and compare with transformers on the merged weights."""
    from megatron_ranks import build_rank
    from refit_payloads import _payload

    rollout, reference, matrices = build_rank(checkpoint, tp=world), load_reference(checkpoint), []
    interleaved = reference.config.model_type == "gpt_oss"
    torch.manual_seed(0)
    for name, weight in reference.named_parameters():
        if name.endswith("_proj"):
            merged = weight.data.mT if interleaved else weight.data
            a, b = torch.randn(count, 4, merged.shape[2]) / 8, torch.randn(count, merged.shape[1], 4) / 8
            matrices += [(f"{name}.lora_A.weight", a), (f"{name}.lora_B.weight", b)]
            if interleaved and "gate_up" in name:
                b = torch.stack(b.chunk(2, 1), 2).flatten(1, 2)
            merged += 2 * b @ a
    payloads = [_payload(matrices) for _ in range(world)]
    rollout.do_load_lora_adapter_from_tensors("adapter", {"r": 4, "lora_alpha": 8}, payloads)
    return _worst_difference(rollout.engine, reference)[0]


@pytest.mark.e2e
@pytest.mark.parametrize(("name", "count"), [("gpt-oss-20b", 1), pytest.param(MOE_GEMMA, 8, marks=pytest.mark.slow)])
def test_lora_on_fused_experts_equals_the_merged_weights(two_ranks, saved, name, count):
    assert max(two_ranks.run(_adapt, saved(name), count)) <= TOLERANCE
