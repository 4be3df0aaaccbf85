"""Relates the calls of `due` and `save` in a trainer's own loop to its step boundaries.

A checkpoint should hold the state of the boundary, so the copy of a `save` before it is deferred if possible. The
places of the calls also show from where the trainer can resume.
"""

from collections.abc import Callable
from typing import Any

from ...checkpoint_io.state.kinds import entries_of
from ..rank.rescue.snapshot import Saved, Snapshot, small_tree
from ..rank.rescue.watching import hash_samples
from .deferred_save import DeferredSaving
from .differences import differences
from .local_state import is_loader

SAVE_LAST = "move due and save to the end of the loop, or use round.steps"


class OwnCheckpoints:
    """The trainer's checkpoints in one round.

    deferred: the latest save whose copy was deferred.
    in_inner_loop, after_inner_loop: where the trainer has called `due` or `save`.
    """

    def __init__(self, refuse: Callable[[str], None]) -> None:
        self._refuse = refuse
        self.deferred: DeferredSaving | None = None
        self.in_inner_loop = self.after_inner_loop = False
        self._at_call = b""
        """The small state at a call before this step's boundary."""
        self._copied: int | None = None
        """The fingerprint of the tensors, if that call has copied them."""
        self._has_compared = False

    def forget_step(self) -> None:
        if self.deferred is not None:
            self.deferred.drop()
        self.deferred = None
        self._at_call = b""
        self._copied = None

    def note_place(self, *, is_after_loop: bool) -> None:
        """Note whether a step's first call of `due` or `save` is in the innermost loop, or after it."""
        if is_after_loop:
            self.after_inner_loop = True
        else:
            self.in_inner_loop = True

    def note_call(self, snapshot: Snapshot, *, copies: bool) -> None:
        if self._copied is None and (copies or not self._at_call):
            self._at_call, self._copied = snapshot.data, hash_samples(snapshot) if copies else None

    def may_defer(self, step: int, snapshot: Snapshot) -> bool:
        """False until an earlier step has shown that no step counter advances after the call; see `compare`."""
        if self._has_compared:
            return True
        others = _without_own_counter(snapshot)
        return not any(_holds(each, step) for name, each in small_tree(snapshot.data).items() if name not in others)

    def compare(self, step: int, snapshot: Snapshot) -> str | None:
        """Compare the call with the boundary. Return the obstacle to a rescue, if any."""
        if not self._at_call:
            return None
        self._has_compared, found = True, differences(self._at_call, snapshot.data)
        for name, then, now in found:
            is_own = not any(name.startswith(f"{entry}.") for entry in _without_own_counter(snapshot))
            if is_own and type(then) is type(now) is int and (then, now) == (step, step + 1):
                # A resumed trainer probably adds one to the saved counter, which is wrong for a state of the boundary.
                self._refuse(f"advances {name!r} after its call of due or save: {SAVE_LAST}")
        if self._copied is None or (not found and self._copied == hash_samples(snapshot)):
            return None
        what = repr(found[0][0]) if found else "a parameter or another large tensor"
        # The shards of a rescue would be mixed with the saved ones.
        return f"changes {'its random number generators' if '.random.generators' in what else what} after its save"

    def resumes_in_inner_loop(self, snapshot: Snapshot) -> bool:
        return self.in_inner_loop or (not self.after_inner_loop and bool(_loaders(snapshot)))


def _without_own_counter(snapshot: Snapshot) -> set[str]:
    """Return the entries whose counters are not the trainer's. What `exact_state` adds may repeat a scheduler's."""
    return {*snapshot.schedules, *_loaders(snapshot), "perdure"}


def _loaders(snapshot: Snapshot) -> list[str]:
    return [name for name, each in snapshot.wrappers.items() if is_loader(each)]


def _holds(value: Any, number: int) -> bool:
    if isinstance(value, Saved):
        return _holds(value.value, number)
    if isinstance(value, tuple | int):  # the first includes modules and optimizers
        return value == number
    return any(_holds(each, number) for each in (entries_of(value) or getattr(value, "__dict__", {})).values())
