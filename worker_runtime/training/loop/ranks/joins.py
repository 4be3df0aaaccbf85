"""Follows torch's `Join`, in which a rank without further batches imitates the collectives of DDP, but no others."""

import gc
from collections.abc import Callable, Sequence
from typing import Any

from torch.distributed.algorithms.join import Join

from .....protocol.patching.patches import Call, Patches


class Joins:
    """The `Join` contexts around a loop and in its body.

    Attributes:
        has_ended: Whether all ranks have left a context, since the caller has last reset this.
    """

    def __init__(self, patches: Patches, ddp_models: Sequence[Any]) -> None:
        self.has_ended = False
        self._patches = patches
        self._is_inside = False
        self._is_counting = False
        self._count: tuple[Any, int] | None = None
        """The all-reduce with which the latest forward pass has counted the training ranks, and its group's size."""
        self._around = _context_of(ddp_models)
        patches.intercept(Join, "__enter__", self._enter)
        patches.after(Join, "__exit__", self._exit)
        if self._around is not None:
            self._start_counting()

    @property
    def is_open(self) -> bool:
        return self._is_inside or self._around is not None

    def has_any_rank_joined(self) -> bool:
        """Return whether the latest forward pass has found a rank without further batches. Waits for the GPU."""
        if self._count is None:
            return False
        work, size = self._count
        work.wait()
        return work.result()[0].item() < size

    def wait_for_other_ranks(self) -> None:
        """Do now what the context around the loop does at its end, because the last checkpoint needs all ranks.

        Its own exit then finds that all ranks have joined, and that they have the same model.
        """
        if self._around is not None:
            self._around.__exit__(None, None, None)
            self._around = None

    def _enter(self, call: Call) -> None:
        self._is_inside = call.get(0, "self")._enable
        self._start_counting()

    def _exit(self) -> None:
        self.has_ended |= self._is_inside
        self._is_inside = False
        self._count = None

    def _start_counting(self) -> None:
        if not self._is_counting:
            self._is_counting = True
            self._patches.wrap(Join, "notify_join_context", self._keep_count)

    def _keep_count(self, notify: Callable[..., Any], joinable: Any, *args: Any, **kwargs: Any) -> Any:
        work = notify(joinable, *args, **kwargs)
        if work is not None and self.is_open:
            self._count = (work, joinable.join_process_group.size())
        return work


def _context_of(ddp_models: Sequence[Any]) -> Any:
    """Return the context that the script has entered before the loop, or None. A model does not refer to it."""
    configured = [model for model in ddp_models if model._join_config.enable]
    if not configured or configured[0]._join_config.throw_on_early_termination:
        return None
    contexts: list[Any] = [found for found in gc.get_referrers(Join) if type(found) is Join]
    return next((context for context in contexts if configured[0] in context._joinables), None)
