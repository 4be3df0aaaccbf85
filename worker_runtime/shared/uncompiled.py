"""Hides perdure's hooks from `torch.compile`."""

import sys
from collections.abc import Callable


def uncompiled(function: Callable[..., None]) -> Callable[..., None]:
    """Keep `torch.compile` from tracing a hook, without importing the compiler."""
    if "torch._dynamo" not in sys.modules:
        return function
    return sys.modules["torch"].compiler.disable(function)
