"""Checks in each step that a batch loop with `next` can be saved at that call.

`cpython/next_calls.py` checks the form of the loop. But the call may also be in the middle of a step, as when a GAN
generates its samples before it takes the real ones. No checkpoint holds the autograd graph of such a forward pass.
"""

from types import FrameType

import torch

from ...cpython.control_flow import ForStatement
from ...cpython.frames import FrameId, locals_of
from ...cpython.next_calls import NextCall

OPTIONAL_INTERNALS = ("_get_sequence_nr",)


def count_autograd_nodes() -> int:
    """Return how many autograd nodes this thread has created, or 0 if torch does not report that."""
    return getattr(torch.autograd, "_get_sequence_nr", lambda: 0)()


class WhileLoop:
    """A batch loop that is no `for` statement over the loader. Use it only while that loop asks for a batch."""

    def __init__(self, call: ForStatement, epoch_loop: ForStatement, earlier_nodes: int) -> None:
        """earlier_nodes: the result of `count_autograd_nodes` when the script created its iterator."""
        self._frame_id = FrameId(call.frame, call.code)
        frame = self._frame_id.find()
        assert frame is not None
        self._call = NextCall(frame, epoch_loop)
        self._follows_forward_pass = count_autograd_nodes() != earlier_nodes
        self.assignments = self._call.assignments

    def find_obstacle(self) -> str | None:
        """Return why a resume could not continue at the running call, or None if it can."""
        if self._call.obstacle is not None:
            return self._call.obstacle
        frame = self._frame_id.find()
        if frame is None or not self._call.is_in_same_call(frame):
            return "continues its iterator in another call of a function"
        if self._follows_forward_pass or self._holds_graph(frame):
            return "calls next after a forward pass of the same step"
        return None

    def _holds_graph(self, frame: FrameType) -> bool:
        """Detect a forward pass that only later steps run before the call."""
        if not self._call.assigned_before:
            return False
        values = map(locals_of(frame).get, self._call.assigned_before)
        return any(isinstance(value, torch.Tensor) and value.grad_fn is not None for value in values)
