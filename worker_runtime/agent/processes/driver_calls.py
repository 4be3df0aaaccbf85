"""Finds the uses of the CUDA driver that bypass torch, for the fork server.

A library may call the driver directly, and rely on torch to have initialized it. In the fork server such a call fails,
and a library that catches the error silently chooses other kernels than in the first process. `intercept` covers the
three ways from Python to the driver: Triton, NVIDIA's `cuda.bindings`, and ctypes.

Native code usually calls the CUDA runtime instead, which initializes the driver. `is_driver_initialized` detects that.
"""

import ctypes
import os
import re
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any

from ....protocol.patching.patches import Patches

TRITON_PROPERTIES = "get_device_properties"
"""Triton's function that returns the properties of a GPU as a dict."""
BINDINGS = "cuda.bindings.driver"
"""NVIDIA's module with the driver's functions. The handler gets their names with this prefix."""
_NEEDS_INITIALIZATION = re.compile(r"cu(?!DriverGetVersion|GetError)[A-Z]")

Handler = Callable[..., Any]
"""Receives the name of a function of the driver, a callable that goes on to the driver, and its arguments."""


def is_driver_initialized() -> bool:
    """Whether this process has called `cuInit`. This neither loads nor initializes the driver."""
    try:
        driver = ctypes.CDLL("libcuda.so.1", mode=os.RTLD_NOLOAD)
    except OSError:
        return False
    count = ctypes.c_int()
    return driver.cuDeviceGetCount(ctypes.byref(count)) == 0


def intercept(patches: Patches, handler: Handler) -> None:
    """Pass the calls that need an initialized driver to `handler`. With ctypes, the lookup stands for the call."""
    patches.when_imported("triton.backends.nvidia.driver", partial(_intercept_triton, patches, handler))
    patches.when_imported(BINDINGS, partial(_intercept_bindings, patches, handler))
    patches.wrap(ctypes.CDLL, "__getitem__", partial(_look_up, handler))


def _intercept_triton(patches: Patches, handler: Handler, module: ModuleType) -> None:
    """Triton compiles its native functions on first use, and keeps them in the only instance of `CudaUtils`."""

    def intercept_functions(utils: object) -> None:
        for name, function in list(vars(utils).items()):
            if callable(function):
                patches.replace(utils, name, partial(handler, name, function))

    def initialize(original: Any, utils: object, *args: Any, **kwargs: Any) -> None:
        original(utils, *args, **kwargs)
        intercept_functions(utils)

    utils_class = getattr(module, "CudaUtils", None)
    if utils_class is None:
        return
    patches.wrap(utils_class, "__init__", initialize)
    if hasattr(utils_class, "instance"):
        intercept_functions(utils_class.instance)


def _intercept_bindings(patches: Patches, handler: Handler, module: ModuleType) -> None:
    for name, function in list(vars(module).items()):
        if _NEEDS_INITIALIZATION.match(name):
            patches.replace(module, name, partial(handler, f"{BINDINGS}.{name}", function))


def _look_up(handler: Handler, original: Any, library: ctypes.CDLL, name: object) -> object:
    if isinstance(name, str) and _NEEDS_INITIALIZATION.match(name):
        return handler(name, original, library, name)
    return original(library, name)
