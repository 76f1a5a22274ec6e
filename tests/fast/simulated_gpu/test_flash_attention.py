"""Steps beyond the largest graph call FlashAttention 4, the default on Hopper. A stand-in computes its definition."""

import random
import sys
from importlib.machinery import ModuleSpec
from types import SimpleNamespace
from unittest import mock

import on_simulated_gpu
import pytest
import torch
from megatron_ranks import build_rank, drain
from tiny_models import load_reference, logprobs, make_model

from megatron_rollout.types import GenerationRequest, SamplingParams


def _paged_attention(q, keys, values, *, cu_seqlens_q, seqused_k, page_table, softmax_scale, **_):
    """Like FlashAttention, leave the rows of no sequence undefined."""
    from torch.nn.attention.varlen import varlen_attn

    out = torch.empty_like(q)
    bounds = cu_seqlens_q.tolist()
    for start, stop, length, pages in zip(bounds[:-1], bounds[1:], seqused_k.tolist(), page_table, strict=True):
        k, v = (x[pages].flatten(0, 1)[:length] for x in (keys, values))
        ends = torch.tensor([[0, stop - start], [0, length]])
        out[start:stop] = varlen_attn(q[start:stop], k, v, *ends, scale=softmax_scale, window_size=(-1, 0))
    return out, None


def _generate(rank, world, checkpoint, options):
    """Long prompts arrive while other requests decode."""
    flash = mock.Mock(side_effect=_paged_attention)
    for name in ("flash_attn", "flash_attn.cute"):
        sys.modules[name] = SimpleNamespace(__spec__=ModuleSpec(name, None), flash_attn_varlen_func=flash)
    sizes = dict(block_size_tokens=64, max_sequence_length=500, max_tokens=2304, max_requests=12, num_cuda_graphs=2)
    with mock.patch("megatron.core.transformer.attention.HAVE_FA4", True):
        engine = build_rank(checkpoint, dtype="bfloat16", **sizes, **options).engine
    assert engine.attention_backend == "flash+decode"
    flash.reset_mock()
    rng = random.Random(0)
    for number in range(10):
        prompt = tuple(rng.choices(range(120), k=rng.randint(300, 400)))
        engine.add(GenerationRequest(str(number), prompt, SamplingParams(max_new_tokens=12, seed=number)))
        if number < 2:
            engine.step()
    outputs = list(drain(engine).values())
    assert flash.called
    return outputs


@pytest.mark.slow
@pytest.mark.parametrize(("family", "options"), [("qwen3", dict(speculative_algorithm="ngram")), ("olmo3", {})])
def test_logprobs_match_transformers(tmp_path, family, options):
    checkpoint = make_model(family, tmp_path, initializer_range=0.05)
    (outputs,) = on_simulated_gpu.run_ranks(_generate, 1, str(checkpoint), options)
    reference = load_reference(checkpoint)
    for output in outputs:
        exact = logprobs(reference, list(output.prompt_ids), list(output.output_ids))
        assert output.logprobs == pytest.approx(exact, abs=0.03)
