"""Translation of NeMo RL policy configurations, and constructor validation."""

from __future__ import annotations

import copy
import logging
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from config_support import CP, PP, TP, problems_of
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.config.flags import ConfigError
from megatron_rollout.config.rollout import LayoutConfig, RolloutConfig, rollout_spec
from megatron_rollout.model.hub import local_checkpoint
from megatron_rollout.nemo_rl import MegatronGeneration
from megatron_rollout.nemo_rl.setup import (
    effective_megatron_cfg,
    layout_of,
    merged_megatron_cfg,
    nvlink_domain_span,
    rollout_config,
    sampling_of,
    validate_settings,
)

TRAIN = LayoutConfig()


# -- layouts --------------------------------------------------------------------------------------------------


def layouts(train: dict[str, Any], generation: Any = None, colocated: bool = False) -> dict[str, Any]:
    return {
        "megatron_cfg": {"enabled": True, CP: 1, "optimizer": {"lr": 1e-6}} | train,
        "generation": {"colocated": {"enabled": colocated}, "mcore_generation_config": generation or {}},
    }


def test_merged_configuration_generates_without_cp_and_checkpointing() -> None:
    config = layouts({TP: 4, CP: 2, "activation_checkpointing": True}, {TP: 2, "max_tokens": 99})
    merged = merged_megatron_cfg(config)
    assert (merged[TP], merged[CP], merged["activation_checkpointing"], merged["max_tokens"]) == (2, 1, False, 99)


@pytest.mark.parametrize("colocated", [True, False])
def test_explicit_generation_cp_is_rejected(colocated: bool) -> None:
    config = layouts({TP: 2}, {CP: 2, PP: 0}, colocated)
    problems = problems_of(effective_megatron_cfg, config)
    assert "context_parallel_size must be 1" in problems[0] and "got 2" in problems[0]
    assert "--pipeline-model-parallel-size must be an integer >= 1" in problems[1]  # Both problems are reported.


@pytest.mark.parametrize(("tp", "ep", "etp", "ranks"), [(2, 2, 1, 2), (4, 2, None, 4), (2, 8, 1, 8), (1, 2, 2, 4)])
def test_a_cell_has_at_least_the_ranks_that_share_the_experts(tp, ep, etp, ranks) -> None:
    config = layouts({TP: tp}, {"expert_model_parallel_size": ep, "expert_tensor_parallel_size": etp})
    own = rollout_config(config, device="cpu", world_size=8)
    assert (own.layout.tensor_model_parallel_size, own.num_cells) == (ranks, 8 // ranks)
    cluster = SimpleNamespace(world_size=lambda: 8)  # As in NeMo RL, this is a method.
    assert MegatronGeneration.frontend_ranks(cluster, config) == list(range(0, 8, ranks))


def test_the_experts_of_a_colocated_trainer_count_for_the_nvlink_domain() -> None:
    config = layouts({TP: 2, "expert_model_parallel_size": 8}, {"expert_model_parallel_size": 4}, colocated=True)
    assert MegatronGeneration.nvlink_domain_span(config) == 8


def test_the_engine_takes_max_model_len_and_an_automatic_number_of_graphs() -> None:
    config = layouts({}, {"max_model_len": 96, "num_cuda_graphs": -1}) | {"max_total_sequence_length": 128}
    engine = rollout_config(config, device="cpu", world_size=1).engine
    assert (engine.max_sequence_length, engine.num_cuda_graphs) == (96, None)


def test_the_master_configuration_may_be_a_pydantic_model() -> None:
    class Section(BaseModel, extra="allow"):
        pass

    async_rl = Section(recompute_kv_cache_after_weight_updates=True)
    MegatronGeneration.validate_settings(
        Section(policy=layouts({}, {"kv_cache_management_mode": "recompute"}), async_rl=async_rl)
    )
    with pytest.raises(ConfigError, match="if and only if the mode is 'recompute'"):
        MegatronGeneration.validate_settings(Section(policy=layouts({}), async_rl=async_rl))
    policy = layouts({"fp4_cfg": Section(enabled=True)}) | {"router_replay": Section(enabled=False)}
    async_rl = Section(generation_fleet_health=Section(enabled=True))
    problems = problems_of(validate_settings, Section(policy=policy, async_rl=async_rl))
    assert [line.split()[0] for line in problems] == ["async_rl.generation_fleet_health", "policy.megatron_cfg.fp4_cfg"]


def test_what_the_cells_cannot_do_for_nemo_rl_is_refused(tmp_path) -> None:
    policy = SimpleNamespace(worker_group=SimpleNamespace(workers=[object()]))
    with pytest.raises(ConfigError, match="must extend RolloutWorker"):
        MegatronGeneration(layouts({}, colocated=True), policy=policy, hf_checkpoint=str(tmp_path))
    with pytest.raises(ConfigError, match="weights_path needs skip_weight_load"):
        MegatronGeneration(
            layouts({}), cluster=print, hf_checkpoint=str(tmp_path), weights_path="step_3/policy/weights"
        )
    with pytest.raises(ConfigError, match="so does pretrained_checkpoint"):
        config = layouts({}) | {"pretrained_checkpoint": {"path": "iter_0000003", "format": "megatron_lm"}}
        MegatronGeneration(config, cluster=print, hf_checkpoint=str(tmp_path))
    with pytest.raises(ValueError, match="no tokens would reach its partition 'staging'"):
        MegatronGeneration.setup_token_capture(None, {"enabled": True, "impl": "transfer_queue"}, "staging")


@pytest.mark.parametrize(
    ("train", "generation", "dedicated"),
    [
        ({TP: 2}, {}, False),
        ({TP: 2}, {TP: 2, "max_tokens": 5}, False),
        ({TP: 2}, {TP: 1}, True),
        ({PP: 2}, {PP: 1}, True),
        ({TP: 2, CP: 2}, {}, True),
        ({TP: 2, "sequence_parallel": True}, {"sequence_parallel": False}, False),
    ],
)
def test_which_layouts_need_a_dedicated_rollout_model(
    train: dict[str, Any], generation: dict[str, Any], dedicated: bool
) -> None:
    config = layouts(train, generation, colocated=True)
    merged = merged_megatron_cfg(config)
    assert effective_megatron_cfg(config) == (merged if dedicated else config["megatron_cfg"]) != {}
    config["generation"]["colocated"]["enabled"] = False
    assert effective_megatron_cfg(config) == merged


@given(colocated=st.booleans(), tp=st.sampled_from([1, 2]), train_cp=st.sampled_from([1, 2]))
def test_effective_megatron_cfg_returns_a_copy(colocated: bool, tp: int, train_cp: int) -> None:
    config = layouts({TP: 2, CP: train_cp}, {TP: tp}, colocated)
    before = copy.deepcopy(config)
    result = effective_megatron_cfg(config)
    result["optimizer"]["lr"] = 1.0
    result[TP] = 99
    assert config == before


def test_nvlink_span_covers_context_parallelism_and_both_layouts() -> None:
    assert nvlink_domain_span(layouts({TP: 8, CP: 2}, {TP: 2, PP: 2})) == 2
    assert nvlink_domain_span(layouts({TP: 4, CP: 2}, {TP: 2, PP: 2}, colocated=True)) == 8
    assert layout_of({TP: 2, CP: None}).span == 2
    tp2_cp2 = LayoutConfig(tensor_model_parallel_size=2, context_parallel_size=2)
    assert nvlink_domain_span(RolloutConfig(colocate=True, train_layout=tp2_cp2)) == 4
    assert nvlink_domain_span(RolloutConfig(train_layout=tp2_cp2)) == 1


# -- options --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("mode", "recompute", "ok"),
    [("persist", False, True), ("offload", False, True), ("recompute", True, True), (None, False, True)]
    + [("persist", True, False), ("recompute", False, False), ("bogus", False, False)],
)
def test_kv_mode_and_recompute_flag_must_agree(mode: str | None, recompute: bool, ok: bool) -> None:
    policy = layouts({}, {} if mode is None else {"kv_cache_management_mode": mode})
    settings = {"policy": policy, "async_rl": {"recompute_kv_cache_after_weight_updates": recompute}}
    if ok:
        validate_settings(settings)
        return
    [problem] = problems_of(validate_settings, settings)
    assert "kv_cache_management_mode" in problem and repr(mode) in problem


def test_validate_settings_requires_megatron_and_lists_all_problems() -> None:
    policy = {"generation": {"mcore_generation_config": {CP: 2}}}
    async_rl = {"recompute_kv_cache_after_weight_updates": True}
    problems = problems_of(validate_settings, {"policy": policy, "async_rl": async_rl})
    assert len(problems) == 3 and "megatron_cfg.enabled" in problems[0]


def policy_config(**generation: Any) -> dict[str, Any]:
    own = {"tensor_model_parallel_size": 2, "expose_http_server": True, "kv_cache_management_mode": "recompute"}
    return {
        "model_name": "a/model",
        "precision": "float32",
        "max_total_sequence_length": 512,
        "megatron_cfg": {"enabled": True, "tensor_model_parallel_size": 4, "context_parallel_size": 2},
        "generation": {"temperature": 0.7, "top_k": None, "stop_strings": ["END"], "max_new_tokens": 64}
        | {"colocated": {"enabled": False}, "mcore_generation_config": own}
        | generation,
    }


def test_dedicated_cells_from_a_policy_configuration() -> None:
    config = rollout_config(policy_config(), device="cpu", world_size=8)
    assert (config.num_cells, config.expose_http, config.colocate) == (4, True, False)
    spec = rollout_spec(config, "a/model")
    assert (spec.tp, spec.engine.dtype, spec.engine.max_sequence_length) == (2, "float32", 512)
    assert spec.engine.kv_cache_management_mode == "recompute"
    assert spec.load_weights and not spec.releasable_weights
    sampling = sampling_of(policy_config())
    assert (sampling.temperature, sampling.top_k, sampling.stop) == (0.7, -1, ("END",))
    assert sampling_of(policy_config(stop_strings="END")).stop == ("END",), "one string, not its letters"
    with pytest.raises(ConfigError, match="generation: temperature must be a finite number >= 0, got -1"):
        sampling_of(policy_config(temperature=-1))


def test_colocated_cells_get_their_weights_from_the_trainer() -> None:
    policy = policy_config(colocated={"enabled": True}, num_rollout_cells=2)
    config = rollout_config(policy, device="cpu", world_size=None)
    assert config.num_cells == 2 and config.dedicated_model
    spec = rollout_spec(config, "a/model")
    assert spec.releasable_weights and not spec.load_weights


def test_configured_refit_backend_reaches_the_cells() -> None:
    policy = policy_config(refit_transport="mcore")
    policy["generation"]["mcore_generation_config"]["refit_backend"] = "nccl"
    config = rollout_config(policy, device="cpu", world_size=2)
    assert (config.refit_transport, config.refit_backend) == ("mcore", "nccl")
    policy["generation"]["mcore_generation_config"]["refit_backend"] = "nvshmem"
    assert "refit_backend nvshmem is unsupported" in problems_of(rollout_config, policy, device="cpu", world_size=2)[0]


def test_ignored_options_are_named_in_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    config = policy_config()
    config["generation"]["mcore_generation_config"]["num_speculative_tokens"] = 2
    with caplog.at_level(logging.WARNING):
        rollout_config(config, device="cpu", world_size=8)
    assert "num_speculative_tokens have no effect" in caplog.text


FP8 = {"enabled": True, "fp8": "e4m3", "fp8_recipe": "mxfp8"}
OVERRIDES = "generation.mcore_generation_config"


@pytest.mark.parametrize(
    ("name", "on", "off"),
    [
        (f"{OVERRIDES}.fp8_cfg", FP8, FP8 | {"enabled": False}),
        (f"{OVERRIDES}.mamba_inference_ssm_states_dtype", "bfloat16", "float32"),
        (f"{OVERRIDES}.moe_router_group_topk", 2, None),
        (f"{OVERRIDES}.of_a_later_release", 1, 0),
        ("megatron_cfg.fp8_cfg", FP8, {"enabled": False}),
        ("megatron_cfg.zero_train_gen_mismatch", True, False),
        ("megatron_cfg.fp32_lm_head", True, False),
        ("megatron_cfg.peft", {"enabled": True, "dim": 8}, {"enabled": False, "dim": 8}),
        ("megatron_cfg.model_overrides", {"rotary_base": 10}, {}),
        ("megatron_cfg.moe_router_enable_expert_bias", False, True),
        ("generation.bad_words", ["a"], []),
        ("hf_config_overrides", {"rope_scaling": {"rope_type": "yarn"}}, {}),
        ("router_replay", {"enabled": True}, {"enabled": False}),
        ("quant_cfg", "NVFP4_DEFAULT_CFG", None),
    ],
)
def test_an_option_that_changes_the_numbers_is_refused_while_it_is_enabled(name: str, on: Any, off: Any) -> None:
    config = section = policy_config()
    *path, key = name.split(".")
    for part in path:
        section = section[part]
    section[key] = on
    [problem] = problems_of(MegatronGeneration, config, cluster=nobody)
    assert problem.startswith(f"policy.{name} is {on!r}, but the servers")
    section[key] = off
    own, plain = (rollout_config(one, device="cpu", world_size=2) for one in (config, policy_config()))
    assert own == plain


def test_generation_may_turn_off_what_only_the_trainer_uses() -> None:
    config = layouts({"fp8_cfg": FP8, "cuda_graph_impl": "none", "attention_backend": "fused"})
    assert f"or override it in policy.{OVERRIDES}" in problems_of(validate_settings, {"policy": config})[0]
    config["generation"]["mcore_generation_config"]["fp8_cfg"] = {"enabled": False}
    assert rollout_config(config, device="cpu", world_size=1).engine == EngineConfig.for_device("cpu")


# -- constructor ----------------------------------------------------------------------------------------------


def nobody(cell: int) -> list[Any]:
    raise AssertionError("no actor is made for a constructor that is refused")


@pytest.mark.parametrize(
    ("options", "arguments", "message"),
    [
        ({}, {}, "exactly one of cluster and policy must be given, got none"),
        ({}, {"cluster": nobody, "policy": nobody}, "exactly one of cluster and policy must be given, got both"),
        ({}, {"policy": nobody, "skip_weight_load": True}, "skip_weight_load needs cluster, because policy"),
        ({}, {"policy": nobody, "reserved_http_server_ports": {0: 1}}, "reserved_http_server_ports need cluster"),
        ({}, {"policy": nobody}, "colocate must be set"),
        ({"colocate": True, "train_layout": TRAIN}, {"cluster": nobody}, "colocate must not be set"),
        ({}, {"cluster": nobody, "processor": object()}, "processor must be a transformers processor"),
        ({}, {"cluster": nobody, "reserved_http_server_ports": {0: 1}}, "need expose_http"),
        (
            {"expose_http": True, "num_rollout_cells": 2},
            {"cluster": nobody, "reserved_http_server_ports": {0: 1, 3: 2}},
            "reserved_http_server_ports are for ranks [0, 3], the leaders are ranks [0, 1]",
        ),
    ],
)
def test_invalid_constructor_arguments_are_rejected(
    options: dict[str, Any], arguments: dict[str, Any], message: str
) -> None:
    assert any(message in line for line in problems_of(MegatronGeneration, RolloutConfig(**options), **arguments))


def test_all_constructor_problems_are_reported_together() -> None:
    config = RolloutConfig(engine=EngineConfig.for_device("cpu"))
    arguments: dict[str, Any] = dict(processor=object(), skip_weight_load=True, policy=nobody)
    text = "\n".join(problems_of(MegatronGeneration, config, **arguments))
    for part in ("no checkpoint", "processor", "skip_weight_load needs cluster", "colocate must be set"):
        assert part in text


def test_hub_name_resolves_from_the_local_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    repository = tmp_path / "models--Qwen--tiny"
    (repository / "refs").mkdir(parents=True)
    (repository / "refs" / "main").write_text("abc")
    (repository / "snapshots" / "abc").mkdir(parents=True)
    assert local_checkpoint("Qwen/tiny") == str(repository / "snapshots" / "abc")
    assert local_checkpoint(str(tmp_path)) == str(tmp_path)
    assert local_checkpoint("./not/there") == "./not/there", "whoever reads it says what is missing"
