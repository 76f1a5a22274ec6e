"""The attention kernels of earlier releases, which today's engine no longer uses."""

from paged_attention_case import check_paged_attention


def test_the_released_kernels_equal_torch():
    from megatron_rollout.compat.frozen.paged_attention import kvcache, varlen

    check_paged_attention(
        decode=lambda q, k, v, lengths, table: kvcache(q, k, v, lengths, block_table=table),
        prefill=lambda q, k, v, lengths, table, cu_q, cu_k: varlen(q, k, v, cu_q, cu_k, 256, 700, block_table=table),
    )
