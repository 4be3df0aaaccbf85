"""Measures how long a GPU waits for DistributedDataParallel's buckets in the middle of a backward pass.

DDP's reducer is a C++ hook on the autograd node that accumulates a parameter's gradient. For the last parameter of a
bucket it starts the all-reduce and calls `Work.get_future`. With `ProcessGroupNCCL2` before torch 2.16 that call makes
the compute stream wait at once, so nothing is left of the wait when the backward pass ends.

The measurement begins in the process group's pre-hook (`recorder.py`), and ends in a hook that follows the reducer's on
the same node. With a torch that does not wait there, it measures nothing.

Only the nodes that have started a collective get that hook, so the cost grows with the buckets and not with the
parameters. They get it after their pass, because a node's hooks must not change while autograd runs them.
"""

import sys
from typing import Any

from ...protocol.optional.switches import STRAGGLER_TIMING
from .device_waits import DeviceWaits

_HOOKED_BY = "perdure_bucket_waits"
"""The key in a node's `metadata` under which the node refers to the `BucketWaits` that has hooked it."""


class BucketWaits:
    """Measures the compute stream's waits in the hooks of autograd's `AccumulateGrad` nodes."""

    def __init__(self, device: DeviceWaits) -> None:
        self._device = device
        self._began: Any = None
        self._new_nodes: list[Any] | None = None
        """The nodes to hook after the current backward pass; None outside a pass that is measured."""

    @property
    def is_measuring(self) -> bool:
        """Whether a measurement is open. It includes the waits of a communication hook, which must not count twice."""
        return self._began is not None

    @STRAGGLER_TIMING.local()
    def start_pass(self) -> None:
        self._new_nodes = []

    @STRAGGLER_TIMING.local()
    def begin(self) -> None:
        """Begin a measurement, if an `AccumulateGrad` node is about to start an asynchronous collective."""
        if self._new_nodes is None or self.is_measuring:
            return
        node: Any = sys.modules["torch"]._C._current_autograd_node()
        if not hasattr(node, "variable"):
            return
        if node.metadata.get(_HOOKED_BY) is self:
            self._began = self._device.begin()
        else:
            self._new_nodes.append(node)

    @STRAGGLER_TIMING.local()
    def finish_pass(self) -> None:
        """Hook the nodes that have started their first collective. Call this also after a pass that has failed."""
        nodes = self._new_nodes or ()
        self._new_nodes = None
        self._began = None
        for node in nodes:
            if node.metadata.get(_HOOKED_BY) is not self:
                node.metadata[_HOOKED_BY] = self
                node.register_hook(self._end)

    @STRAGGLER_TIMING.local()
    def _end(self, inputs: object, outputs: object) -> None:
        began = self._began
        if began is not None:
            self._began = None
            self._device.end(began)
