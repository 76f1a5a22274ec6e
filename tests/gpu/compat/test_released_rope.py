"""`RotaryTable.append` of earlier releases, which today's engine no longer uses."""

import pytest
import torch


@pytest.mark.parametrize(("heads", "dim"), [(12, 128), (2, 64), (7, 80)])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_the_released_method_caches_rotated_keys_and_their_values(heads, dim, dtype):
    from megatron_rollout.kernels.rope import RotaryTable

    torch.manual_seed(0)
    half = torch.rand(4096, 1, 1, dim // 2, device="cuda") * 100
    table = RotaryTable(torch.cat((half, half), -1), dtype)
    n = 300
    mixed = torch.randn(n, 1, heads + 3, dim, device="cuda", dtype=dtype)  # The keys are a view of a larger tensor.
    keys, values = mixed[:, 0, 1 : heads + 1], torch.randn(n, heads, dim, device="cuda", dtype=dtype)
    position = torch.randint(0, 4096, (n,), device="cuda")
    places = torch.randperm(6 * 64, device="cuda")[:n]
    blocks, offsets = places // 64, (places % 64).int()
    cache = torch.full((2, 6, 64, heads, dim), torch.nan, device="cuda", dtype=dtype)
    table.append(keys, values, cache[0], cache[1], position.int(), blocks, offsets)
    table.rotate_(keys, position)  # test_kernels.py compares this with torch.
    assert torch.equal(cache[0][blocks, offsets.long()], keys)
    assert torch.equal(cache[1][blocks, offsets.long()], values)
