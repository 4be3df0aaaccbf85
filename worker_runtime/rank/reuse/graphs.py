"""Destroys the CUDA graphs of a round that is over.

NCCL's abort does not return while a graph that has captured one of the communicator's operations exists
(`commDestroySync` in NCCL's init.cc). Tracebacks, reference cycles and `torch.compile` keep graphs alive, so waiting
for the garbage collector is not enough. Whether a graph contains a collective is not visible, so this applies to
every graph that was captured while the process had a communicator.
"""

import sys
import weakref
from typing import Any

from ...collectives.backends import backends
from ...collectives.method_hooks import before_method

CAPTURE = ("torch.cuda", "CUDAGraph.capture_begin")
COMPILED = "torch._inductor.cudagraph_trees"
"""The module that keeps the graphs of `torch.compile(mode="reduce-overhead")`."""


class CapturedGraphs:
    """The CUDA graphs that may refer to the communicators of the current round."""

    def __init__(self) -> None:
        self._graphs: weakref.WeakSet[Any] = weakref.WeakSet()
        self._all: weakref.WeakSet[Any] = weakref.WeakSet()
        """Every graph that was captured and not destroyed here, with or without communicators."""
        self._any_destroyed = False
        self.makers = {CAPTURE: before_method(self._note_capture)}
        """For `TorchHooks`."""

    def _note_capture(self, graph: object) -> None:
        self._all.add(graph)
        if backends():
            self._graphs.add(graph)

    def destroy(self) -> None:
        """Reset the captured CUDA graphs once the main thread has left the training function. A later replay raises."""
        while self._graphs:
            self._any_destroyed = True
            graph = self._graphs.pop()
            self._all.discard(graph)
            graph.reset()

    @property
    def any_alive(self) -> bool:
        """Whether a graph exists that may still be replayed."""
        return bool(self._all)

    @property
    def may_block(self) -> bool:
        """Whether a graph exists that `destroy` would reset."""
        return bool(self._graphs)

    def forget_compiled(self) -> None:
        """Make `torch.compile` capture its CUDA graphs again, if any were destroyed. Call this after the abort."""
        destroyed = self._any_destroyed
        self._any_destroyed = False
        if destroyed and COMPILED in sys.modules:
            sys.modules["torch._dynamo"].reset()
            sys.modules[COMPILED].reset_cudagraph_trees()
