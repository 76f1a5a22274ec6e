"""Compare a paged attention kernel with torch, in decode and prefill, on requests of different lengths."""

import torch


def check_paged_attention(decode, prefill):
    from megatron_rollout.engine.attention import reference

    torch.manual_seed(3)
    heads, kv_heads, dim, block, blocks = 12, 2, 128, 256, 24
    k, v = (torch.randn(blocks, block, kv_heads, dim, device="cuda", dtype=torch.bfloat16) for _ in range(2))
    lengths = torch.tensor([1, 17, 256, 300, 700], dtype=torch.int32, device="cuda")
    table = torch.randperm(blocks, device="cuda")[:20].reshape(5, 4).int()
    q = torch.randn(5, 1, heads, dim, device="cuda", dtype=torch.bfloat16)
    expected = reference.kvcache(q, k, v, lengths, block_table=table)
    assert (decode(q, k, v, lengths, table).float() - expected.float()).abs().max() < 0.02

    queries = torch.tensor([1, 5, 256, 44, 130], dtype=torch.int32, device="cuda")
    cu_q = torch.cat((torch.zeros(1, device="cuda"), queries.cumsum(0))).int()
    cu_k = torch.cat((torch.zeros(1, device="cuda"), lengths.cumsum(0))).int()
    packed = torch.randn(int(queries.sum()), heads, dim, device="cuda", dtype=torch.bfloat16)
    expected = reference.varlen(packed, k, v, cu_q, cu_k, block_table=table)
    assert (prefill(packed, k, v, lengths, table, cu_q, cu_k).float() - expected.float()).abs().max() < 0.03
