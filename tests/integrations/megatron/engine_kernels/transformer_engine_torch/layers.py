"""Matrix products, normalization, softmax and the padding of experts' inputs."""

import torch

from .quantization import TORCH_TYPES, quantize, values_of


def _product(a, transposes_a, b, transposes_b):
    """In cuBLAS's column-major terms. Return the product and `b`."""
    right = values_of(a, "rowwise" if transposes_a else "columnwise").flatten(0, -2)
    left = values_of(b, "columnwise" if transposes_b else "rowwise")
    return (left.flatten(0, -2).T if transposes_b else left) @ (right.T if transposes_a else right), left


@torch.no_grad()
def generic_gemm(
    a,
    transposes_a,
    b,
    transposes_b,
    out,
    quantizer,
    dtype,
    bias,
    bias_type,
    gelu,
    gelu_input,
    is_gradient,
    workspace,
    size,
    accumulates,
    splits,
    *,
    comm_overlap=None,
    alpha=1.0,
    beta=0.0,
    **unused,
):
    assert not gelu, "the Python kernels fuse no GELU"
    assert comm_overlap is None, "the Python kernels overlap no communication"
    result, left = _product(a, transposes_a, b, transposes_b)
    result, bias_gradient = result * alpha, None
    if bias is not None and is_gradient:
        bias_gradient = left.flatten(0, -2).sum(0).to(bias.dtype)
    elif bias is not None:
        result += bias
    if accumulates:
        result += beta * out.view(result.shape)
    if out is not None and quantizer is None:
        return out.copy_(result.view(out.shape)), bias_gradient, None, None
    return (
        quantize(result.to(a.dtype if dtype is None else TORCH_TYPES[int(dtype)]), quantizer, out),
        bias_gradient,
        None,
        None,
    )


@torch.no_grad()
def te_general_grouped_gemm(
    a,
    transposes_a,
    b,
    transposes_b,
    outs,
    dtype,
    splits,
    biases,
    bias_type,
    has_one_output,
    gelu_inputs,
    is_gradient,
    workspaces,
    size,
    accumulates,
    *unused,
):
    for one_a, one_b, out, bias in zip(
        a, b, outs[0].split(list(splits)) if has_one_output else outs, biases, strict=True
    ):
        result, left = _product(one_a, transposes_a, one_b, transposes_b)
        if bias.numel() and is_gradient:
            bias.copy_(left.sum(0))
        elif bias.numel():
            result += bias
        out.copy_(result + out if accumulates else result)
    return biases


@torch.no_grad()
def _normalize(inputs, mean, gain, bias, epsilon, out, quantizer, dtype, is_zero_centered):
    assert out is None
    centered = inputs.float() if mean is None else inputs.float() - mean[..., None]
    inverse = (centered.square().mean(-1) + epsilon).rsqrt()
    result = centered * inverse[..., None] * (gain.float() + is_zero_centered) + (0 if bias is None else bias)
    return quantize(result.to(TORCH_TYPES[int(dtype)]), quantizer), mean, inverse


def layernorm_fwd(inputs, gain, bias, epsilon, out, quantizer, dtype, margin, is_zero_centered):
    return _normalize(
        inputs, inputs.detach().float().mean(-1), gain, bias, epsilon, out, quantizer, dtype, is_zero_centered
    )


def rmsnorm_fwd(inputs, gain, epsilon, out, quantizer, dtype, margin, is_zero_centered):
    return _normalize(inputs, None, gain, None, epsilon, out, quantizer, dtype, is_zero_centered)


@torch.no_grad()
def layernorm_bwd(gradient, inputs, mean, inverse, gain, margin, is_zero_centered):
    upstream, rows, inverse = gradient.float().flatten(0, -2), inputs.float().flatten(0, -2), inverse.reshape(-1, 1)
    normalized = (rows if mean is None else rows - mean.reshape(-1, 1)) * inverse
    scaled = upstream * (gain.float() + is_zero_centered)
    result = scaled - normalized * (scaled * normalized).mean(-1, keepdim=True)
    if mean is not None:
        result -= scaled.mean(-1, keepdim=True)
    own = (upstream * normalized).sum(0).to(gain.dtype), upstream.sum(0).to(gain.dtype)
    return (result * inverse).to(inputs.dtype).view(inputs.shape), *own


def rmsnorm_bwd(gradient, inputs, inverse, gain, margin, is_zero_centered):
    return layernorm_bwd(gradient, inputs, None, inverse, gain, margin, is_zero_centered)[:2]


def scaled_softmax_forward(scores, scale):
    return (scores.float() * scale).softmax(-1).to(scores.dtype)


def scaled_masked_softmax_forward(scores, mask, scale):
    return (scores.float() * scale).masked_fill(mask.bool(), -10000.0).softmax(-1).to(scores.dtype)


def scaled_softmax_backward(gradient, probabilities, scale):
    weighted = gradient.float() * probabilities
    return ((weighted - probabilities * weighted.sum(-1, keepdim=True)) * scale).to(gradient.dtype)


scaled_masked_softmax_backward = scaled_softmax_backward


def fused_multi_row_padding(inputs, out, sizes, new_sizes):
    for source, target in zip(inputs.split(list(sizes)), out.zero_().split(list(new_sizes)), strict=True):
        target[: len(source)] = source[: len(target)]


fused_multi_row_unpadding = fused_multi_row_padding
