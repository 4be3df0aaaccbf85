"""Lets a module of the set-up take saved buffers of other shapes, such as a table of positions that has grown."""

from collections.abc import Callable
from typing import Any, cast

import torch
from torch import Tensor, nn

from ....checkpoint_io.state.objects.nodes import NOT_PERSISTENT, own_dict

Form = tuple[tuple[int, ...], torch.dtype, str]
"""The shape, the dtype and the type of the device."""
Grown = dict[tuple[str, str], Form]
"""By the names of the layer and of the buffer."""


class BuiltBuffers:
    """The shapes of a module's buffers after the set-up."""

    def __init__(self, module: nn.Module) -> None:
        self._layers: dict[str, nn.Module] = dict(cast("Any", module).named_modules())
        self._shapes = {key: buffer.shape for key, buffer in self._buffers().items()}

    def _buffers(self) -> dict[tuple[str, str], Tensor]:
        found: dict[tuple[str, str], Tensor] = {}
        for path, layer in self._layers.items():
            attributes: dict[str, Any] = own_dict(layer)
            for name, buffer in attributes["_buffers"].items():
                if type(buffer) is Tensor and name not in attributes[NOT_PERSISTENT]:
                    found[path, name] = buffer
        return found

    def grown(self) -> Grown:
        """Return the buffers that are new, or have another shape."""
        changed = ((key, buffer) for key, buffer in self._buffers().items() if self._shapes.get(key) != buffer.shape)
        return {key: (tuple(buffer.shape), buffer.dtype, buffer.device.type) for key, buffer in changed}

    def grow(self, grown: Grown, device_of_type: Callable[[str], torch.device]) -> None:
        """Make room for a result of `grown`, which a state dict then fills."""
        for (path, name), (shape, dtype, device) in grown.items():
            if path in self._layers:
                self._layers[path].register_buffer(name, torch.zeros(shape, dtype=dtype, device=device_of_type(device)))
