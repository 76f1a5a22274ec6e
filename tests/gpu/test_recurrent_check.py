"""A server of a recurrent model compares its decoding with its prefill when it starts."""

import importlib
import math

import pytest
import torch
from recurrent_layers import LAYERS

from benchmarks.shapes import write_config
from megatron_rollout.config import EngineConfig
from megatron_rollout.model.hf_config import read_architecture

DELTA, MAMBA = "qwen3.5-4-layers", "nemotron-5-layers"


def plant(monkeypatch, model, fault):
    """Call `fault` before each launch of the model's decoding kernel. It gets the launch's arguments by name."""
    module, name = ("gated_delta", "_delta_decode") if model == DELTA else ("mamba2", "_decode")
    kernel = getattr(importlib.import_module(f"megatron_rollout.kernels.{module}"), name)
    run = kernel.run

    def faulty(*given, **named):
        named |= dict(zip(kernel.arg_names, given, strict=False))
        fault(named)
        return run(**named)

    monkeypatch.setattr(kernel, "run", faulty)


def lose_the_ring(arguments):
    arguments["VALUES"].zero_()


def round_differently(arguments):
    arguments["SCALARS"] = arguments["SCALARS"] * (1 + 2**-23)


@pytest.mark.parametrize("drafts", [None, "ngram"])
@pytest.mark.parametrize("name", LAYERS)
def test_rounding_is_far_below_the_tolerance(world, name, drafts):
    from megatron_rollout.engine.recurrent_check import decoding_error

    config = EngineConfig.for_device("cuda", speculative_algorithm=drafts)
    error = decoding_error(LAYERS[name], config, tp=1)
    print(f"the error is {error:.1e}")
    assert error <= (0.01 if name.startswith("mamba") else 0)


@pytest.mark.parametrize("model", [DELTA, MAMBA])
def test_a_fault_in_decoding_stops_a_server_unless_the_check_is_off(make_rank, monkeypatch, model):
    plant(monkeypatch, model, lose_the_ring)
    with pytest.raises(RuntimeError, match=r"decoding differs from a prefill .* MEGATRON_ROLLOUT_RECURRENT_CHECK=0"):
        make_rank(model, num_cuda_graphs=1)
    monkeypatch.setenv("MEGATRON_ROLLOUT_RECURRENT_CHECK", "0")
    assert make_rank(model, num_cuda_graphs=1).engine.built


def test_a_nan_counts_as_a_difference(make_rank, monkeypatch):
    plant(monkeypatch, DELTA, lambda arguments: arguments["DECAYS"].fill_(math.nan))
    with pytest.raises(RuntimeError, match="by nan"):
        make_rank(DELTA, num_cuda_graphs=1)


def test_one_bit_stops_only_a_server_with_true_on_policy(make_rank, monkeypatch):
    plant(monkeypatch, DELTA, round_differently)
    assert make_rank(DELTA, num_cuda_graphs=1).engine.built
    monkeypatch.setenv("MEGATRON_ROLLOUT_RECURRENT_CHECK", "0")
    with pytest.raises(RuntimeError, match="--true-on-policy: decoding differs from a prefill"):
        make_rank(DELTA, num_cuda_graphs=1, true_on_policy=True)


def test_processes_with_any_number_of_heads_agree_unless_their_recurrence_differs(world, tmp_path, monkeypatch):
    from megatron_rollout.kernels.gated_delta import _delta_prefill
    from megatron_rollout.model.exact.agreement import require_same_bits
    from megatron_rollout.model.exact.probe import fingerprint

    a = read_architecture(write_config(DELTA, tmp_path))
    whole, *shards = (fingerprint(a, torch.bfloat16, tp=tp) for tp in (1, 2, 4, 8) if tp <= a.delta.key_heads)
    assert shards and all(shard == whole for shard in shards)
    run = _delta_prefill.run
    monkeypatch.setattr(
        _delta_prefill, "run", lambda x, scalars, *rest, **named: run(x, scalars * (1 + 2**-23), *rest, **named)
    )
    with pytest.raises(RuntimeError, match=r"different results for the same test batch \(recurrence\)"):
        require_same_bits("a server", whole, "a trainer", fingerprint(a, torch.bfloat16, tp=2))
