"""How large the next update of the parameters will be, known before the optimizer makes it.

Adam divides each gradient by the usual size of its own element. So wrong gradients in a layer whose gradients are small
move its parameters far, and hardly change the norm of all gradients.

Momentum is left out, as in the update's RMS of Adafactor and StableAdamW: it spreads a wrong gradient over many steps,
so that none of them stands out.
"""

from typing import Any

import torch
from torch import Tensor
from torch.optim import Adam, Optimizer

from .signature import local_part


@torch.no_grad()  # pyright: ignore[reportUntypedFunctionDecorator]
def update_rms(optimizer: Optimizer) -> Tensor:
    """The root mean square of what `optimizer.step()` would add to the parameters that this rank holds.

    It is in units of the learning rate, without momentum and weight decay: about 1 in a sound training, and at most
    1 / sqrt(1 - beta2). Nothing is changed, and the device is not waited for. Gradients that are not yet summed over
    their ranks, as with SequenceParallel, take a collective: call it on all ranks then.

    optimizer: torch's Adam or AdamW, after the backward pass, with gradients that are not scaled
    Returns a float32 tensor without dimensions; 0 if this rank has no gradients.
    Raises TypeError for another optimizer.
    """
    if not isinstance(optimizer, Adam):
        kind = type(optimizer).__name__
        raise TypeError(f"update_rms knows torch's Adam and AdamW, not {kind}: check the norm of the gradients instead")
    squares, elements = torch.zeros((), dtype=torch.float32), 0
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            if parameter.grad is not None:
                update = _update(_real(_gradient(parameter)), optimizer.state.get(parameter, {}), group)
                squares = squares + update.square_().sum()
                elements += update.numel()
    return (squares / max(elements, 1)).sqrt()


def _gradient(parameter: Any) -> Tensor:
    """Spread over the ranks as the parameter and the optimizer's state are."""
    gradient = parameter.grad
    if hasattr(gradient, "placements") and gradient.placements != parameter.placements:
        return gradient.redistribute(placements=parameter.placements)
    return gradient


def _update(gradient: Tensor, state: dict[str, Tensor], group: dict[str, Any]) -> Tensor:
    """Adam's with a beta1 of 0, for one parameter. state: empty before its first step"""
    beta2, step = group["betas"][1], state.get("step", 0) + 1
    variance: Tensor = gradient.square() * (1 - beta2)
    if state:
        variance += beta2 * _real(state["exp_avg_sq"])
        if group["amsgrad"]:
            variance = variance.maximum(_real(state["max_exp_avg_sq"]))
    variance /= 1 - beta2**step
    return gradient / variance.sqrt_().add_(group["eps"])


def _real(tensor: Tensor) -> Tensor:
    local = local_part(tensor)
    return (torch.view_as_real(local) if local.is_complex() else local).float()
