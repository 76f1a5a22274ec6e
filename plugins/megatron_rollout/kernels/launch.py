"""Programmatic dependent launch (PDL): a kernel is set up while the one before it still runs.

A decode step is a chain of several hundred kernels of a few microseconds each, so the gaps between them count.
"""

from __future__ import annotations

import functools

import torch
import triton
import triton.language as tl
from triton.language.extra.cuda import gdc_launch_dependents, gdc_wait


@functools.cache
def early_launch() -> dict[str, bool]:
    """Return the launch arguments of a kernel that calls `await_inputs`. PDL needs Hopper or a later GPU."""
    supported = torch.cuda.is_available() and torch.cuda.get_device_capability()[0] >= 9
    return {"PDL": True, "launch_pdl": True} if supported else {"PDL": False}


@triton.jit
def await_inputs(PDL: tl.constexpr):
    """Wait for the previous kernel, and let the next one be set up. Call it before touching any activation."""
    if PDL:
        gdc_wait()
        gdc_launch_dependents()
