"""Seeded checks of the kernels of --true-on-policy, for Triton's interpreter and for a GPU."""

import random

import numpy as np
import torch
import torch.nn.functional as F

from megatron_rollout.kernels.exact import attention, products
from megatron_rollout.kernels.exact.logprobs import exact_logprobs


class Numbers:
    def __init__(self, seed, device, dtype):
        self.rng, self.device, self.dtype = random.Random(seed), device, dtype
        torch.manual_seed(seed)

    def __call__(self, *shape, scale=1.0):
        return (torch.randn(shape) * scale).to(self.device, self.dtype)

    def ints(self, array):
        return torch.as_tensor(np.array(array), dtype=torch.int32, device=self.device)

    def assert_close(self, ours, expected):
        tolerance = 1e-4 if self.dtype == torch.float32 else 5e-2
        torch.testing.assert_close(ours.float(), expected.float(), atol=tolerance, rtol=tolerance)


def check_products(new, tokens, width, length):
    """Any subset of the tokens, at any TP size, gives the bits of the whole batch on one rank."""
    x, weight, bias = new(tokens, length), new(2 * width, length, scale=length**-0.5), new(2 * width)
    gate, up = (x.float() @ weight.float().T).chunk(2, 1)
    plain, gated = products.product(x, weight, bias), products.product(x, weight, activation="swiglu")
    sliced = products.sliced_product(x, weight[:width], 8)
    new.assert_close(plain, torch.cat((gate, up), 1) + bias)
    new.assert_close(gated, F.silu(gate) * up)
    new.assert_close(sliced, gate)
    new.assert_close(products.probed_product(x, weight[:width], "", 8, products.tiles(x, plain=False)[-1]), gate)
    for tp, count in zip((1, 2, 4, 8), new.rng.sample((1, 17, tokens // 8, tokens - 1), 4), strict=True):
        rows, rank = new.rng.sample(range(tokens), count), new.rng.randrange(tp)
        shard = products.product(x[rows], weight.chunk(tp)[rank], bias.chunk(tp)[rank])
        assert torch.equal(shard, plain[rows].chunk(tp, 1)[rank])
        own = torch.cat([half.chunk(tp)[rank] for half in weight.chunk(2)])
        assert torch.equal(products.product(x[rows], own, activation="swiglu"), gated[rows].chunk(tp, 1)[rank])
        shards = zip(x[rows].chunk(tp, 1), weight[:width].chunk(tp, 1), strict=True)
        parts = torch.stack([products.sliced_product(*shard, 8 // tp) for shard in shards])
        assert torch.equal(products.tree_sum(parts), sliced[rows])


def check_experts(new, tokens, experts, hidden, size):
    x, fc1, fc2 = (
        new(tokens, hidden),
        new(experts, 2 * size, hidden, scale=hidden**-0.5),
        new(experts, hidden, size) / size,
    )
    scores, chosen = new(tokens, experts).float().softmax(1).topk(4)
    outputs = products.expert_outputs(x, chosen, fc1, fc2, 0, experts)
    whole = products.weighted_sum(outputs, scores, chosen, experts, range(8), 8)
    gate, up = torch.einsum("th,efh->tef", x.float(), fc1.float()).chunk(2, 2)
    every = torch.einsum("tef,ehf->teh", F.silu(gate) * up, fc2.float())
    new.assert_close(whole, (every[torch.arange(tokens)[:, None], chosen] * scores[..., None]).sum(1))
    for tp in (2, 8):
        rows, parts = new.rng.sample(range(tokens), new.rng.randint(1, 9)), []
        for rank in range(tp):
            weights, here = (fc1.chunk(tp)[rank], fc2.chunk(tp)[rank]), range(8 // tp * rank, 8 // tp * (rank + 1))
            outputs = products.expert_outputs(x[rows], chosen[rows], *weights, rank * experts // tp, experts)
            parts.append(products.weighted_sum(outputs, scores[rows], chosen[rows], experts, here, 8))
        assert torch.equal(products.tree_sum(torch.stack(parts)), whole[rows])


def check_attention(new, length, width):
    """Decode with splits, drafts, prefill chunks and a rank with fewer heads give the bits of one whole prefill."""
    blocks = -(-length // 64)
    q, (keys, values) = new(length, 4, width), new(2, blocks, 1, 64, width).transpose(2, 3)
    table = new.rng.sample(range(blocks), blocks)

    def attend(spans, heads, decoding=0, slack=0):
        counts, ends = np.array([len(span) for span in spans]), np.array([span.stop for span in spans])
        rows = [position for span in spans for position in span]
        bounds = ends + slack * (np.arange(len(spans)) < decoding)
        tiling = dict(group=len(heads), decoding=decoding, rows=attention.prefill_rows(q))
        plan = attention.plan_attention(counts, bounds, 0 * ends, **tiling)
        inputs = {
            name: new.ints(array) for name, array in (plan | {"table": table, "visible": np.add(rows, 1)}).items()
        }
        decoded = int(counts[:decoding].sum())
        return rows, attention.attend(q[rows][:, heads], (keys, values), inputs, width**-0.5, decoded), plan

    _, whole, _ = attend([range(length)], [0, 1, 2, 3])
    k, v = (x[table].flatten(0, 1)[:length].transpose(0, 1).float().expand(4, -1, -1) for x in (keys, values))
    new.assert_close(
        whole, F.scaled_dot_product_attention(q.transpose(0, 1).float(), k, v, is_causal=True).transpose(0, 1)
    )
    for heads, drafts in (([0, 1, 2, 3], 0), ([1, 2, 3], 3)):
        starts = [attention.SPLIT - 2, attention.SPLIT, length - 4, new.rng.randrange(length - 4)]
        spans = [range(start, start + drafts + 1) for start in starts]
        spans += [range(start := new.rng.randrange(length - 40), start + new.rng.randint(1, 40))]
        rows, out, plan = attend(spans, heads, decoding=4, slack=drafts)
        assert len(plan["exact_merges"]) >= 2
        assert torch.equal(out, whole[rows][:, heads])


def check_logprobs(new, vocabulary):
    """Padding and the logits' dtype change nothing, and a mask equals -inf."""
    logits, tokens = new(5, vocabulary + 24, scale=3.0), torch.arange(5, device=new.device) * 7
    temperature = torch.tensor([1.0, 0.7, 1.3, 0.1, 1.0], device=new.device)
    found = exact_logprobs(logits, tokens, temperature, vocabulary)
    expected = (logits[:, :vocabulary].float() / temperature[:, None]).log_softmax(1).gather(1, tokens[:, None])[:, 0]
    torch.testing.assert_close(found, expected, atol=1e-4, rtol=1e-5)
    assert torch.equal(
        exact_logprobs(logits[1:, :vocabulary].float(), tokens[1:], temperature[1:], vocabulary), found[1:]
    )
    keep = (new(*logits.shape) > 0).scatter(1, tokens[:, None], True)
    masked = exact_logprobs(logits.masked_fill(~keep, -torch.inf), tokens, temperature, vocabulary)
    assert torch.equal(exact_logprobs(logits, tokens, temperature, vocabulary, keep=keep), masked)
    logits[0, 9] = torch.nan
    assert not exact_logprobs(logits, tokens, temperature, vocabulary)[0].isfinite()
