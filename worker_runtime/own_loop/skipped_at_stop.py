"""Finds what a stop skips in a loop that saves only once `should_stop` has returned True, and has no `Round.update`.

Nothing could save the agreed step for such a trainer, so its stop cannot wait for the code after the call. The evidence
is what that code has changed in each of the round's first steps.
"""

from collections.abc import Callable

from ...protocol.optional.switches import STATE_SEARCH
from .skipped_changes import Hashes


class SkippedAtStop:
    """The changes between a call of `should_stop` and the head of the loop. `hashes` reads the present state."""

    def __init__(self, hashes: Callable[[], Hashes]) -> None:
        self._hashes = hashes
        self._at_call: Hashes = {}
        self._usual: set[str] | None = None
        """The entries that have changed each time; None before the first observation."""

    @STATE_SEARCH.local()
    def note_call(self) -> None:
        if self._usual is None or self._usual:
            self._at_call = self._hashes()

    @STATE_SEARCH.local()
    def note_head(self) -> None:
        """Note that the code after the call has run."""
        if not self._at_call:
            return
        changed = self._changed()
        if self._usual is not None:
            changed &= self._usual
        self._usual = changed
        self.forget_call()

    def forget_call(self) -> None:
        self._at_call = {}

    @STATE_SEARCH.local()
    def note_stop(self) -> None:
        """Note that `should_stop` returns True."""
        if self._usual:
            self._at_call = self._hashes()

    @STATE_SEARCH.local(default=())
    def skipped(self) -> list[str]:
        """At a save after `note_stop`, return the usual changes that the trainer has not made meanwhile."""
        if not self._usual or not self._at_call:
            return []
        return sorted(self._usual - self._changed())

    def _changed(self) -> set[str]:
        now = self._hashes()
        return {name for name, then in self._at_call.items() if then[0] != "version" and now.get(name) != then}
