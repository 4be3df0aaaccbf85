"""Decides when an agent starts a failover controller, because the job's controller died and was not restarted. Pure.

All agents lose the controller at the same time. They take turns in order of their index, so that few controllers are
started before one of them takes over. If several start, only the one that gets the journal's lease continues. An agent
whose attempt failed retries later, because the old controller may still have had a heartbeat.
"""

from math import inf

TURN_S = 0.25
"""The delay between the turns of two consecutive agents."""
LONGEST_PAUSE_S = 60.0
"""The maximum of the exponential backoff between one agent's attempts."""


class ControllerWatch:
    """Tracks how long an agent has had no controller, and schedules its failover attempts."""

    def __init__(self, order: int | None) -> None:
        """order: this agent's index in the job; None if the agent never starts a controller"""
        self._order = order
        self._pause_s = 0.0
        self.absent_since: float | None = None
        """When the agent started to wait for a controller; None if it has one or has given up."""
        self.failover_at: float | None = None
        """The time of the next failover attempt."""

    @property
    def is_connected(self) -> bool:
        return self.absent_since is None

    def controller_lost(self, timeout_s: float, now: float) -> None:
        self.absent_since = now
        if self._order is not None and timeout_s != inf:
            self._pause_s = timeout_s
            self.failover_at = now + timeout_s + self._order * TURN_S

    def stop_waiting(self) -> None:
        """Cancel the controller timeout and the failover timer, because there is a controller or the job is over."""
        self.absent_since = self.failover_at = None

    def discount_suspension(self, gap_s: float) -> None:
        """Postpone the controller timeout and the failover by the time for which this agent was suspended."""
        if self.absent_since is not None:
            self.absent_since += gap_s
        if self.failover_at is not None:
            self.failover_at += gap_s

    def is_failover_due(self, now: float) -> bool:
        """Return whether to start a failover controller now, and if so schedule the next attempt."""
        if self.failover_at is None or now < self.failover_at:
            return False
        assert not self.is_connected, "a failover is scheduled only while the agent has no controller"
        # A `takeover_timeout` above the limit is kept, so that the pause never shrinks.
        self._pause_s = min(self._pause_s * 2, max(LONGEST_PAUSE_S, self._pause_s))
        self.failover_at = now + self._pause_s
        return True
