"""Refuses to start a training over with a model that an earlier round has already trained.

That happens if the script creates its model outside the decorated function, and a fault precedes the first checkpoint.
"""

from typing import Any

import torch
from torch.utils.weak import WeakIdKeyDictionary


class InitialWeights:
    """Remembers checksums of the parameters with which the rounds of one function have started from step 0."""

    def __init__(self) -> None:
        self._sums: Any = WeakIdKeyDictionary()

    def check(self, model: torch.nn.Module) -> list[str]:
        """Record the model's parameters, or compare them if an earlier round has started with the same objects.

        Returns:
            The checksums of the trainable parameters.

        Raises:
            ValueError: If a parameter has changed since then.
        """
        checksums: list[str] = []
        for name, parameter in model.named_parameters():
            if not parameter.requires_grad or torch.nn.parameter.is_lazy(parameter) or parameter.is_meta:
                continue
            values: Any = getattr(parameter, "to_local", parameter.detach)()
            total = repr(values.sum().item())  # as text, so that NaN equals itself
            if self._sums.setdefault(parameter, total) != total:
                raise ValueError(
                    f"the training starts again from step 0, but the parameter {name!r} still has the updates of an "
                    "earlier round: create or load the model inside the decorated function"
                )
            checksums.append(total)
        return checksums
