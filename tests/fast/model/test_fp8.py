"""FP8 checkpoints stay in FP8 and give transformers' logprobs, whatever the layout and the route of the weights."""

import functools
import json
import shutil
from dataclasses import replace

import fp8_support
import pytest
import torch
from fp8_support import errors, generate, make_checkpoints, send
from lora_support import load_adapter, random_adapter
from megatron_ranks import build_rank
from refit_payloads import _checksums, _weights
from safetensors.torch import load_file, save_file

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.config.flags import ConfigError
from megatron_rollout.model import fp8_layout
from megatron_rollout.model.hf_config import architecture_from_config, read_architecture
from megatron_rollout.serve.memory import room_for_cache, weight_bytes


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    return functools.cache(lambda family, seed=0: make_checkpoints(family, tmp_path_factory.mktemp(family), seed))


def _holds(rollout, checkpoint):
    return rollout.do_checksum() == _checksums(_weights(checkpoint, 1, "float32"))


def _life(rank, world, first, second, layout):
    rollout = build_rank(str(first / "fp8"), fp8_weights="keep", releasable_weights=True, **layout)
    assert _holds(rollout, first / "plain") and errors(generate(rollout), first / "plain").max() < 1e-4
    rollout.do_release_memory()
    rollout.do_resume_memory()
    assert _holds(rollout, first / "plain")
    rollout.do_check_weights("reset_tensors")
    send(rollout, second / "fp8")
    assert _holds(rollout, second / "plain") and errors(generate(rollout), second / "plain").max() < 1e-4

    rollout.do_update_weights_from_disk(str(first / "fp8"))
    plain, found = build_rank(str(first / "fp8"), fp8_weights="dequantize", **layout), []
    for each in (rollout, plain):
        load_adapter(each, random_adapter(each, 0))
        found.append({output.request_id: output.logprobs for output in generate(each)})
    torch.testing.assert_close(*found, atol=1e-4, rtol=0)
    assert {p.dtype for p in plain.model.parameters()} == {torch.float32}
    weights = list(rollout.model.decoder.parameters())
    assert sum(p.numel() for p in weights if p.dtype == torch.float8_e4m3fn) > 0.85 * sum(p.numel() for p in weights)


@pytest.mark.e2e
@pytest.mark.parametrize("family", ["glm4_moe_lite", "qwen3_5_text"])
def test_logprobs_equal_transformers_through_sleep_refits_and_lora(one_rank, models, family):
    one_rank.run(_life, models(family), models(family, 1), {})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "layout"),
    [
        *((family, dict(tp=2)) for family in fp8_support.MODELS),
        ("glm4_moe_lite", dict(tp=2, sequence_parallel=True)),
        ("glm4_moe_lite", dict(pp=2)),
    ],
)
def test_two_ranks_give_the_same_logprobs(two_ranks, models, family, layout):
    two_ranks.run(_life, models(family), models(family, 1), layout)


def _unquantized_updates(rank, world, first, second):
    rollout = build_rank(str(first / "fp8"), fp8_weights="keep", load_weights=False, tp=world)
    rollout._trainer = build_rank(str(second / "original"), tp=world)
    for update in (
        lambda: send(rollout, second / "original"),
        lambda: rollout.do_update_weights_from_disk(str(second / "original")),
        lambda: rollout.do_refit_colocated(7, second.name),
    ):
        rollout.do_check_weights("reset_tensors")
        update()
        assert _holds(rollout, second / "plain")
    rollout.refit_member.leave()


@pytest.mark.parametrize(
    ("family", "pool"),
    [
        ("qwen3_5_text", "one_rank"),
        pytest.param("qwen3", "two_ranks", marks=pytest.mark.slow),
        pytest.param("qwen3_next", "one_rank", marks=pytest.mark.slow),
    ],
)
def test_unquantized_updates_are_quantized_as_a_trainer_would(request, models, family, pool):
    request.getfixturevalue(pool).run(_unquantized_updates, models(family), models(family, 1))


def _memory(rank, world, directory):
    import weakref

    originals, alive, new_weight = [], [], fp8_layout._new_weight

    def watch(name, old, weight_map):
        originals.append(weakref.ref(old))
        alive.append(sum(original() is not None for original in originals))
        return new_weight(name, old, weight_map)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fp8_layout, "_new_weight", watch)
        rollout = build_rank(str(directory / "fp8"), fp8_weights="keep", dtype="bfloat16")
    assert alive == [1, 2, 3, 4] * 2  # Only one layer at a time exists in bfloat16.
    matrices = [p for p in rollout.model.decoder.parameters() if p.ndim > 1]
    assert {(p.untyped_storage().nbytes() + p.scale.nbytes) / p.numel() for p in matrices} == {1 + 4 / 128**2}
    held = sum(p.nbytes for p in rollout.model.parameters()) + sum(p.scale.nbytes for p in matrices)
    assert weight_bytes(rollout.architecture, 1, 1) == held


def test_a_parameter_takes_one_byte_from_the_start_as_estimated(one_rank, models):
    one_rank.run(_memory, models("qwen3"))


@pytest.mark.e2e
def test_kimi_k2_fits_sixteen_h200_only_in_fp8():
    sizes = dict(
        num_hidden_layers=61, hidden_size=7168, num_attention_heads=64, vocab_size=163840, n_routed_experts=384
    )
    kimi = architecture_from_config(
        dict(model_type="kimi_k2", n_group=1, topk_group=1, first_k_dense_replace=1, **sizes)
    )
    room = functools.partial(room_for_cache, tp=16, pp=1, budget=0.7 * 141 * 2**30, source="0.7")
    assert room(replace(kimi, fp8=True)) == pytest.approx(37.7, abs=0.5)
    with pytest.raises(ConfigError, match="130 GB of weights"):
        room(kimi)


def test_the_option_the_gpu_and_the_config_decide_what_stays_in_fp8(models, tmp_path, monkeypatch):
    config = json.loads((models("qwen3") / "fp8/config.json").read_text())
    config["quantization_config"]["modules_to_not_convert"] = ["model.layers.0.self_attn", "down_proj", "mlp.gate"]
    (tmp_path / "config.json").write_text(json.dumps(config))

    def kept(generation, layer=0, **options):
        monkeypatch.setattr(fp8_layout, "on_gpu", lambda: generation is not None)
        monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: (generation, 0))
        architecture = fp8_layout.with_fp8(read_architecture(tmp_path), tmp_path, EngineConfig(**options))
        return [name.split(".")[1] for name in fp8_layout.fp8_parameters(architecture, 1, layer)]

    assert kept(9) == kept(10, fp8_weights="keep") == ["linear_fc1"]
    assert kept(9, layer=1) == ["linear_qkv", "linear_proj", "linear_fc1"]
    assert kept(None) == kept(8) == kept(9, fp8_weights="dequantize") == kept(9, true_on_policy=True) == []
    with pytest.raises(ConfigError, match="this GPU has 8"):
        kept(8, fp8_weights="keep")
    with pytest.raises(ConfigError, match="true_on_policy"):
        kept(9, fp8_weights="keep", true_on_policy=True)


EXCLUSIONS = [
    {"modules_to_not_convert": ["model.layers.*.self_attn"]},
    {"modules_to_not_convert": ["*self_attn*"]},
    {"ignored_layers": ["self_attn"]},
    {"ignored_layers": ["re:.*self_attn.*"]},
    {"ignored_layers": ["qkv_proj", "o_proj"]},
    {"modules_to_not_convert": ["lm_head"], "ignored_layers": ["q_proj", "k_proj", "v_proj", "o_proj"]},
]


def _write_config(source, directory, **lists):
    config = json.loads((source / "fp8/config.json").read_text())
    config["quantization_config"] |= lists
    (directory / "config.json").write_text(json.dumps(config))


@pytest.mark.parametrize("lists", EXCLUSIONS, ids=str)
def test_every_spelling_of_an_exclusion_counts_without_any_weights(models, tmp_path, lists):
    _write_config(models("qwen3"), tmp_path, **lists)
    architecture = fp8_layout.with_fp8(read_architecture(tmp_path), tmp_path, EngineConfig(fp8_weights="keep"))
    assert list(fp8_layout.fp8_parameters(architecture, 1, 1)) == ["mlp.linear_fc1.weight", "mlp.linear_fc2.weight"]


def test_an_invalid_exclusion_is_named(models, tmp_path):
    _write_config(models("qwen3"), tmp_path, ignored_layers=["re:(attn"])
    with pytest.raises(ConfigError, match=r"'re:\(attn' is invalid"):
        fp8_layout.with_fp8(read_architecture(tmp_path), tmp_path, EngineConfig(fp8_weights="keep"))


def _stays_unquantized(rank, world, checkpoint):
    rollout = build_rank(str(checkpoint), fp8_weights="keep")
    send(rollout, checkpoint)
    kept = {name.split(".")[3] for name, p in rollout.model.named_parameters() if p.dtype == torch.float8_e4m3fn}
    return kept, generate(rollout)


def test_weights_that_are_stored_unquantized_stay_so_without_any_list(one_rank, models, tmp_path):
    source = models("qwen3")
    original = load_file(source / "original/model.safetensors")
    for kind in ("fp8", "plain"):
        shutil.copytree(source / kind, tmp_path / kind)
        mixed = {
            name: t for name, t in load_file(source / kind / "model.safetensors").items() if "self_attn" not in name
        }
        mixed |= {name: tensor for name, tensor in original.items() if "self_attn" in name}
        save_file(mixed, tmp_path / kind / "model.safetensors", metadata={"format": "pt"})
    [(kept, outputs)] = one_rank.run(_stays_unquantized, tmp_path / "fp8")
    assert kept == {"mlp"} and errors(outputs, tmp_path / "plain").max() < 1e-4
