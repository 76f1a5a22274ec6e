"""The table of attention implementations, and what a new entry needs."""

import pkgutil

import pytest
from megatron_ranks import build_rank, drain
from tiny_models import load_reference

from megatron_rollout.types import GenerationRequest, SamplingParams

CHUNK = 8


def _with_chunked_attention(rank, world, checkpoint):
    """Add a variant as docs/design/contributing.md describes. In it, a token sees only the keys of its own chunk."""
    from unittest import mock

    import torch

    from megatron_rollout.engine.attention import choose, dense
    from megatron_rollout.engine.cache.fp8 import read_places

    class ChunkedAttention(dense.DenseAttention):
        def attend(self, q):
            batch, out = self.context.batch, torch.zeros_like(q)
            size = self.context.config.block_size_tokens
            rows = torch.arange(len(batch.slots)).repeat_interleave(torch.from_numpy(batch.counts))
            for token, (row, position) in enumerate(zip(rows, batch.positions, strict=True)):
                seen = torch.arange(position // CHUNK * CHUNK, position + 1)
                places = self.context.table[row, seen // size] * size + seen % size
                k, v = (x.transpose(0, 1) for x in read_places((self.keys, self.values), self.scales, places, q.dtype))
                attended = torch.nn.functional.scaled_dot_product_attention(q[token, :, None], k, v, enable_gqa=True)
                out[token] = attended[:, 0]
            return out

    with (
        mock.patch.object(dense, "ChunkedAttention", ChunkedAttention, create=True),
        mock.patch.dict(choose.IMPLEMENTATIONS, chunked={"torch": "dense:ChunkedAttention"}),
        mock.patch.object(choose, "layer_type", lambda *_: "chunked"),
    ):
        engine = build_rank(checkpoint, max_tokens=16, max_requests=4).engine
        with pytest.raises(ValueError, match="'triton' has no kernels for chunked attention; use 'torch'"):
            choose.choose_attention(engine.architecture, 0, "triton")
    for length in (3, 21):
        engine.add(GenerationRequest(str(length), tuple(range(length)), SamplingParams(max_new_tokens=9, seed=1)))
    return list(drain(engine).values())


def test_a_new_variant_needs_only_its_class_and_a_row(one_rank, checkpoints):
    import torch

    (outputs,) = one_rank.run(_with_chunked_attention, str(checkpoints["qwen3"]))
    model = load_reference(checkpoints["qwen3"])
    for output in outputs:
        ids = torch.tensor([[*output.prompt_ids, *output.output_ids]])
        at = torch.arange(ids.shape[1])
        hidden = (at[:, None] < at) | (at[:, None] // CHUNK != at // CHUNK)
        mask = torch.zeros(hidden.shape).masked_fill(hidden, -torch.inf)
        scores = model(ids, attention_mask=mask[None, None]).logits[0, :-1].log_softmax(-1).gather(1, ids[0, 1:, None])
        assert output.logprobs == pytest.approx(scores[len(output.prompt_ids) - 1 :, 0].tolist(), abs=1e-4)


def _wrong_entries(rank, world):
    from megatron_rollout.engine.attention import base, choose

    paths = [path for row in choose.IMPLEMENTATIONS.values() for path in row.values()]
    return [
        path for path in paths if not issubclass(pkgutil.resolve_name(f"{choose.__package__}.{path}"), base.Attention)
    ]


def test_every_entry_names_an_implementation(one_rank):
    assert one_rank.run(_wrong_entries) == [[]]
