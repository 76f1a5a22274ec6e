"""MTP heads draft what transformers' layers compute, follow weight updates, and are optional."""

import pytest
import torch
from drafts import HEADS, ModelWithHead, Script, head_agreement
from engine_scenarios import run_alone
from fp8_support import make_checkpoints
from megatron_ranks import build_rank
from refit_payloads import _payload
from safetensors.torch import load_file, save_file

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.engine.speculation.support import without_unusable_drafts
from megatron_rollout.types import GenerationRequest, RolloutSpec, SamplingParams

MTP = dict(
    speculative_algorithm="mtp", speculative_adaptive=False, async_scheduling=True, max_tokens=24, max_requests=4
)


def _agreement(rank, world, model):
    engine = build_rank(str(model.path), tp=world, **MTP).engine
    return head_agreement(engine, model, Script(engine, 0.6))


@pytest.mark.e2e
@pytest.mark.parametrize("family", HEADS)
def test_drafts_equal_those_of_transformers(one_rank, tmp_path, family):
    assert one_rank.run(_agreement, ModelWithHead(family, tmp_path)) == [1.0]


@pytest.mark.e2e
def test_tensor_parallelism_shards_the_head(two_ranks, tmp_path):
    assert two_ranks.run(_agreement, ModelWithHead("glm4_moe", tmp_path)) == [1.0, 1.0]


def _updates(rank, world, directory):
    old, new = (ModelWithHead("mimo", directory / str(seed), seed) for seed in (1, 2))
    rollout = build_rank(str(old.path), releasable_weights=True, **MTP)
    script, found = Script(rollout.engine, 0.6), []
    for version, tensors in enumerate((new.weights, new.weights | new.head), 1):
        rollout.do_release_memory()
        rollout.do_resume_memory()
        shared = [(name, tensor.clone()) for name, tensor in tensors.items()]
        rollout.do_update_weights_from_tensor([_payload(shared)], weight_version=version)
        found.append(head_agreement(rollout.engine, old if version == 1 else new, script))
    rollout.do_update_weights_from_disk(str(old.path), weight_version=3)
    return [*found, head_agreement(rollout.engine, old, script), head_agreement(rollout.engine, new, script)]


@pytest.mark.e2e
def test_a_weight_update_may_bring_the_head_or_leave_it_out(one_rank, tmp_path):
    ((*current, outdated),) = one_rank.run(_updates, tmp_path)
    assert current == [1.0] * 3 and outdated < 0.2


@pytest.mark.parametrize(
    ("family", "pp", "reason"),
    [
        ("qwen3", 1, "has no MTP head"),
        ("glm4_moe", 1, "no MTP tensor model.layers.2.enorm"),
        ("glm4_moe", 2, "pipeline"),
    ],
)
def test_without_a_usable_head_the_engine_runs_with_a_warning(checkpoints, caplog, family, pp, reason):
    spec = RolloutSpec(str(checkpoints[family]), EngineConfig(speculative_algorithm="mtp"), pp=pp)
    assert without_unusable_drafts(spec).engine == EngineConfig()
    assert "has no effect" in caplog.text and reason in caplog.text


def _drafts_of(rank, world, checkpoint, fp8_weights):
    rollout = build_rank(checkpoint, fp8_weights=fp8_weights, **MTP)
    request = GenerationRequest("a", (1, 2, 3), SamplingParams(max_new_tokens=8, temperature=0))
    answer, script = run_alone(rollout.engine, request), Script(rollout.engine, 0.0, vary=False)
    script.answers["a"] = answer
    run_alone(rollout.engine, request)
    return rollout.mtp.decoder.layers[0].mlp.fc1.dtype, script.proposed


@pytest.mark.e2e
def test_the_head_of_an_fp8_checkpoint_stays_in_fp8(one_rank, tmp_path):
    path = make_checkpoints("glm4_moe_lite", tmp_path) / "fp8" / "model.safetensors"
    weights = {name: tensor.clone() for name, tensor in load_file(path).items()}
    head = {name.replace("layers.2.", "layers.3."): tensor.clone() for name, tensor in weights.items()}
    head |= {f"model.layers.3.{name}.weight": torch.ones(256) for name in ("enorm", "hnorm", "shared_head.norm")}
    save_file(weights | head | {"model.layers.3.eh_proj.weight": torch.randn(256, 512) / 20}, path)
    (kept,), (plain,) = (one_rank.run(_drafts_of, str(path.parent), mode) for mode in ("keep", "dequantize"))
    assert kept == (torch.float8_e4m3fn, plain[1]) and len(plain[1]) == 7
