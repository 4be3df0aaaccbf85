"""Records in the heartbeat page when `torch.compile` is at work, so that the agent does not take that for a hang.

Dynamo's callbacks bracket each compilation, including that of a backward pass at its first use, and the recording of a
CUDA graph. They may run in autograd's thread. Overlapping compilations count as one. This module never imports torch.
"""

from contextlib import suppress
from time import monotonic_ns
from typing import Any

from ...protocol.patching.patches import PERMANENT
from ..shared.beat_page import W_COMPILED, W_COMPILING


def report_compilations(words: "memoryview[int]") -> None:
    """Record this process's compilations in the heartbeat page `words`, for the rest of its life."""

    def on_start(*details: object) -> None:
        words[W_COMPILING] = monotonic_ns()

    def on_end(*details: object) -> None:
        words[W_COMPILED] = monotonic_ns()  # first, so that the agent never counts the compilation as idle time
        words[W_COMPILING] = 0

    def register(handler: Any) -> None:
        handler.register_start_callback(on_start)
        handler.register_end_callback(on_end)

    def watch(module: Any) -> None:
        with suppress(AttributeError):  # the script's import must succeed with any torch
            handler = module.callback_handler
            register(handler)
            # `torch.compiler.reset` removes all callbacks.
            PERMANENT.after(handler, "clear", lambda: register(handler))

    PERMANENT.when_imported("torch._dynamo.callback", watch)
