"""MTP heads draft what transformers' layers compute, follow weight updates, and are optional."""

import pytest
from drafts import HEADS, ModelWithHead, Script, head_agreement
from megatron_ranks import build_rank
from refit_payloads import _payload

from megatron_rollout.config import EngineConfig
from megatron_rollout.engine.speculation.support import without_unusable_drafts
from megatron_rollout.types import RolloutSpec

MTP = dict(
    speculative_algorithm="mtp", speculative_adaptive=False, async_scheduling=True, max_tokens=24, max_requests=4
)


def _agreement(rank, world, model):
    engine = build_rank(str(model.path), tp=world, **MTP).engine
    return head_agreement(engine, model, Script(engine, 0.6))


@pytest.mark.parametrize("family", HEADS)
def test_drafts_equal_those_of_transformers(one_rank, tmp_path, family):
    assert one_rank.run(_agreement, ModelWithHead(family, tmp_path)) == [1.0]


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
