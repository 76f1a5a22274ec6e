"""A node with eight CUDA GPUs in software, on which the code that needs them runs unchanged.

Tensors have torch's real CUDA device, but point to CPU memory (`tensors`), and a dispatch mode computes each operator
there (`operators`). Triton kernels are translated to C with bounds checks (`kernels`), and NCCL runs over gloo
(`collectives`, `nccl`). Work runs when it is submitted, and vector clocks tell what a real GPU would have promised by then
(`gpu`, `graphs`). Tensors, streams, graphs, IPC handles and communicators each belong to one GPU (`devices`, `ipc`).

It raises `gpu.Fault` for:

- operations on tensors of different devices, kernels and collectives on another GPU than their tensors' or their
  group's, and two ranks of a group on one GPU, unless SIMULATED_CUDA_SHARED is 1;
- products of types that CUDA lacks;
- waits for the host and shapes that depend on data during a capture, and graphs whose inputs have been freed;
- downloads that are read early, pinned buffers that change before their upload, races between streams, and memory that
  is unmapped or freed while in use;
- loads and stores outside the view that a kernel was given, which includes offsets that overflow 32 bits;
- ranks in different collectives, sizes or graphs, and tensors that NCCL rejects.

Memory that is not initialized holds NaN or huge integers. Each process writes the GPUs on which it has created a context to
the directory SIMULATED_CUDA_REPORT.

It says nothing about speed, the bits of tensor cores and cuBLAS, Triton's GPU back end, races between the warps of a
program, running out of memory, or CUDA libraries such as NCCL itself and FlashAttention. It uses private parts of torch
and Triton.
"""

import torch  # noqa: F401  This installs the GPU, which must not happen while one of its own modules is half imported.
