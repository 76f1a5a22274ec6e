"""The kernels of `--true-on-policy`. A token's result does not depend on the batch, or on how the weights are sharded.

Three rules give that, and a change must keep them:

- A floating-point reduction has one order. Sizes that follow the batch or the parallel layout are arguments on which
  Triton does not specialize. Attention's larger tile only has more warps, each of which does the same.
- Matrix products may change their tiles, but not the instruction or the order along the inner dimension.
- No multiplication is fused with an addition, since the compiler would choose differently from kernel to kernel.

Gated DeltaNet has no kernels of its own here, because those of `kernels/gated_delta.py` always keep these rules.
"""
