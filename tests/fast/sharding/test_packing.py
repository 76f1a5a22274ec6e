"""Sequence packing: binning, padding, the zigzag split for context parallelism, and per-token columns."""

from __future__ import annotations

from itertools import batched
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from megatron_rollout.sharding.packing import (
    first_fit_decreasing,
    pack_sequences,
    packing_problems,
    schedule_micro_batches,
    sequence_length_factor,
    zigzag_indices,
)

LENGTHS = st.lists(st.integers(1, 60), max_size=40)


def plain_first_fit_decreasing(lengths: list[int], budget: int) -> list[list[int]]:
    """Pack with the textbook algorithm, as a reference."""
    bins: list[list[int]] = []
    for i in sorted(range(len(lengths)), key=lambda i: (-lengths[i], i)):
        for members in bins:
            if sum(lengths[j] for j in members) + lengths[i] <= budget:
                members.append(i)
                break
        else:
            bins.append([i])
    return [sorted(members) for members in bins]


@settings(deadline=None)
@given(LENGTHS, st.integers(1, 100))
def test_bins_match_reference_first_fit_decreasing(lengths, budget):
    bins = first_fit_decreasing(lengths, budget)
    assert bins == plain_first_fit_decreasing(lengths, budget)
    assert sorted(i for members in bins for i in members) == list(range(len(lengths)))
    assert all(len(members) == 1 or sum(lengths[i] for i in members) <= budget for members in bins)


def test_static_micro_batches():
    """249 samples in micro-batches of two give 125 micro-batches, one of which has a single sample."""
    (mine,) = schedule_micro_batches([list(rows) for rows in batched(range(249), 2)], [5] * 249)
    assert sorted(map(len, mine)) == [1] + [2] * 124


def test_a_sequence_over_the_budget_gets_its_own_bin():
    assert first_fit_decreasing([7, 7, 9, 1], 8) == [[2], [0, 3], [1]]


def test_empty_input_gives_no_bins():
    assert first_fit_decreasing([], 8) == []


def test_bad_bins_are_rejected_in_one_error():
    with pytest.raises(ValueError, match=r"token budget must be >= 1, got 0; sequence 1 has no token"):
        first_fit_decreasing([3, 0], 0)


@pytest.mark.parametrize(
    ("tp", "cp", "sp", "factor"),
    [(1, 1, False, 1), (4, 1, False, 1), (4, 1, True, 4), (4, 2, True, 16), (4, 2, False, 4)],
)
def test_sequence_length_factor(tp, cp, sp, factor):
    assert sequence_length_factor(tp, cp, sp) == factor


def problems_of(**options: Any) -> list[str]:
    layout = dict(tensor_model_parallel_size=1, pipeline_model_parallel_size=1, context_parallel_size=1)
    batches = dict(use_dynamic_batch_size=False, max_tokens_per_gpu=None, make_sequence_length_divisible_by=None)
    defaults = dict(trainer_cell_size=1, sequence_parallel=False, qkv_format="thd")
    return packing_problems(SimpleNamespace(**(layout | batches | defaults | options)))


def test_valid_layouts():
    two_by_two: dict[str, Any] = dict(tensor_model_parallel_size=2, context_parallel_size=2, sequence_parallel=True)
    dynamic: dict[str, Any] = dict(use_dynamic_batch_size=True, max_tokens_per_gpu=64)
    assert problems_of() == problems_of(trainer_cell_size=8, **two_by_two) == []
    assert problems_of(trainer_cell_size=8, make_sequence_length_divisible_by=16, **two_by_two) == []
    assert problems_of(trainer_cell_size=2, pipeline_model_parallel_size=2, **dynamic) == []
    assert problems_of(qkv_format="bshd", **dynamic) == []


def test_all_violations_are_found_at_once():
    problems = problems_of(
        trainer_cell_size=6,
        tensor_model_parallel_size=2,
        pipeline_model_parallel_size=2,
        context_parallel_size=2,
        sequence_parallel=True,
        qkv_format="bshd",
        use_dynamic_batch_size=True,
        make_sequence_length_divisible_by=4,
    )
    text = "; ".join(problems)
    assert "world size 6 of a cell is not divisible by TP*PP*CP = 2*2*2 = 8" in text
    assert "--make-sequence-length-divisible-by 4 is not a multiple of the factor 8" in text
    assert "--context-parallel-size 2 needs packing" in text
    assert "--use-dynamic-batch-size needs --max-tokens-per-gpu" in text


def test_a_budget_below_the_shortest_sequence_is_rejected():
    (problem,) = problems_of(trainer_cell_size=2, context_parallel_size=2, max_tokens_per_gpu=1)
    assert "--max-tokens-per-gpu 1 times CP 2 is below" in problem and "4 tokens" in problem


# --- zigzag ----------------------------------------------------------------------------------------------------------


def test_zigzag_indices_match_the_definition():
    """Rank r holds chunks r and 2·CP-1-r of each sequence."""
    assert zigzag_indices([8, 4], 2, 0).tolist() == [0, 1, 6, 7, 8, 11]
    assert zigzag_indices([8, 4], 2, 1).tolist() == [2, 3, 4, 5, 9, 10]
    assert zigzag_indices([4, 2], 1, 0).tolist() == [0, 1, 2, 3, 4, 5]


def inverse(lengths, cp):
    """Return the indices that restore a pack from the concatenated parts of all ranks."""
    return torch.cat([zigzag_indices(lengths, cp, r) for r in range(cp)]).argsort()


@settings(deadline=None)
@given(st.lists(st.integers(0, 6), min_size=1, max_size=6), st.integers(1, 5))
def test_zigzag_inverse_is_exact(units, cp):
    lengths = [2 * cp * u for u in units]
    full = torch.randn(sum(lengths))
    parts = [full[zigzag_indices(lengths, cp, r)] for r in range(cp)]
    assert {len(p) for p in parts} == {sum(lengths) // cp}
    assert torch.equal(torch.cat(parts)[inverse(lengths, cp)], full)


def test_zigzag_rejects_indivisible_lengths():
    with pytest.raises(ValueError, match=r"padded length 6 of sequence 1 is not divisible by 2\*CP = 4"):
        zigzag_indices([8, 6], 2, 0)


# --- packs -----------------------------------------------------------------------------------------------------------


def unpack(pack, packed):
    """Split `packed` [1, T, ...] into the unpadded tokens [L, ...] of each sequence."""
    return [packed[0, start : start + length] for _, start, length in pack.spans()]


def test_pack_keeps_real_and_padded_lengths_apart():
    (pack,) = pack_sequences([[5, 6, 7], [1, 2, 3, 4, 5], [8, 9]], [[0, 1, 2]], multiple_of=4)
    assert pack.input_ids.tolist() == [[5, 6, 7, 0, 1, 2, 3, 4, 5, 0, 0, 0, 8, 9, 0, 0]]
    assert pack.position_ids.tolist() == [[0, 1, 2, 0, 0, 1, 2, 3, 4, 0, 0, 0, 0, 1, 0, 0]]
    assert (pack.total_length, pack.lengths, pack.padded_lengths) == (16, (3, 5, 2), (4, 8, 4))
    assert [x.tolist() for x in unpack(pack, pack.input_ids)] == [[5, 6, 7], [1, 2, 3, 4, 5], [8, 9]]


def test_attention_kwargs_match_megatron_core():
    from megatron.core.packed_seq_params import PackedSeqParams

    (pack,) = pack_sequences([[5, 6, 7], [1, 2, 3, 4, 5]], [[0, 1]], multiple_of=4)
    params = PackedSeqParams(**pack.attention_kwargs())
    assert (params.qkv_format, params.max_seqlen_q, params.max_seqlen_kv) == ("thd", 8, 8)
    assert params.cu_seqlens_q.tolist() == params.cu_seqlens_kv.tolist() == [0, 3, 8]
    assert params.cu_seqlens_q_padded.tolist() == params.cu_seqlens_kv_padded.tolist() == [0, 4, 12]
    assert params.cu_seqlens_q.dtype == params.cu_seqlens_q_padded.dtype == torch.int32


@settings(max_examples=60, deadline=None)
@given(LENGTHS, st.integers(1, 120), st.sampled_from([1, 2, 3]), st.booleans(), st.booleans())
def test_packs_round_trip_for_any_binning(lengths, budget, cp, sequence_parallel, alike):
    factor = sequence_length_factor(2, cp, sequence_parallel)
    tokens = [torch.randint(0, 1000, (n,)) for n in lengths]
    bins = first_fit_decreasing(lengths, budget)
    packs = pack_sequences(tokens, bins, multiple_of=factor, pad_sequences_alike=alike)
    assert len(packs) == len(bins)
    for pack in packs:
        assert pack.input_ids.shape == (1, pack.total_length) and pack.total_length >= factor
        assert all(n % factor == 0 for n in pack.padded_lengths)
        assert not alike or len(pack.as_rows(pack.input_ids)) == len(pack.rows)
        parts = [pack.local(pack.input_ids, cp, r) for r in range(cp)]
        restored = torch.cat(parts, 1)[:, inverse(pack.padded_lengths, cp)] if cp > 1 else parts[0]
        assert torch.equal(restored, pack.input_ids)
        assert all(torch.equal(real, tokens[row]) for row, real in zip(pack.rows, unpack(pack, restored), strict=True))


def test_response_columns_are_at_predictor_positions():
    tokens = [[1, 2, 3, 4, 5], [6, 7], [8, 9, 10]]
    responses = [torch.tensor([30.0, 40.0, 50.0]), torch.zeros(0), torch.tensor([90.0, 100.0])]
    (pack,) = pack_sequences(tokens, [[0, 1, 2]], multiple_of=4)
    packed = pack.pack_response(responses, fill=-1.0)
    assert packed.tolist() == [[-1, 30, 40, 50, -1, -1, -1, -1, -1, -1, -1, -1, 90, 100, -1, -1]]
    predicted = torch.where(packed > 0, pack.input_ids.roll(-1) * 10.0, -1.0)
    assert torch.equal(predicted, packed)
    assert [x.tolist() for x in pack.unpack_response(packed, [3, 0, 2])] == [x.tolist() for x in responses]


def test_a_response_without_a_prompt_is_rejected():
    (pack,) = pack_sequences([[1, 2], [3, 4, 5]], [[0, 1]])
    with pytest.raises(ValueError, match="row 0: a response of 2 tokens in a sequence of 2"):
        pack.pack_response([torch.ones(2), torch.ones(1)])


def test_an_empty_bin_gives_a_pack_of_padding():
    (pack,) = pack_sequences([], [[]], multiple_of=8)
    assert pack.input_ids.tolist() == [[0] * 8]
    arguments = pack.attention_kwargs()
    assert (arguments["cu_seqlens_q"].tolist(), arguments["cu_seqlens_q_padded"].tolist()) == ([0, 0], [0, 8])
    assert unpack(pack, pack.input_ids) == []
    assert pack.pack_response([]).tolist() == [[0.0] * 8]
    assert pack.local(pack.input_ids, 2, 1).shape == (1, 4)


def test_sequence_without_tokens_is_rejected():
    with pytest.raises(ValueError, match="row 1 has no token"):
        pack_sequences([[1], []], [[0, 1]])


def test_columns_keep_dtype_trailing_dimensions_and_gradient():
    (pack,) = pack_sequences([[1, 2, 3], [4, 5]], [[0, 1]], multiple_of=4)
    raw = torch.randn(1, pack.total_length, 2, dtype=torch.float64, requires_grad=True)
    parts = pack.unpack_response(raw, [2, 1])
    assert [tuple(p.shape) for p in parts] == [(2, 2), (1, 2)]
    predicts = torch.tensor([1, 1, 0, 0, 1, 0, 0, 0])
    assert torch.equal(pack.pack_response(parts).detach(), raw.detach() * predicts[:, None])
    sum(p.sum() for p in parts).backward()
    assert torch.equal(raw.grad[0, :, 0], predicts.double())
