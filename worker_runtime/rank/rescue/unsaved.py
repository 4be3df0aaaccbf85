"""Watches what affects training but is in no checkpoint: gradients, and the modes of modules and parameters.

A trainer chooses the steps of its own checkpoints, but a rescue can be of any step. A step is not rescued if a resume
from it would lose something that a resume from the last checkpoint would compute again.
"""

import weakref
from contextlib import ExitStack
from operator import call, is_
from typing import Any

from torch import Tensor

from ....checkpoint_io.state.subclasses import address_of
from .snapshot import Snapshot
from .watching import are_zero, versions


class PendingGradients:
    """Finds gradients that a later step may use: those computed after the update, or for an optimizer that sat it out.

    Gradients that an optimizer has used may stay until the next step clears them. To recognize them takes a list
    of all gradients in every step, so only hand-written loops get one (`note_update`). perdure's loops save the
    gradients of an optimizer that sits a step out, and the frameworks clear them.
    """

    def __init__(self) -> None:
        self._hooks = ExitStack()
        self._optimizers: list[_OptimizerWatch] = []

    def watch(self, snapshot: Snapshot) -> None:
        for each in snapshot.optimizers:
            has_hooks = "_optimizer_step_post_hooks" in vars(each)  # a wrapper may skip `Optimizer.__init__`
            if has_hooks and all(each is not known.optimizer for known in self._optimizers):
                watch = _OptimizerWatch(each)
                self._hooks.enter_context(watch.optimizer.register_step_post_hook(watch.note_step))
                self._optimizers.append(watch)

    def note_update(self) -> None:
        for each in self._optimizers:
            if each.has_stepped:
                each.note_used(each.gradients())

    def exist(self, snapshot: Snapshot) -> bool:
        """Whether there are any that `snapshot` lacks. The state of `Round.steps` includes them."""
        found = False
        for each in self._optimizers:
            if each.has_stepped:
                each.note_used([])
            elif not found and (gradients := each.gradients()):
                found = not each.has_used(gradients) and not are_zero(_unsaved(gradients, snapshot))
        return found

    def close(self) -> None:
        self._hooks.close()


class _OptimizerWatch:
    def __init__(self, optimizer: Any) -> None:
        self.optimizer = optimizer
        self.has_stepped = False
        self._used: list[weakref.ref[Tensor]] = []
        """The gradients at the end of the last update in which the optimizer has stepped. An `id` would be reused."""
        self._versions: list[int] = []

    def note_step(self, *_: object) -> None:
        self.has_stepped = True

    def note_used(self, gradients: list[Tensor]) -> None:
        self.has_stepped = False
        self._used = list(map(weakref.ref, gradients))
        self._versions = versions(gradients)

    def has_used(self, gradients: list[Tensor]) -> bool:
        """Return whether these are the gradients of its last step, and have not been written since."""
        return versions(gradients) == self._versions and all(map(is_, map(call, self._used), gradients))

    def gradients(self) -> list[Tensor]:
        groups = self.optimizer.param_groups
        return [gradient for group in groups for each in group["params"] if (gradient := each.grad) is not None]


def _unsaved(gradients: list[Tensor], snapshot: Snapshot) -> list[Tensor]:
    saved = {*snapshot.copied, *map(address_of, snapshot.large)} - {0}
    return [each for each in gradients if address_of(each) not in saved]


class Modes:
    """Tracks `Module.training` and `Parameter.requires_grad`, which a trainer may set once, at a certain step."""

    def __init__(self) -> None:
        self._resumed: list[bool] | None = None
        """The modes at the first update after the last checkpoint."""
        self._at_update: list[bool] = []
        self._at_boundary: list[bool] = []
        self._before_update: list[bool] = []

    def note_checkpoint(self) -> None:
        self._resumed = None

    def note_update(self, snapshot: Snapshot) -> None:
        self._before_update, self._at_update = self._at_boundary, _modes(snapshot)
        if self._resumed is None:
            self._resumed = self._at_update

    def note_boundary(self, snapshot: Snapshot) -> None:
        self._at_boundary = _modes(snapshot)

    @property
    def have_changed(self) -> bool:
        return self._resumed not in (None, self._at_update)

    def may_change(self, snapshot: Snapshot) -> bool:
        """Whether the finished step has set modes that the next one has not reset, and is not known to reset."""
        is_new = self._resumed is not None and self._at_boundary not in (self._at_update, self._before_update)
        return is_new and _modes(snapshot) != self._at_update


def _modes(snapshot: Snapshot) -> list[bool]:
    if any(late.at_boundary for late in snapshot.late):
        return []
    if snapshot.late:  # before a boundary, it does not save that a whole model is in evaluation mode
        return [parts.module.training for parts in snapshot.modules]
    modes = [each.training for parts in snapshot.modules for each in parts.submodules]
    return modes + [each.requires_grad for parts in snapshot.modules for each in parts.parameters]
