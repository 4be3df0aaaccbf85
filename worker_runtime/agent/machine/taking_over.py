"""Decides when an agent starts a failover controller, because the job's controller died and was not restarted. Pure.

All agents lose the controller at the same time. They take turns in order of their index, so that few controllers are
started before one of them takes over. If several start, only the one that gets the journal's lease continues. An agent
whose attempt failed retries later, because a file server may keep a dead machine's lock for minutes.
"""

from math import inf

TURN_S = 0.25
"""The delay between the turns of two consecutive agents."""
LONGEST_PAUSE_S = 60.0
"""The maximum of the exponential backoff between one agent's attempts."""


class Takeover:
    """The schedule of one agent's failover attempts."""

    def __init__(self, order: int | None) -> None:
        """order: this agent's index in the job; None if the agent never starts a controller"""
        self._order = order
        self._pause_s = 0.0
        self.at: float | None = None
        """The time of the next attempt; None while there is a controller."""

    def controller_lost(self, timeout_s: float, now: float) -> None:
        if self._order is not None and timeout_s != inf:
            self._pause_s = timeout_s
            self.at = now + timeout_s + self._order * TURN_S

    def over(self) -> None:
        """Cancel further attempts, because there is a controller or the job is over."""
        self.at = None

    def excuse(self, gap_s: float) -> None:
        """Postpone the next attempt by the time for which this agent, and perhaps the controller, was suspended."""
        if self.at is not None:
            self.at += gap_s

    def is_due(self, now: float) -> bool:
        """Return whether to start a controller now, and if so schedule the next attempt."""
        if self.at is None or now < self.at:
            return False
        self._pause_s = min(self._pause_s * 2, max(LONGEST_PAUSE_S, self._pause_s))
        self.at = now + self._pause_s
        return True
