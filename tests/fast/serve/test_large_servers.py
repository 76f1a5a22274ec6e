"""What a server of several GPUs estimates, warns about and inherits, judged without starting one."""

import argparse
import json
import re

import pytest
from megatron_ranks import build_rank

from megatron_rollout.config.flags import ConfigError
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.serve.args import make_spec, parse
from megatron_rollout.serve.attention_dp import group_tokens
from megatron_rollout.serve.memory import weight_bytes
from megatron_rollout.serve.rank_process import _rank_environment
from trainer_hooks.frameworks.options.args import add_launcher_arguments
from trainer_hooks.frameworks.servers.command import server_command

COMMON = dict(vocab_size=129280, max_position_embeddings=32768, rms_norm_eps=1e-6, rope_theta=1e4, hidden_act="silu")
DEEPSEEK = COMMON | dict(
    model_type="deepseek_v3", num_hidden_layers=61, hidden_size=7168, intermediate_size=18432, num_attention_heads=128,
    q_lora_rank=1536, kv_lora_rank=512, qk_nope_head_dim=128, qk_rope_head_dim=64, v_head_dim=128, n_routed_experts=256,
    num_experts_per_tok=8, moe_intermediate_size=2048, n_shared_experts=1, first_k_dense_replace=3, n_group=8,
    topk_group=4,
)  # fmt: skip
QWEN = COMMON | dict(
    model_type="qwen3_moe", num_hidden_layers=48, hidden_size=2048, intermediate_size=6144, num_attention_heads=32,
    num_key_value_heads=4, head_dim=128, num_experts=128, num_experts_per_tok=8, moe_intermediate_size=768,
)  # fmt: skip
DENSE = {key: value for key, value in QWEN.items() if "expert" not in key and "moe" not in key} | dict(
    model_type="qwen3"
)
INT4 = dict(quantization_config=dict(format="pack-quantized"))
NODES = "--dist-init-addr 127.0.0.1:1 --nnodes"


@pytest.fixture
def spec_on_h200(tmp_path, monkeypatch):
    monkeypatch.setattr("megatron_rollout.runtime.device.on_gpu", lambda: True)
    monkeypatch.setattr("megatron_rollout.runtime.device.total_memory", lambda: 139 * 2**30)

    def make(config, flags):
        (tmp_path / "config.json").write_text(json.dumps(config))
        return make_spec(parse(["--model-path", str(tmp_path), "--mem-fraction-static", "0.8", *flags.split()]))

    return make


@pytest.mark.parametrize(
    ("config", "flags", "said"),
    [
        (QWEN, "--tp 2", []),
        (QWEN, "--tp 8 --enable-torch-symm-mem", ["enable-torch-symm-mem has no effect", "small all-reduces use NCCL"]),
        (QWEN, "--tp 2 --dp 2 --enable-dp-attention", []),
        (QWEN, "--tp 8", ["small all-reduces use NCCL", "try megatron-rollout compare"]),
        (QWEN, "--tp 8 --dp 8 --enable-dp-attention", []),
        (
            QWEN,
            "--tp 8 --dp 8 --enable-dp-attention --deterministic",
            ["1/2 of the tokens", "try --rollout-num-gpus-per-engine 4."],
        ),
        (QWEN, "--tp 2 --pp 2", ["2 pipeline stages", "try --rollout-num-gpus-per-engine 2."]),
        (QWEN | INT4, "--tp 2", ["INT4", "an FP8 checkpoint"]),
        (
            DEEPSEEK,
            f"--tp 64 --dp 8 --enable-dp-attention {NODES} 8",
            ["sent to all nodes", "try --rollout-num-gpus-per-engine 16 --sglang-dp-size 2,"],
        ),
        (
            DEEPSEEK,
            f"--tp 64 --dp 8 --enable-dp-attention --deterministic {NODES} 8",
            [
                "TP 64 spans nodes",
                "1/8 of",
                "--rollout-num-gpus-per-engine 16 --rollout-pipeline-model-parallel-size 2",
            ],
        ),
        (DEEPSEEK, f"--tp 8 --pp 2 {NODES} 2", ["no better layout fits"]),
    ],
)
def test_a_slow_layout_is_named_with_a_better_one(spec_on_h200, caplog, config, flags, said):
    spec_on_h200(config, flags)
    assert ("slower than SGLang" in caplog.text) == bool(said)
    for words in said:
        assert words in caplog.text


@pytest.mark.parametrize(
    ("flags", "named"),
    [
        ("--enable-memory-saver --cuda-graph-backend-prefill disabled --disable-piecewise-cuda-graph", []),
        ("--watchdog-timeout 60 --max-running-requests 2048 --chunked-prefill-size -1", []),
        (f"--tp 2 {NODES} 2 --node-rank 1 --disable-cuda-graph", []),
        ("--disable-cuda-graph --disable-overlap-schedule", ["--disable-cuda-graph", "--disable-overlap-schedule"]),
        ("--cuda-graph-backend-decode disabled", ["--cuda-graph-backend-decode"]),
        (
            "--disable-prefill-cuda-graph --disable-radix-cache",
            ["--disable-prefill-cuda-graph", "--disable-radix-cache"],
        ),
        ("--enable-deterministic-inference", ["--enable-deterministic-inference"]),
        ("--max-running-requests 64 --chunked-prefill-size 512", ["--max-running-requests", "--chunked-prefill-size"]),
        ("--watchdog-timeout 3600", ["--watchdog-timeout"]),
    ],
)
def test_flags_that_cost_time_are_named_in_one_warning(spec_on_h200, caplog, flags, named):
    spec_on_h200(QWEN, flags)
    said = [re.findall(r"--[a-z-]+", line) for line in caplog.messages if line.startswith("These flags cost time")]
    assert said == [named] * bool(named)


@pytest.mark.parametrize(
    ("config", "flags", "sizes"),
    [
        (DEEPSEEK, "--tp 64 --dp 8", (8, 1024, 2048)),
        (QWEN, "--tp 8 --dp 2", (4, 1024, 4096)),
        (QWEN, "--tp 8 --dp 4 --max-running-requests 512 --chunked-prefill-size 4096", (2, 128, 1024)),
        (DEEPSEEK | dict(num_attention_heads=20), "--tp 32 --dp 8", (4, 1024, 2048)),  # TP 32 would not divide it.
    ],
)
def test_attention_dp_divides_the_ranks_and_the_limits(spec_on_h200, caplog, config, flags, sizes):
    spec = spec_on_h200(config, f"--enable-dp-attention {flags}")
    assert (spec.tp, spec.pp) == (int(flags.split()[1]), 1)
    assert (spec.attention_tp, spec.engine.max_requests, spec.engine.max_tokens) == sizes
    for name in ("--attn-dp-size", "--attention-data-parallel-size"):
        assert spec_on_h200(config, flags.replace("--dp", name)) == spec
    assert "no effect" not in caplog.text and "does not divide" not in caplog.text


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("config", "flags", "groups", "reason"),
    [
        (DENSE, "--tp 4", 4, "no experts"),
        (QWEN, "--tp 4", 3, "must divide --tp-size 4"),
        (QWEN, "--tp 4", 0, "must divide"),
        (QWEN, "--tp 1", 2, "must divide"),
        (QWEN, "--tp 4 --pp 2", 2, "pipeline stages"),
        (QWEN, "--tp 4 --rollout-pipeline-model-parallel-size 2", 2, "pipeline stages"),
        (QWEN, "--tp 4 --deterministic", 2, "deterministic"),
        (QWEN, "--tp 6", 3, "the 128 experts"),
        (DEEPSEEK | dict(num_attention_heads=20), "--tp 16", 2, "each group would have TP 8"),
        (DEEPSEEK, "--tp 16 --mem-fraction-static 0.7", 16, "none for a KV cache"),
        (QWEN, "--tp 4 --rollout-kv-cache-gb 1", 4, "tokens of the context of 32,768"),
    ],
)
def test_a_server_that_cannot_use_attention_dp_starts_without(spec_on_h200, caplog, config, flags, groups, reason):
    assert spec_on_h200(config, f"{flags} --enable-dp-attention --dp {groups}") == spec_on_h200(config, flags)
    assert f"--dp-size {groups} has no effect" in caplog.text and reason in caplog.text


def test_both_spellings_of_attention_dp_together(spec_on_h200, caplog):
    assert spec_on_h200(QWEN, "--tp 8 --enable-dp-attention --attn-dp-size 4").attention_dp == 4
    assert spec_on_h200(QWEN, "--tp 8 --enable-dp-attention --dp-size 2 --attn-dp-size 2").attention_dp == 2
    assert "no effect" not in caplog.text
    assert spec_on_h200(QWEN, "--tp 8 --enable-dp-attention --dp-size 2 --attn-dp-size 4").attention_dp == 2
    assert "--attn-dp-size 4 has no effect beside --dp-size 2" in caplog.text
    with pytest.raises(ConfigError, match="one replica"):
        spec_on_h200(QWEN, "--tp 8 --dp-size 2 --attn-dp-size 4")


def test_a_better_layout_is_suggested_in_the_users_spelling(spec_on_h200, caplog):
    spec_on_h200(DEEPSEEK, f"--tp 64 --attn-dp-size 8 {NODES} 8")
    assert "--sglang-attn-dp-size" in caplog.text and "--sglang-dp-size" not in caplog.text


WINDOWS = DENSE | dict(
    model_type="ministral", sliding_window=512, layer_types=["sliding_attention", "full_attention"] * 24
)


@pytest.mark.parametrize(
    ("config", "flags"),
    [(QWEN, "--tp 2"), (QWEN, "--tp 8 --attn-dp-size 4"), (DEEPSEEK, "--tp 32 --attn-dp-size 8"), (WINDOWS, "--tp 1")],
)
def test_max_total_tokens_shrinks_each_groups_cache_and_never_grows_it(spec_on_h200, config, flags):
    whole = spec_on_h200(config, flags)
    for text, tokens in (("320k", 320_000), ("20001", 20_032)):
        limited = spec_on_h200(config, f"{flags} --max-total-tokens {text}")
        assert (group_tokens(limited), limited.attention_dp) == (tokens, whole.attention_dp)
    assert spec_on_h200(config, f"{flags} --max-total-tokens 1G") == whole


@pytest.mark.parametrize(
    ("flags", "requests"),
    [("", 64), ("--max-running-requests 32", 32), ("--max-running-requests 512 --attn-dp-size 4", 16)],
)
def test_the_cap_on_running_requests_is_for_the_whole_server(spec_on_h200, flags, requests):
    assert spec_on_h200(QWEN, f"--tp 8 --max-running-requests-cap 64 {flags}").engine.max_requests == requests


def _held(rank, world, checkpoint, layout):
    return sum(2 * parameter.numel() for parameter in build_rank(checkpoint, **layout).model.parameters())


@pytest.mark.parametrize(("family", "tp", "pp"), [("deepseek_v3", 2, 1), ("qwen3-tied", 1, 2)])
def test_the_estimate_of_the_weights_is_that_of_the_fullest_rank(two_ranks, checkpoints, family, tp, pp):
    held = two_ranks.run(_held, str(checkpoints[family]), dict(tp=tp, pp=pp))
    assert weight_bytes(read_architecture(checkpoints[family]), tp, pp) == max(held)


def test_ranks_do_not_inherit_the_trainers_cuda_settings(monkeypatch):
    monkeypatch.setenv("CUDA_DEVICE_MAX_CONNECTIONS", "1")
    monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", "expandable_segments:True")
    monkeypatch.setenv("PYTORCH_ALLOC_CONF", "max_split_size_mb:2048, expandable_segments:True")
    monkeypatch.delenv("NCCL_GRAPH_REGISTER", raising=False)
    found = _rank_environment()
    assert "PYTORCH_CUDA_ALLOC_CONF" not in found and found["PYTORCH_ALLOC_CONF"] == "max_split_size_mb:2048"
    assert (found["CUDA_DEVICE_MAX_CONNECTIONS"], found["NCCL_GRAPH_REGISTER"]) == ("8", "0")
    monkeypatch.setenv("CUDA_DEVICE_MAX_CONNECTIONS", "32")
    assert _rank_environment()["CUDA_DEVICE_MAX_CONNECTIONS"] == "32"


@pytest.mark.parametrize(
    ("options", "discards"),
    [
        ({}, True),
        (dict(lora_rank=0, sglang_config=None), True),
        (dict(offload_rollout=False), False),
        (dict(lora_rank=8), False),
        (dict(sglang_config="models.yaml"), False),
        (dict(sglang_enable_weights_cpu_backup=True), False),
        (dict(debug_skip_weight_update=True), False),
    ],
)
def test_launchers_drop_the_copy_of_weights_that_will_be_replaced(checkpoints, options, discards):
    args = add_launcher_arguments(argparse.ArgumentParser()).parse_args(["--rollout-backend", "megatron"])
    vars(args).update({"offload_rollout": True} | options)
    command = server_command(args)
    flags = command[command.index("megatron_rollout.serve") + 1 :]
    spec = make_spec(parse([*flags, "--model-path", str(checkpoints["qwen3"]), "--enable-memory-saver"]))
    assert spec.discard_weights == discards
