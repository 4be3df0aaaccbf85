"""Logs and counts the connections and messages that the controller refuses.

Unrelated clients may connect to an open port repeatedly. Each reason is therefore logged only on its first occurrence,
and the totals are logged at the end.
"""

from collections import Counter

from ..protocol.host.text import counted
from ..protocol.log_events.processes import RefusedEvent
from .log.logbook import Logbook

REASONS_LIMIT = 1000
"""Maximum number of distinct reasons to track. A reason may quote a peer's data, so there could be any number."""


class Refusals:
    """Counts the messages and connections that the controller refuses by reason and logs them."""

    def __init__(self, log: Logbook) -> None:
        self._log = log
        self._messages: Counter[str] = Counter()
        self._connections: Counter[str] = Counter()
        self._logged_once: set[str] = set()

    def message(self, reason: str) -> None:
        """Count a refused message."""
        if reason not in self._messages:
            if len(self._messages) >= REASONS_LIMIT:
                reason = "other reasons"
            else:
                self._log.line(RefusedEvent(f"refused a message: {reason}", level="warning"))
        self._messages[reason] += 1

    def once(self, text: str) -> None:
        """Log `text` only once. Used for an agent that keeps repeating a deferred Hello."""
        if text not in self._logged_once and len(self._logged_once) < REASONS_LIMIT:
            self._logged_once.add(text)
            self._log.line(RefusedEvent(text, level="warning"))

    def connections(self, counts: Counter[str]) -> None:
        """Update the cumulative counts of refused connections, and log any new reason."""
        for reason in counts.keys() - self._connections.keys():
            self._log.line(RefusedEvent(f"refused a connection: {reason}", level="warning"))
        self._connections = counts

    def log_totals(self) -> None:
        totals = [f"{counted(count, 'connection')} ({reason})" for reason, count in sorted(self._connections.items())]
        totals += [f"{counted(count, 'message')} ({reason})" for reason, count in sorted(self._messages.items())]
        if totals:
            self._log.line(RefusedEvent(f"refused in total: {', '.join(totals[:20])}", level="warning"))
