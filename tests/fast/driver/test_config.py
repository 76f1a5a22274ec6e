"""Validation of model, layout, engine and rollout configuration."""

from __future__ import annotations

import json
import subprocess
import sys
from argparse import Namespace
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from config_support import PP, TP, problems_of

from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.config.rollout import LayoutConfig, RolloutConfig, Timeouts
from megatron_rollout.model.architecture import GatedDeltaNetConfig
from megatron_rollout.model.hf_config import architecture_from_config, read_architecture
from megatron_rollout.serve import args as serve_args

TRAIN = LayoutConfig()


# -- model ----------------------------------------------------------------------------------------------------


def test_all_eos_token_ids_are_read(tmp_path: Path) -> None:
    """Chat models list a second EOS token in generation_config.json."""
    config = dict(model_type="qwen2", num_hidden_layers=1, hidden_size=8, intermediate_size=8, num_attention_heads=1)
    (tmp_path / "config.json").write_text(
        json.dumps(config | {"num_key_value_heads": 1, "vocab_size": 9, "eos_token_id": 5})
    )
    assert read_architecture(tmp_path).eos_token_ids == (5,)
    (tmp_path / "generation_config.json").write_text(json.dumps({"eos_token_id": [7, 5]}))
    assert read_architecture(tmp_path).eos_token_ids == (5, 7)


def test_kimi_k2_is_built_as_deepseek_v3() -> None:
    """The values come from Kimi-K2-Instruct's config.json, in which YaRN's two betas are equal."""
    latent = dict(q_lora_rank=1536, kv_lora_rank=512, qk_nope_head_dim=128, qk_rope_head_dim=64, v_head_dim=128)
    yarn = dict(type="yarn", factor=32.0, original_max_position_embeddings=4096, beta_fast=1.0, beta_slow=1.0)
    experts = dict(n_routed_experts=384, n_shared_experts=1, num_experts_per_tok=8, moe_intermediate_size=2048)
    sizes = dict(num_hidden_layers=61, hidden_size=7168, intermediate_size=18432, num_attention_heads=64)
    kimi = architecture_from_config(
        latent
        | experts
        | sizes
        | dict(model_type="kimi_k2", vocab_size=163840, n_group=1, topk_group=1, first_k_dense_replace=1)
        | dict(rope_scaling=yarn | dict(mscale=1.0, mscale_all_dim=1.0), quantization_config=dict(quant_method="fp8"))
    )
    assert serve_args.layout(kimi, tp=16, pp=1) == (16, 1)
    assert serve_args.layout(replace(kimi, num_heads=20, num_kv_heads=20), tp=8, pp=1) == (4, 2), "of 61 layers"
    assert kimi.experts is not None and len(kimi.experts.layers) == 60


QWEN3_4B = architecture_from_config(
    dict(model_type="qwen3", num_hidden_layers=36, hidden_size=2560, intermediate_size=9728, vocab_size=151936)
    | dict(num_attention_heads=32, num_key_value_heads=8, head_dim=128, tie_word_embeddings=True)
)


def test_every_layer_is_in_one_stage():
    for pp in range(1, 37):
        stages = QWEN3_4B.stages(pp)
        assert [layer for stage in stages for layer in stage] == list(range(36))
        assert len(stages) == pp and all(stages) and len({len(stage) for stage in stages[1:-1]}) <= 1


def test_every_stage_of_a_server_has_attention():
    layers = frozenset(layer for layer in range(24) if layer % 4 != 3)
    delta = GatedDeltaNetConfig(layers=layers, key_heads=16, value_heads=16, key=128, value=128, window=4)
    assert serve_args.layout(replace(QWEN3_4B, num_layers=24), tp=7, pp=1) == (1, 7)
    with pytest.raises(ValueError, match="7 GPUs per server do not divide this model; 6 would"):
        serve_args.layout(replace(QWEN3_4B, num_layers=24, delta=delta), tp=7, pp=1)


# With 8 stages, the fullest is one with 3 layers and the embedding.
@pytest.mark.parametrize(("pp", "parameters"), [(1, 4.022e9), (8, 3 * 100.93e6 + 388.96e6)])
def test_weights_and_kv_cache_take_the_static_fraction(pp, parameters):
    args = Namespace(mem_fraction_static=0.9)
    cache = serve_args._kv_cache_gb(args, QWEN3_4B, 1, pp, 150 * 10**9) * 2**30
    assert cache + 2 * parameters == pytest.approx(135e9, rel=1e-4)


def test_a_gpu_server_reports_what_fits_and_rejects_what_does_not(monkeypatch, capsys, tmp_path):
    (tmp_path / "config.json").write_text("{}")  # The server reads the quantization from it.
    monkeypatch.setattr("megatron_rollout.runtime.device.on_gpu", lambda: True)
    monkeypatch.setattr("megatron_rollout.runtime.device.total_memory", lambda: 24 * 2**30)
    monkeypatch.setattr(serve_args, "read_architecture", lambda _: QWEN3_4B)

    def spec(flags):
        argv = ["--model", str(tmp_path), "--context-length", "8192", *flags.split()]
        return serve_args.make_spec(serve_args.parser().parse_args(argv))

    assert spec("--rollout-kv-cache-gb 9").engine.max_requests == 128
    assert "7.5 GiB of weights and 9.0 GiB of cache. That is 65,472 tokens, or 7 samples" in capsys.readouterr().err
    with pytest.raises(ValueError, match="KV cache of 20 GB .* --tp-size 2 --pp-size 1 would fit"):
        spec("")
    with pytest.raises(ValueError, match="0.3 of 26 GB leaves none .* --tp-size 2 --pp-size 1 would fit"):
        spec("--mem-fraction-static 0.3")


# -- layout and engine ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({TP: 0}, "--tensor-model-parallel-size must be an integer >= 1, got 0"),
        ({PP: True}, "--pipeline-model-parallel-size must be an integer >= 1, got True"),
    ],
)
def test_invalid_layouts_are_rejected(options: dict[str, Any], message: str) -> None:
    [problem] = problems_of(LayoutConfig, **options)
    assert message in problem


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"max_sequence_length": 0}, "max_sequence_length must be an integer >= 1, got 0"),
        ({"buffer_size_gb": float("nan")}, "buffer_size_gb must be a finite number > 0, got nan"),
        ({"kv_cache_management_mode": "keep"}, "kv_cache_management_mode must be one of"),
        ({"attention_backend": "xformers"}, "attention_backend must be one of"),
        ({"dtype": "float16"}, "dtype must be one of"),
        ({"max_tokens": 100, "max_sequence_length": 50}, "max_tokens 100 is below max_requests 256"),
        ({"cuda_graph_impl": "full"}, "cuda_graph_impl must be one of"),
        ({"true_on_policy": True, "block_size_tokens": 32}, "a block_size_tokens divisible by 64, got 32"),
        ({"deterministic": True, "enable_prefix_caching": True}, "deterministic excludes enable_prefix_caching"),
    ],
)
def test_invalid_engine_settings_are_rejected(options: dict[str, Any], message: str) -> None:
    [problem] = problems_of(EngineConfig, **options)
    assert message in problem


def test_engine_defaults_per_device() -> None:
    gpu, cpu = EngineConfig.for_device("cuda"), EngineConfig.for_device("cpu", max_requests=8)
    assert (gpu.cuda_graph_impl, gpu.dtype) == ("local", "bfloat16")
    assert (cpu.dtype, cpu.max_requests) == ("float32", 8)
    assert gpu == EngineConfig() and gpu.max_tokens == 8192
    assert EngineConfig(max_sequence_length=40000).max_tokens == 8192
    assert "device must be one of" in problems_of(EngineConfig.for_device, "tpu")[0]


def test_every_violation_in_a_config_section_is_listed() -> None:
    assert len(problems_of(EngineConfig, max_requests=0, dtype="int8", buffer_size_gb=-1, attention_backend="x")) == 4
    assert problems_of(Timeouts, refit_s=0, start_s=float("inf")) == [
        "timeouts.start_s must be a finite number > 0, got inf",
        "timeouts.refit_s must be a finite number > 0, got 0",
    ]


# -- the whole configuration ----------------------------------------------------------------------------------


def test_number_of_cells_from_gpus_or_as_given() -> None:
    layout = LayoutConfig(tensor_model_parallel_size=2, pipeline_model_parallel_size=2)
    assert RolloutConfig(layout=layout, rollout_num_gpus=16).num_cells == 4
    assert RolloutConfig(layout=layout, num_rollout_cells=3).ranks_per_cell == 4
    assert RolloutConfig(layout=layout, rollout_num_gpus=8, num_rollout_cells=2).num_cells == 2
    assert RolloutConfig().num_cells == 1


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"rollout_num_gpus": 6}, "--rollout-num-gpus 6 is not divisible by the 4 ranks of a server (TP 2 * PP"),
        (
            {"rollout_num_gpus": 8, "num_rollout_cells": 3},
            "--num-rollout-cells 3 of 4 ranks need 12 GPUs, --rollout-num-gpus is 8",
        ),
        ({"num_rollout_cells": 0}, "--num-rollout-cells must be an integer >= 1, got 0"),
        ({"engine": EngineConfig(max_requests=7)}, "max_requests 7 is not divisible by --tensor-model-parallel-size 2"),
        ({"refit_transport": "carrier-pigeon"}, "refit_transport must be one of"),
        ({"refit_transport": "mcore", "refit_backend": "mpi"}, "refit_backend must be one of ['gloo', 'nccl'], got"),
        ({"refit_transport": "mcore"}, "refit_transport mcore needs refit_backend"),
        ({"refit_transport": "mcore", "refit_backend": "nvshmem"}, "refit_backend nvshmem is unsupported"),
        ({"refit_backend": "gloo"}, "refit_backend gloo is only for refit_transport reshard or mcore, which is No"),
        ({"expose_http": True, "host": "0.0.0.0"}, "--host 0.0.0.0 is not a loopback address, so a token is required"),
        ({"max_failed_fraction": 1.5}, "--max-failed-fraction must be in [0, 1], got 1.5"),
        ({"colocate": True}, "--colocate needs the trainer's layout"),
        ({"colocate": True, "train_layout": TRAIN, "skip_weight_load": True}, "skip_weight_load excludes --colocate"),
        (
            {"colocate": True, "train_layout": TRAIN, "refit_transport": "nccl_reshard"},
            "refit_transport nccl_reshard is for separate processes",
        ),
    ],
)
def test_invalid_rollout_configs_are_rejected(options: dict[str, Any], message: str) -> None:
    layout = LayoutConfig(tensor_model_parallel_size=2, pipeline_model_parallel_size=2)
    [problem] = problems_of(RolloutConfig, **{"layout": layout} | options)
    assert message in problem


def test_all_violations_come_in_one_error() -> None:
    problems = problems_of(
        RolloutConfig,
        layout=LayoutConfig(context_parallel_size=2),
        refit_backend="gloo",
        max_failed_fraction=-1,
        expose_http=True,
        host="::",
    )
    assert len(problems) == 4
    assert "--rollout-context-parallel-size 2: generation has no context parallelism" in problems[0]


def test_colocated_cells_share_the_trainers_model_only_in_its_layout() -> None:
    tp2, tp2_cp2 = LayoutConfig(2), LayoutConfig(tensor_model_parallel_size=2, context_parallel_size=2)
    assert not RolloutConfig(colocate=True, layout=tp2, train_layout=tp2).dedicated_model
    assert RolloutConfig(colocate=True, train_layout=tp2).dedicated_model
    assert RolloutConfig(colocate=True, layout=tp2, train_layout=tp2_cp2).dedicated_model
    assert RolloutConfig().dedicated_model


def test_config_does_not_reveal_the_token() -> None:
    assert "hunter2" not in repr(RolloutConfig(expose_http=True, token="hunter2"))


def test_configuration_imports_neither_ray_nor_torch() -> None:
    code = "import megatron_rollout.config.rollout, megatron_rollout.nemo_rl.setup, megatron_rollout.driver.dispatch, sys; "
    code += "print([name for name in ('ray', 'torch', 'megatron.core') if name in sys.modules])"
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert (run.returncode, run.stdout.strip()) == (0, "[]"), run.stderr
