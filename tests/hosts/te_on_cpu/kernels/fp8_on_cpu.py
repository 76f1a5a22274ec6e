"""The FP8 part of Transformer Engine's compiled extension in plain torch: per-tensor, blockwise and MXFP8 scaling.

The tensors, quantizers and recipes stay Transformer Engine's own. As in cuBLAS, a product reads either the rowwise or the
columnwise copy of each operand, so an outdated copy changes the result.
"""

import enum

import torch
import torch.nn.functional as F

_BLOCK = 128
_MX_BLOCK = 32
#: An MXFP8 scale is a power of two, stored as its exponent plus this.
_MX_BIAS = 127

FP8FwdTensors = enum.IntEnum(
    "FP8FwdTensors", [f"GEMM{n}_{x}" for n in "123" for x in ("INPUT", "WEIGHT", "OUTPUT")], start=0
)
FP8BwdTensors = enum.IntEnum("FP8BwdTensors", [f"GRAD_{x}{n}" for n in "123" for x in ("OUTPUT", "INPUT")], start=0)


def _torch_dtype(dtype):
    return {"kFloat8E4M3": torch.float8_e4m3fn, "kFloat8E5M2": torch.float8_e5m2}[dtype.name]


def _encode(scaled, dtype):
    largest = torch.finfo(_torch_dtype(dtype)).max
    return scaled.clamp(-largest, largest).to(_torch_dtype(dtype)).view(torch.uint8)


def _scale_inv(amax, dtype):
    return torch.where(amax > 0, amax / torch.finfo(_torch_dtype(dtype)).max, 1.0)


def _block_amax(matrix, block):
    rows, columns = block
    padded = F.pad(matrix.abs(), (0, -matrix.shape[1] % columns, 0, -matrix.shape[0] % rows))
    return padded.view(-1, rows, padded.shape[1] // columns, columns).amax((1, 3))


def _spread(scales, block, shape):
    return scales.repeat_interleave(block[0], 0).repeat_interleave(block[1], 1)[: shape[0], : shape[1]]


def _is_per_tensor(tensor):
    return hasattr(tensor, "_scale_inv")


def _is_mxfp8(tensor_or_quantizer):
    return "MXFP8" in type(tensor_or_quantizer).__name__


def _blocks(tensor, rowwise):
    """Return the data and the scales of one copy, both as views in the tensor's own orientation, and the block's shape."""
    data = tensor._rowwise_data if rowwise else tensor._columnwise_data
    scales = tensor._rowwise_scale_inv if rowwise else tensor._columnwise_scale_inv
    if _is_mxfp8(tensor):
        return data.flatten(0, -2), scales, (1, _MX_BLOCK) if rowwise else (_MX_BLOCK, 1)
    data = data.flatten(0, -2) if rowwise else data.flatten(1).T
    if tensor._is_2D_scaled:
        return data, scales if rowwise else scales.T, (_BLOCK, _BLOCK)
    return (data, scales.T, (1, _BLOCK)) if rowwise else (data, scales, (_BLOCK, 1))


def operand(tensor, rowwise):
    """Return the values in the rowwise or the columnwise copy of a quantized tensor, or a plain tensor as it is."""
    if not hasattr(tensor, "_fp8_dtype"):
        return tensor
    if _is_per_tensor(tensor):
        assert rowwise or not tensor._transpose_invalid
        data, scales = tensor._data if rowwise else tensor._transpose.movedim(0, -1), tensor._scale_inv
        return data.view(_torch_dtype(tensor._fp8_dtype)).float() * scales
    data, scales, block = _blocks(tensor, rowwise)
    scales = torch.exp2(scales.float() - _MX_BIAS) if _is_mxfp8(tensor) else scales
    values = data.view(_torch_dtype(tensor._fp8_dtype)).float() * _spread(scales, block, data.shape)
    return values.reshape(tensor.size())


def create_empty_quantized_tensor(quantizer, shape, dtype, device=None, pin_memory=False, internal=False):
    from transformer_engine.pytorch import tensor as classes

    transposed = [shape[-1], *shape[:-1]]
    columnwise_shape = shape if _is_mxfp8(quantizer) else transposed
    rowwise = torch.zeros(shape, dtype=torch.uint8) if quantizer.rowwise_usage else None
    columnwise = torch.zeros(columnwise_shape, dtype=torch.uint8) if quantizer.columnwise_usage else None
    fields = dict(fp8_dtype=quantizer.dtype, quantizer=quantizer)
    if not hasattr(quantizer, "get_scale_shape"):
        name = "Float8Tensor"
        fields |= dict(data=rowwise, data_transpose=columnwise, fp8_scale_inv=torch.ones(1))
    else:
        if _is_mxfp8(quantizer):
            name, scale_type, padding = "MXFP8Tensor", torch.uint8, 0
            fields["with_gemm_swizzled_scales"] = False
        else:  # The real padding is uninitialized. Only the rowwise one is overwritten by an optimizer step.
            name, scale_type, padding = "Float8BlockwiseQTensor", torch.float32, torch.nan
            fields["is_2D_scaled"] = quantizer.block_scaling_dim == 2
        for copy, data, fill in (("rowwise", rowwise, 1), ("columnwise", columnwise, padding)):
            scales = torch.full(quantizer.get_scale_shape(shape, copy == "columnwise"), fill, dtype=scale_type)
            fields |= {f"{copy}_data": data, f"{copy}_scale_inv": None if data is None else scales}
    if internal:
        return getattr(classes, f"{name}Storage")(**fields, fake_dtype=dtype)
    return getattr(classes, name)(shape=tuple(shape), dtype=dtype, device=torch.device("cpu"), **fields)


def _quantize_per_tensor(x, quantizer, out):
    if hasattr(quantizer, "scale"):  # Delayed scaling only records the largest value, for later scales.
        out._scale_inv.copy_(1 / quantizer.scale)
        quantizer.amax.clamp_(min=x.abs().max())
    else:
        out._scale_inv.copy_(_scale_inv(x.abs().max(), quantizer.dtype))
    data = _encode(x / out._scale_inv, quantizer.dtype)
    if out._data is not None:
        out._data.copy_(data.view(out._data.shape))
    if out._transpose is not None:
        out._transpose.copy_(data.view(out.size()).movedim(-1, 0))
        out._transpose_invalid = False


def _quantize_blocks(matrix, out, rowwise):
    data, scales, block = _blocks(out, rowwise)
    stored = scale_inv = _scale_inv(_block_amax(matrix, block), out._fp8_dtype)
    if _is_mxfp8(out):
        exponents = scale_inv.log2().ceil()
        stored, scale_inv = exponents + _MX_BIAS, exponents.exp2()
    scales[: stored.shape[0], : stored.shape[1]] = stored
    data.copy_(_encode(matrix / _spread(scale_inv, block, matrix.shape), out._fp8_dtype))


@torch.no_grad()
def quantize(x, quantizer, out=None, noop=None):
    if out is None:
        out = create_empty_quantized_tensor(quantizer, list(x.shape), x.dtype, internal=quantizer.internal)
    if _is_per_tensor(out):
        _quantize_per_tensor(x.float(), quantizer, out)
        return out
    for rowwise, data in ((True, out._rowwise_data), (False, out._columnwise_data)):
        if data is not None:
            _quantize_blocks(x.flatten(0, -2).float(), out, rowwise)
    return out


def fp8_transpose(data, dtype, out=None):
    transposed = data.movedim(-1, 0)
    return transposed.contiguous() if out is None else out.copy_(transposed)


def fused_amax_and_scale_update_after_reduction(amaxes, histories, scales, algorithm, dtype, margin):
    sizes = [len(scale) for scale in scales]
    for amax, history, scale in zip(amaxes.split(sizes), histories, scales, strict=True):
        history[0] = amax
        largest = history.amax(0) if algorithm == "max" else amax
        scale.copy_(torch.where(largest > 0, 2.0**-margin / _scale_inv(largest, dtype), scale))
        history.copy_(history.roll(-1, 0))
        history[0] = 0


# The distributed optimizer casts its shard of each master weight with the following kernels.


def _in_matrix(shard, height, width, start):
    whole = torch.zeros(height * width)
    whole[start : start + shard.numel()] = shard.float().flatten()
    return whole.view(height, width)


def compute_amax(shard, amax):
    amax.copy_(shard.abs().max())


def fp8_block_scaling_compute_partial_amax(shard, amax, height, width, start, block):
    found = _block_amax(_in_matrix(shard, height, width, start), (block, block))
    amax[: found.shape[0], : found.shape[1]] = found


def multi_tensor_compute_scale_and_scale_inv(chunk, flag, lists, largest, powers_of_two, epsilon):
    for amax, scale, scale_inv in zip(*lists, strict=True):
        scale.copy_(torch.where(amax > 0, largest / amax, 1.0))
        scale_inv.copy_(1 / scale)


def fp8_block_scaling_partial_cast(shard, out, scale, height, width, start, block, dtype):
    scaled = _in_matrix(shard, height, width, start) * _spread(scale, (block, block), (height, width))
    out.copy_(_encode(scaled.flatten()[start : start + shard.numel()], dtype))
