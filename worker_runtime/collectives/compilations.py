"""Records in the heartbeat page when `torch.compile` is at work, so that the agent does not take that for a hang.

Dynamo's callbacks bracket each compilation, including that of a backward pass at its first use, and the recording of a
CUDA graph. They may run in autograd's thread. Overlapping compilations count as one. This module never imports torch.
"""

from contextlib import suppress
from time import monotonic_ns
from typing import Any, Protocol

from ...protocol.patching.patches import PERMANENT
from ..shared.beat_page import W_COMPILED, W_COMPILING


class CompilationListener(Protocol):
    """Work that belongs to each compilation, and therefore has its timeout."""

    def begin_compilation(self) -> None: ...

    def end_compilation(self) -> None: ...


LISTENERS: set[CompilationListener] = set()


def report_compilations(words: "memoryview[int]") -> None:
    """Record this process's compilations in the heartbeat page `words`, for the rest of its life."""

    def on_start(*details: object) -> None:
        words[W_COMPILING] = monotonic_ns()
        for listener in tuple(LISTENERS):
            listener.begin_compilation()

    def on_end(*details: object) -> None:
        # An exception would leave torch's count of the running compilations too high. torch calls this in a
        # `finally` block, where an interrupt is deferred for a while, so the listeners must be brief.
        for listener in tuple(LISTENERS):
            listener.end_compilation()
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
