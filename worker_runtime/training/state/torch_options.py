"""Saves the global options of torch that training has changed, such as the default dtype.

A layer may set one at its first call, and note that in an attribute. A resume restores the attribute, so the layer
would not set the option again. An option that training has left alone stays as the new process has set it.
"""

import sys
from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial
from operator import attrgetter
from typing import Any, NamedTuple

import torch

from ....protocol.formats import require_format

FORMAT = 1

Options = Mapping[str, Any]

_FUNCTIONS = {
    "get_default_dtype": "set_default_dtype",
    "get_num_threads": "set_num_threads",
    "get_float32_matmul_precision": "set_float32_matmul_precision",
    "backends.cuda.flash_sdp_enabled": "backends.cuda.enable_flash_sdp",
    "backends.cuda.mem_efficient_sdp_enabled": "backends.cuda.enable_mem_efficient_sdp",
    "backends.cuda.math_sdp_enabled": "backends.cuda.enable_math_sdp",
    "backends.cuda.cudnn_sdp_enabled": "backends.cuda.enable_cudnn_sdp",
    "backends.cuda.fp16_bf16_reduction_math_sdp_allowed": "backends.cuda.allow_fp16_bf16_reduction_math_sdp",
    "backends.mha.get_fastpath_enabled": "backends.mha.set_fastpath_enabled",
}
"""Each getter with its setter. The matmul precision includes `cuda.matmul.allow_tf32`."""
_ATTRIBUTES = (
    "backends.cuda.matmul.allow_fp16_reduced_precision_reduction",
    "backends.cuda.matmul.allow_bf16_reduced_precision_reduction",
    "backends.cuda.matmul.allow_fp16_accumulation",
    "backends.cudnn.enabled",
    "backends.cudnn.benchmark",
    "backends.cudnn.deterministic",
    "backends.cudnn.allow_tf32",
    "backends.mkldnn.enabled",
    "backends.mkldnn.deterministic",
    "backends.opt_einsum.enabled",
    "utils.deterministic.fill_uninitialized_memory",
)
_PRECISIONS = (
    "",
    ".cudnn",
    ".cuda.matmul",
    ".cudnn.conv",
    ".cudnn.rnn",
    ".mkldnn.matmul",
    ".mkldnn.conv",
    ".mkldnn.rnn",
)
"""The owners of `fp32_precision`. Each refines earlier options, so this order matters."""


class _Option(NamedTuple):
    get: Callable[[], Any]
    set: Callable[[Any], object]


class TorchOptions:
    """Follows the options from its creation. One that has changed once is saved from then on."""

    def __init__(self) -> None:
        self._first = dict(_read())
        self._changed = set[str]()

    def changes(self) -> Options:
        """Return the present value of each option that has changed."""
        present = dict(_read())
        self._changed.update(name for name, value in present.items() if value != self._first.get(name))
        return {name: value for name, value in present.items() if name in self._changed}

    def apply(self, changes: Options) -> None:
        """Set a result of `changes`, without the options that this version of torch lacks."""
        for name, option in _options().items():
            if name in changes:
                self._changed.add(name)
                option.set(changes[name])

    def undo(self) -> None:
        """Set the options back, because the next round of this process may resume from before their change."""
        self.apply({name: self._first[name] for name in self._differing()})

    def _differing(self) -> list[str]:
        present = dict(_read())
        return [name for name, first in self._first.items() if present.get(name) != first]

    def stored(self) -> tuple[int, Options]:
        return FORMAT, self.changes()

    def restore(self, stored: tuple[int, Options] | None) -> None:
        """stored: None for a checkpoint of 0.10.0 or earlier."""
        if stored is not None:
            version, changes = stored
            require_format("the record of torch's options", version, FORMAT)
            self.apply(changes)


def _read() -> Iterator[tuple[str, Any]]:
    for name, option in _options().items():
        try:
            yield name, option.get()
        except RuntimeError:  # the older interface for TF32 has no value once the script has used the newer one
            continue


def _flushes_denormals() -> bool:
    """torch has no getter for this mode of the CPU, which applies to Python's floats too."""
    return sys.float_info.min / 2 == 0


@cache
def _options() -> dict[str, _Option]:
    options = {"deterministic_algorithms": _Option(torch.get_deterministic_debug_mode, _set_determinism)}
    options["flush_denormal"] = _Option(_flushes_denormals, torch.set_flush_denormal)
    for getter, setter in _FUNCTIONS.items():
        options[getter] = _Option(attrgetter(getter)(torch), attrgetter(setter)(torch))
    precisions = [f"backends{owner}.fp32_precision" for owner in _PRECISIONS]
    for path in (*_ATTRIBUTES, *precisions):
        owner_path, _, name = path.rpartition(".")
        owner = attrgetter(owner_path)(torch)
        options[path] = _Option(partial(getattr, owner, name), partial(setattr, owner, name))
    return options


def _set_determinism(mode: int) -> None:
    """mode: a result of `get_deterministic_debug_mode`. Its own setter would leave out the compiler's option."""
    torch.use_deterministic_algorithms(mode=mode > 0, warn_only=mode == 1)
