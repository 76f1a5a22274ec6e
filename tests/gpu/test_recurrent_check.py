"""A server of a recurrent model compares its kernels with torch when it starts."""

import functools
import importlib.util
import math

import pytest
import torch
from mutated_kernels import plant_in_source
from recurrent_layers import LAYERS

from benchmarks.shapes import write_config
from megatron_rollout.config.engine import EngineConfig
from megatron_rollout.model.hf_config import read_architecture
from megatron_rollout.model.recurrent_config import GatedDeltaNetConfig, Mamba2Config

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


def measure(sizes, directory, **settings):
    """Return the check's errors for a layer of `sizes`."""
    from megatron.core.process_groups_config import ProcessGroupCollection

    from megatron_rollout.engine.recurrent_check import recurrence_errors
    from megatron_rollout.model.build import transformer_config
    from megatron_rollout.model.layers.gated_delta import GatedDelta
    from megatron_rollout.model.layers.mamba2 import Mamba2

    engine = EngineConfig.for_device("cuda", **settings)
    config = transformer_config(read_architecture(write_config(DELTA, directory)), dtype=getattr(torch, engine.dtype))
    kind = Mamba2 if isinstance(sizes, Mamba2Config) else GatedDelta
    groups = ProcessGroupCollection.use_mpu_process_groups()
    layer = kind(delta=sizes, mamba=sizes, config=config, layer_number=1, pg_collection=groups)
    return recurrence_errors(layer, sizes, engine, tp=1)


#: With one narrow head, nothing averages out a token's rounding.
HEALTHY = LAYERS | {
    "delta-one-head": GatedDeltaNetConfig(frozenset({0}), 1, 1, 8, 8, 4),
    "mamba-one-head": Mamba2Config(frozenset({0}), 1, 8, 1, 8, 2, False),
}


@pytest.mark.parametrize("drafts", [None, "ngram"])
@pytest.mark.parametrize("name", HEALTHY)
def test_rounding_is_far_below_the_tolerance(world, tmp_path, name, drafts):
    errors = measure(HEALTHY[name], tmp_path, speculative_algorithm=drafts, true_on_policy=name.startswith("delta"))
    print(errors)
    assert 0 < errors.from_torch <= (0.01 if name in ("delta", "mamba") else 0.025) and errors.from_prefill == 0


@pytest.mark.parametrize("name", ["delta-odd", "mamba-odd"])
def test_tf32_does_not_reach_the_reference(world, tmp_path, request, name):
    request.addfinalizer(functools.partial(torch.set_float32_matmul_precision, torch.get_float32_matmul_precision()))
    torch.set_float32_matmul_precision("high")
    assert measure(LAYERS[name], tmp_path, dtype="float32").from_torch < 2e-5


#: The module, a text in it, and the replacement.
FAULTS = {
    "delta-updates": ("gated_delta", "k, update, decay, keys,", "k, update * 0, decay, keys,"),
    "delta-sums": ("gated_delta", "_row_sums(tl.sum(tl.reshape(", "_row_sums(tl.max(tl.reshape("),
    "delta-decay": ("gated_delta", "    state *= decay\n", ""),
    "delta-source": ("gated_delta", "real & (source >= 0)", "real & (source < -1)"),
    "delta-prefill-snapshot": ("gated_delta", "if i + 1 == after:", "if i == after:"),
    "delta-decode-snapshot": ("gated_delta", "(snapshot - slot) * (VALUE_HEADS * V * K)", "(snapshot - slot) * 0"),
    "mamba-step": ("mamba2", "return tl.maximum(x, 0.0) + tl.where(", "return tl.where("),
    "mamba-source": ("mamba2", "real & (source >= 0)", "real & (source < -1)"),
    "mamba-decode-snapshot": ("mamba2", "(snapshot - slot) * SLOT", "(snapshot - slot) * 0"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_in_a_kernel_is_above_the_tolerance(world, tmp_path, monkeypatch, fault):
    """Decoding and the prefill share some of these faults, and others show only after a hit in the prefix cache."""
    plant_in_source(monkeypatch, tmp_path, *FAULTS[fault])
    error = measure(LAYERS[fault.partition("-")[0]], tmp_path).from_torch
    print(f"the error is {error:.2f}")
    assert not error < 0.15


@pytest.mark.parametrize("model", [DELTA, MAMBA])
def test_a_fault_in_decoding_stops_a_server_unless_the_check_is_off(make_rank, monkeypatch, model):
    plant(monkeypatch, model, lose_the_ring)
    with pytest.raises(RuntimeError, match=r"kernels differ from torch .* MEGATRON_ROLLOUT_RECURRENT_CHECK=0"):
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
