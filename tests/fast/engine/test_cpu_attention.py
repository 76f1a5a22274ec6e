"""Decode attention in place equals attention over gathered keys, and reads nothing beyond a request's length."""

import pytest
import torch

from megatron_rollout.engine.attention.cpu import InPlaceAttention
from megatron_rollout.engine.attention.reference import kvcache


@pytest.mark.parametrize(("heads", "kv_heads", "width", "size"), [(9, 3, 1, 16), (4, 1, 3, 4), (2, 2, 2, 64)])
def test_it_equals_the_reference(heads, kv_heads, width, size):
    torch.manual_seed(0)
    lengths = torch.tensor([width, size, size + 1, 3 * size - 1, 4 * size, 2 * size + 2], dtype=torch.int32)
    table = torch.randperm(30)[:24].view(6, 4).int()
    keys, values = torch.full((2, 30, kv_heads, size, 8), torch.nan).transpose(2, 3)
    table[5, 0] = table[4, 0]
    for blocks, length in zip(table, lengths, strict=True):
        places = torch.arange(length)
        for cache in (keys, values):
            cache[blocks[places // size], places % size] = torch.randn(length, kv_heads, 8)
    q = 30 * torch.randn(6, width, heads, 8)  # These scores overflow without the subtraction of their maximum.
    expected = kvcache(q, keys.nan_to_num(), values, lengths, block_table=table, softmax_scale=0.5)
    attention = InPlaceAttention(table.numpy(), lengths.numpy(), width, heads, keys)
    for _layer in range(2):
        found = attention(q.flatten(0, 1), keys, values, 0.5)
        torch.testing.assert_close(found, expected.flatten(0, 1), atol=1e-4, rtol=1e-4)
