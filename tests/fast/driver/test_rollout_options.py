"""The options of `RolloutConfig` reach the rollout rank and take effect."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from megatron_rollout import ConfigError, EngineConfig, GenerationRequest, LayoutConfig, RolloutConfig, SamplingParams
from megatron_rollout.config.rollout import rollout_spec
from megatron_rollout.driver.cell import RolloutCell
from megatron_rollout.generation import Generation

ENGINE = EngineConfig.for_device("cpu", max_sequence_length=128, max_requests=4, buffer_size_gb=0.02)
SECOND_MODEL = dict(colocate=True, train_layout=LayoutConfig(2))


def test_an_unknown_way_to_release_the_weights_is_rejected():
    with pytest.raises(ConfigError, match="release_weights_on_sleep must be one of .* got 'other'"):
        RolloutConfig(release_weights_on_sleep="other")


def build(config, checkpoint, **spec):
    from megatron_ranks import use_layout

    from megatron_rollout.rank.rollout_rank import RolloutRank

    use_layout()
    return RolloutRank(replace(rollout_spec(config, checkpoint), load_weights=True, **spec))


def generate(rollout):
    from megatron_ranks import drain

    rollout.engine.add(GenerationRequest("a", tuple(range(3, 43)), SamplingParams(max_new_tokens=3, seed=1)))
    return drain(rollout.engine)["a"]


def cached_after_refit(rank, world, checkpoint, keep):
    rollout = build(RolloutConfig(engine=ENGINE, keep_prefix_cache_on_refit=keep), checkpoint)
    generate(rollout)
    rollout.do_randomize_weights(1)
    return generate(rollout).cached_tokens


@pytest.mark.parametrize("keep, cached", [(True, 32), (False, 0)])
def test_the_prefix_cache_can_outlive_a_refit(one_rank, checkpoints, keep, cached):
    assert one_rank.run(cached_after_refit, str(checkpoints["qwen3"]), keep) == [cached]


def sleep_and_refit(rank, world, checkpoint):
    from megatron_rollout.model.weights import load_hf

    rollout = build(RolloutConfig(engine=ENGINE, release_weights_on_sleep="discard", **SECOND_MODEL), checkpoint)
    before = generate(rollout)
    rollout.do_release_memory()
    assert not rollout._memory.resident and not any(rollout._memory._host)
    rollout.do_resume_memory()
    assert rollout.engine.suspended and "discarded" in rollout.updates.lacking
    rollout.updates.refit(1, lambda: None, lambda: load_hf(rollout.model, rollout.weight_map, checkpoint))
    return not rollout.engine.suspended and generate(rollout).logprobs == before.logprobs


def test_discarded_weights_have_no_copy_and_return_with_a_refit(one_rank, checkpoints):
    assert one_rank.run(sleep_and_refit, str(checkpoints["qwen3"])) == [True]


@pytest.mark.parametrize("mode, version", [("offload", 1), ("discard", None)])
def test_the_driver_knows_which_cells_have_discarded_their_weights(mode, version):
    config, cell = RolloutConfig(release_weights_on_sleep=mode, **SECOND_MODEL), RolloutCell(0, [])
    cell.version, commands = 1, []
    state = dict(config=config, spec=rollout_spec(config, "model"), cells={0: cell}, _everywhere=commands.append)
    Generation.finish_generation(SimpleNamespace(**state))
    assert (cell.version, commands) == (version, ["release_memory"])


def built_with(rank, world, checkpoint, engine):
    spec = dict(initial_version=7, model_overrides={"layernorm_epsilon": 0.5})
    rollout = build(RolloutConfig(engine=replace(ENGINE, **engine)), checkpoint, **spec)
    runner = rollout.engine.runner
    runner.forward.captures_prefill = True  # This is its value on a GPU.
    runner.warm_up()
    return runner.forward.captures_prefill, rollout.engine.version, rollout.model.config.layernorm_epsilon


@pytest.mark.parametrize("engine, captures", [({}, True), ({"use_cuda_graphs_for_non_decode_steps": False}, False)])
def test_the_settings_reach_the_rank(one_rank, checkpoints, engine, captures):
    assert one_rank.run(built_with, str(checkpoints["qwen3"]), engine) == [(captures, 7, 0.5)]
