"""The FP8 scales that SGLang packs for Blackwell unpack to the same bits. WRITE_SCALES=1 stores some for tests/fast."""

import os
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file, save_file

from megatron_rollout.model.quantization import dequantize, unpack_scales

pytestmark = pytest.mark.only("slime")

STORED = Path(__file__).parents[2] / "fast/model/packed_scales.safetensors"


@pytest.fixture
def quantize(monkeypatch):
    """Return SGLang's quantizer and packer. Of DeepGEMM, its torch implementation needs only two alignments."""
    from sglang.srt.layers.quantization.fp8_utils import quant_weight_ue8m0, transform_scale_ue8m0

    def align(size, multiple):
        return -(-size // multiple) * multiple

    utils = SimpleNamespace(align=align, get_tma_aligned_size=lambda size, itemsize: align(size, 16 // itemsize))
    for name, module in {"": SimpleNamespace(utils=utils), ".utils": utils, ".utils.layout": utils}.items():
        monkeypatch.setitem(sys.modules, f"deep_gemm{name}", module)

    def run(rows, columns):
        """Each block has its own magnitude, which follows from its place."""
        i, j = torch.arange(rows)[:, None], torch.arange(columns)
        weight = (i + 3 * j).sin() * 2.0 ** ((5 * (i // 128) + 3 * (j // 128)) % 11 - 9)
        values, scale = quant_weight_ue8m0(weight.bfloat16(), [128, 128])
        return values, scale, transform_scale_ue8m0(scale, mn=rows, use_torch_impl=True)

    return run


@pytest.mark.parametrize("shape", [(128, 128), (64, 512), (576, 7168), (201, 640), (2048, 1100)])
def test_unpacked_scales_give_the_same_weights(quantize, shape):
    values, scale, packed = quantize(*shape)
    found = unpack_scales({"a.weight": values, "a.weight_scale_inv": packed})["a.weight_scale_inv"]
    assert torch.equal(found, scale) and torch.equal(dequantize(values, found), dequantize(values, scale))


def test_the_stored_scales_are_sglangs(quantize):
    found = {}
    for shape in ([200, 640], [640, 200]):
        _, scale, packed = quantize(*shape)
        found |= {f"plain {shape}": scale, f"packed {shape}": packed.contiguous()}
    if os.environ.get("WRITE_SCALES"):
        save_file(found, STORED)
    torch.testing.assert_close(load_file(STORED), found, rtol=0, atol=0)
