"""FP8 with one scale for each tensor (delayed or current), for 32 values (MXFP8), or for a block of 128 or 128 x 128.

Powers of two are computed with integers, because the stub lacks `log2` and `exp2`. MXFP8's scales are never swizzled.
"""

import torch
from torch.nn.functional import pad

from .enums import DType

TORCH_TYPES = {
    DType.kFloat32: torch.float32,
    DType.kFloat16: torch.float16,
    DType.kBFloat16: torch.bfloat16,
    DType.kFloat8E4M3: torch.float8_e4m3fn,
    DType.kFloat8E5M2: torch.float8_e5m2,
}
_MX_BLOCKS = {"rowwise": (1, 32), "columnwise": (32, 1)}
_MANTISSA = (1 << 23) - 1


def _is_delayed(quantizer):
    return hasattr(quantizer, "amax")


def _has_one_scale(tensor):
    return hasattr(tensor, "_transpose")


def _largest(fp8):
    return torch.finfo(TORCH_TYPES[int(fp8)]).max


def _encode(values, fp8):
    return values.clamp(-_largest(fp8), _largest(fp8)).to(TORCH_TYPES[int(fp8)]).view(torch.uint8)


def _decode(data, fp8):
    return data.view(TORCH_TYPES[int(fp8)]).float()


def _scale_for(amax, largest, power_of_two=False, epsilon=0.0):
    amax = amax.float().clamp(min=epsilon)
    scale = torch.where((amax > 0) & amax.isfinite(), largest / amax, 1.0).clamp(max=torch.finfo(torch.float32).max)
    return (scale.view(torch.int32) & ~_MANTISSA).view(torch.float32) if power_of_two else scale


def _block_amax(matrix, block):
    height, width = block
    matrix = pad(matrix.abs(), (0, -matrix.shape[1] % width, 0, -matrix.shape[0] % height))
    return matrix.view(matrix.shape[0] // height, height, matrix.shape[1] // width, width).amax((1, 3))


def _spread(scales, block, shape):
    """Return the scale of each element. `scales` may be padded."""
    rows, columns = scales.shape
    tiled = scales[:, None, :, None].expand(rows, block[0], columns, block[1])
    return tiled.reshape(rows * block[0], columns * block[1])[: shape[0], : shape[1]]


def _fill(padded, matrix):
    padded.zero_()[: matrix.shape[0], : matrix.shape[1]] = matrix


def _mx_exponent(amax, fp8):
    """Return the biased exponent of the least power of two that brings `amax` into the range."""
    return (((amax.float() / _largest(fp8)).view(torch.int32) + _MANTISSA) >> 23).clamp(0, 254).to(torch.uint8)


def _mx_factor(exponents, direction, shape):
    return _spread((exponents.int().clamp(min=1) << 23).view(torch.float32), _MX_BLOCKS[direction], shape)


def _buffers(quantizer, shape):
    """Return the shape and type of each tensor that a quantized tensor needs, by attribute."""
    if _is_delayed(quantizer):  # delayed scaling has the layout of current scaling
        from transformer_engine.pytorch import Float8CurrentScalingQuantizer

        return Float8CurrentScalingQuantizer.inner_tensor_specs(quantizer, shape)
    return quantizer.inner_tensor_specs(shape)


def create_empty_quantized_tensor(quantizer, shape, dtype, device, pin_memory=False):
    from transformer_engine.pytorch import Float8CurrentScalingQuantizer

    family = Float8CurrentScalingQuantizer if _is_delayed(quantizer) else type(quantizer)
    recipe = family.storage_metadata(quantizer, dtype)
    made = {
        name: torch.zeros(size, dtype=kind, device=device) for name, (size, kind) in _buffers(quantizer, shape).items()
    }
    if "_scale_inv" in made:
        arguments = {
            "data": made.get("_data"),
            "data_transpose": made.get("_transpose"),
            "fp8_scale_inv": made["_scale_inv"],
        }
    else:
        names = [f"{direction}_{part}" for direction in _MX_BLOCKS for part in ("data", "scale_inv")]
        arguments = {name: made.get(f"_{name}") for name in names}
    if not quantizer.internal:
        arguments |= {"shape": tuple(shape), "dtype": dtype, "device": device}
    return recipe["cls"](**arguments, **recipe["nontensor_kwargs"])


def _conform(out, quantizer, shape, device):
    """Like the real kernel, give an existing output exactly the directions that the quantizer asks for."""
    wanted = _buffers(quantizer, shape)
    names = [f"_{direction}_{part}" for direction in _MX_BLOCKS for part in ("data", "scale_inv")]
    for name in ("_data", "_transpose") if "_scale_inv" in wanted else names:
        if name not in wanted:
            setattr(out, name, None)
        elif getattr(out, name) is None:
            setattr(out, name, torch.zeros(wanted[name][0], dtype=wanted[name][1], device=device))


def _quantize_whole(values, quantizer, out):
    amax = values.abs().amax().view(1) if values.numel() else values.new_zeros(1)
    if _is_delayed(quantizer):
        scale = quantizer.scale.view(1)
        if quantizer.amax.numel():
            quantizer.amax.copy_(torch.maximum(quantizer.amax, amax.view(quantizer.amax.shape)))
    else:
        if quantizer.with_amax_reduction:
            torch.distributed.all_reduce(
                amax, torch.distributed.ReduceOp.MAX, quantizer._canonicalized_amax_reduction_group()
            )
        scale = _scale_for(amax, _largest(quantizer.dtype), quantizer.force_pow_2_scales, quantizer.amax_epsilon)
    data = _encode(values * scale, quantizer.dtype)
    if out._data is not None:
        out._data.copy_(data.view(out._data.shape))
    if out._transpose is not None:
        out._transpose.copy_(data.view(*out._transpose.shape[1:], out._transpose.shape[0]).movedim(-1, 0))
    out._transpose_invalid = out._transpose is None
    out._scale_inv.copy_(scale.reciprocal().view(out._scale_inv.shape))


def _quantize_blocks(matrix, quantizer, direction, data, scales):
    if not hasattr(quantizer, "block_len"):  # MXFP8
        _fill(scales, _mx_exponent(_block_amax(matrix, _MX_BLOCKS[direction]), quantizer.dtype))
        data.copy_(_encode(matrix / _mx_factor(scales, direction, matrix.shape), quantizer.dtype).view(data.shape))
        return
    matrix = matrix if direction == "rowwise" else matrix.T.contiguous()
    is_square = quantizer.block_scaling_dim == 2
    block = (quantizer.block_len if is_square else 1, quantizer.block_len)
    options = quantizer.force_pow_2_scales, quantizer.amax_epsilon
    scale = _scale_for(_block_amax(matrix, block), _largest(quantizer.dtype), *options)
    _fill(scales, scale.reciprocal() if is_square else scale.reciprocal().T)
    data.copy_(_encode(matrix * _spread(scale, block, matrix.shape), quantizer.dtype).view(data.shape))


@torch.no_grad()
def quantize(tensor, quantizer, out=None, noop=None):
    assert noop is None, "the Python kernels cannot skip an update in a CUDA graph"
    if quantizer is None:
        return tensor
    if out is None:
        out = create_empty_quantized_tensor(quantizer, tensor.shape, tensor.dtype, tensor.device)
    else:
        _conform(out, quantizer, out.size(), tensor.device)
    values = tensor.float().contiguous()
    if _has_one_scale(out):
        _quantize_whole(values, quantizer, out)
        return out
    for direction in _MX_BLOCKS:
        if (data := getattr(out, f"_{direction}_data")) is not None and data.numel():
            _quantize_blocks(values.flatten(0, -2), quantizer, direction, data, getattr(out, f"_{direction}_scale_inv"))
    return out


@torch.no_grad()
def values_of(tensor, direction):
    """Return a tensor in fp32, from the data of one direction. It is an error if the real GEMM would miss them."""
    if not hasattr(tensor, "_fp8_dtype"):
        return tensor.float()
    if _has_one_scale(tensor):
        assert direction == "rowwise" or not tensor._transpose_invalid, "the transposed data are out of date"
        data = tensor._data if direction == "rowwise" else tensor._transpose.movedim(0, -1).contiguous()
        return _decode(data, tensor._fp8_dtype) * tensor._scale_inv
    data, scales = getattr(tensor, f"_{direction}_data"), getattr(tensor, f"_{direction}_scale_inv")
    values = _decode(data, tensor._fp8_dtype)
    if not hasattr(tensor, "_is_2D_scaled"):  # MXFP8
        return values * _mx_factor(scales, direction, values.flatten(0, -2).shape).reshape(values.shape)
    matrix = values.flatten(0, -2) if direction == "rowwise" else values.flatten(1)
    scales, block = (scales, (128, 128)) if tensor._is_2D_scaled else (scales.T, (1, 128))
    values = values * _spread(scales, block, matrix.shape).reshape(values.shape)
    return values if direction == "rowwise" else values.movedim(0, -1).contiguous()


def dequantize(tensor, dtype):
    has_rows = _has_one_scale(tensor) or tensor._rowwise_data is not None
    return values_of(tensor, "rowwise" if has_rows else "columnwise").to(TORCH_TYPES[int(dtype)])


def split_quantize(tensor, sizes, quantizers, **options):
    return [quantize(part, quantizer) for part, quantizer in zip(tensor.split(list(sizes)), quantizers, strict=True)]


def bgrad_quantize(gradient, quantizer):
    return gradient.flatten(0, -2).float().sum(0).to(gradient.dtype), quantize(gradient, quantizer)


def fp8_transpose(data, dtype, out=None):
    return data.movedim(-1, 0).contiguous() if out is None else out.copy_(data.movedim(-1, 0))


def swizzle_scales_for_gemm_(tensor):
    """These kernels keep all scales in the compact order."""


def fused_amax_and_scale_update_after_reduction(reduced, histories, scales, algorithm, fp8, margin):
    """Row 0 of a history collects the current amax. A column without one keeps its history and its scale."""
    for history, scale, newest in zip(histories, scales, reduced.split([each.numel() for each in scales]), strict=True):
        newest = torch.where(newest != 0, newest, history[0])
        rolled = torch.cat([history[1:], newest[None]])
        amax = rolled.amax(0) if algorithm == "max" else newest
        rolled[0] = 0
        history.copy_(torch.where(newest != 0, rolled, history))
        scale.copy_(torch.where((newest != 0) & amax.isfinite(), _scale_for(amax, _largest(fp8) / 2**margin), scale))


# ---- for `fp8_param_gather`: each rank quantizes its own range of a weight ----------------------------------------


def compute_amax(tensor, amax):
    amax.copy_(tensor.abs().amax().float().view(amax.shape))


def multi_tensor_compute_scale_and_scale_inv(chunk, flag, lists, largest, power_of_two, epsilon):
    for amax, scale, inverse in zip(*lists, strict=True):
        inverse.copy_(scale.copy_(_scale_for(amax, largest, power_of_two, epsilon)).reciprocal())


def multi_tensor_compute_scale_inv_e8m0(chunk, flag, lists):
    for amax, exponents in zip(*lists, strict=True):
        exponents.copy_(_mx_exponent(amax, DType.kFloat8E4M3))


def _embedded(part, height, width, start):
    return pad(part.float().view(-1), (start, height * width - start - part.numel())).view(height, width)


def _store_part(out, part, factors, start, fp8):
    out.copy_(_encode(part.float().view(-1) * factors.reshape(-1)[start : start + part.numel()], fp8).view(out.shape))


def fp8_block_scaling_compute_partial_amax(part, amax, height, width, start, size):
    _fill(amax, _block_amax(_embedded(part, height, width, start), (size, size)))


def fp8_block_scaling_partial_cast(part, out, scale, height, width, start, size, fp8):
    _store_part(out, part, _spread(scale, (size, size), (height, width)), start, fp8)


def mxfp8_scaling_compute_partial_amax(part, rowwise, columnwise, height, width, start):
    for amax, block in zip((rowwise, columnwise), _MX_BLOCKS.values(), strict=True):
        _fill(amax, _block_amax(_embedded(part, height, width, start), block))


def mxfp8_scaling_partial_cast(part, rowwise, columnwise, row_scales, column_scales, height, width, start):
    for direction, out, scales in (("rowwise", rowwise, row_scales), ("columnwise", columnwise, column_scales)):
        _store_part(out, part, _mx_factor(scales, direction, (height, width)).reciprocal(), start, DType.kFloat8E4M3)
