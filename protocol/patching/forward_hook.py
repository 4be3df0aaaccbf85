"""A global forward hook that notices passes without gradients.

It is not in `worker_runtime/rank/`, because `torch.compile` skips that code, and a skipped hook would break the graph.
"""

from collections.abc import Callable
from typing import Any


def before_inference(torch: Any, action: Callable[[], None]) -> Any:
    """Call `action` before each uncompiled forward pass without gradients. Return the hook's handle."""

    def before_forward(module: object, inputs: object) -> None:
        if torch.compiler.is_compiling():  # the process's first compilation may begin now
            return
        if not torch.is_grad_enabled():
            action()

    return torch.nn.modules.module.register_module_forward_pre_hook(before_forward)
