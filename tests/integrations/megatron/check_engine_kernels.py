"""Compares the output and the gradients of a layer of Transformer Engine, in each recipe, with torch's in fp32."""

import torch
import transformer_engine.pytorch as engine
from torch.nn import functional
from transformer_engine.common.recipe import DelayedScaling, Float8BlockScaling, Float8CurrentScaling, MXFP8BlockScaling

NORMS = {"LayerNorm": functional.layer_norm, "RMSNorm": functional.rms_norm}


def largest_error(recipe, norm, *, has_fp8_weights):
    with engine.quantized_model_init(enabled=has_fp8_weights, recipe=recipe):
        layer = engine.LayerNormLinear(128, 256, params_dtype=torch.bfloat16, normalization=norm)
    inputs = torch.randn(64, 2, 128, device="cuda", dtype=torch.bfloat16)
    upstream = torch.randn(64, 2, 256, device="cuda", dtype=torch.bfloat16)
    for _ in range(2):  # delayed scaling has its scales in the second pass
        layer.zero_grad()
        inputs = inputs.detach().requires_grad_()
        with engine.autocast(enabled=recipe is not None, recipe=recipe):
            outputs = layer(inputs)
        outputs.backward(upstream)

    leaves = inputs, layer.layer_norm_weight, layer.weight, layer.bias
    copies = [each.detach().float().requires_grad_() for each in leaves]
    exact_inputs, gain, weight, bias = copies
    expected = functional.linear(NORMS[norm](exact_inputs, (128,), gain, eps=1e-5), weight, bias)
    expected.backward(upstream.float())
    pairs = [(outputs, expected), *((leaf.grad, copy.grad) for leaf, copy in zip(leaves, copies, strict=True))]
    return torch.stack([(found.float() - exact).norm() / exact.norm() for found, exact in pairs]).max().item()


torch.manual_seed(0)
for norm in NORMS:
    error = largest_error(None, norm, has_fp8_weights=False)
    assert error < 0.01, (norm, error)
for recipe in (DelayedScaling(), Float8CurrentScaling(), MXFP8BlockScaling(), Float8BlockScaling()):
    for norm, has_fp8_weights in (("LayerNorm", False), ("RMSNorm", True)):
        error = largest_error(recipe, norm, has_fp8_weights=has_fp8_weights)
        assert 0.01 < error < 0.1, (recipe, norm, error)  # a smaller error would mean that the layer has not used FP8
