"""Holds an agent's expired timeouts back until it is known that the job's file system answers. Pure.

1. When a timeout expires, the agent probes the job's directories and asks the controller for an *inquiry*, in which all
   agents do so. Its own probe is not enough, because its ranks may wait for those of stalled nodes.
2. The timeout counts as soon as the controller concludes that most nodes are not stalled, usually within milliseconds.
3. While the controller reports a stall, no timeout runs. Afterwards all start again.
4. Without the controller's answer, the agent follows its own probe and reads.
5. A directory has at most one probe at a time, because a blocked one occupies a thread until the stall ends.
6. A blocked read of a rank is reported at once, so the controller knows of it when a timeout expires.
"""

from math import inf

from ....protocol.names import AgentName
from ....protocol.reports.probes import ANSWER_S, BLOCKED_S, STALL_LIMIT_S, ProbeReport, ProbeRequest, probed_save
from .actions import ProbeDirectory
from .desired_state import DesiredState
from .failover import ControllerWatch
from .gathering import Outbox
from .hang import ProgressBySlot, RankProgress

FRESH_S = 2.0
"""For this long after an inquiry, further timeouts count without another one."""
CONCLUSION_S = ANSWER_S + 1.0
"""How long an agent waits for the controller to conclude an inquiry."""
PAUSE_LEAD_S = 10.0
"""The last third of a pause, but at most this long, is the time for an inquiry; see `_is_running_out`."""


class DirectoryProbes:
    """Decides when an agent probes, and whether its timeouts count. Adds its actions to `outbox`."""

    def __init__(
        self,
        agent: AgentName,
        directories: tuple[str, ...],
        job: DesiredState,
        controller: ControllerWatch,
        outbox: Outbox,
    ) -> None:
        """directories: what to probe besides `save`. Without any, the agent never probes."""
        self._directories = directories
        self._job = job
        self._controller = controller
        self._outbox = outbox
        self._pending: dict[str, float] = {}
        """When each probe began that has not returned."""
        self._blocked_read: str | None = None
        self._read_blocked_at = 0.0
        self._report = ProbeReport(agent, 0)
        """What the controller was last sent."""
        self._inquiry = 0
        """The latest inquiry for which probes were started."""
        self._is_requesting = False
        """Whether an expired timeout waits for an inquiry."""
        self._requested_at = 0.0
        self._requested_after = -1
        """`after` of the latest request. Until `Directive.probed` exceeds it, the controller has not answered."""
        self._step = -1
        self._inquired_pause = 0.0
        """The end of the latest pause that has caused an inquiry."""
        self.is_stalled = False
        self.released_at = -inf
        """When the timeouts were last allowed to count."""

    @property
    def holds_timeouts(self) -> bool:
        return self.is_stalled or self._is_requesting

    @property
    def _is_stopping(self) -> bool:
        return self._job.directive.ends or self._job.is_over

    def may_expire(self, now: float) -> bool:
        """Return whether an expired timeout counts. If that is not known yet, begin to find it out."""
        if not self._directories or self._is_stopping:
            return True
        if self.holds_timeouts:
            return False
        if now - self.released_at <= FRESH_S:
            return True
        self._is_requesting = True
        self._requested_after = self._job.directive.probed
        self._requested_at = now
        self._outbox.add(ProbeRequest(self._requested_after))
        self._probe(now)
        return False

    def note_pages(self, pages: ProgressBySlot, now: float) -> None:
        """Record the ranks' step from a periodic sample, and ask for an inquiry if a pause is running out."""
        self._step = max((page.step for page in pages.values()), default=-1)
        for page in pages.values():
            if _is_running_out(page, now) and abs(page.pause_until - self._inquired_pause) > PAUSE_LEAD_S:
                self._inquired_pause = page.pause_until
                self.may_expire(now)

    def note_return(self, directory: str) -> None:
        """Record that the probe of `directory` has returned. An error is an answer too."""
        self._pending.pop(directory, None)

    def note_read(self, blocked_file: str | None, now: float) -> None:
        if self._blocked_read is None:
            self._read_blocked_at = now
        self._blocked_read = blocked_file

    def repeat_report(self) -> None:
        """Send the latest report to a new controller, whose journal may have stalled too."""
        if self._report.inquiry or self._report.blocked or self._report.blocked_read:
            self._outbox.add(self._report)

    def deadline(self) -> float | None:
        """Return when `review` has to be called, apart from its call with each sample of the pages."""
        times = [since + BLOCKED_S for path, since in self._pending.items() if path not in self._report.blocked]
        if self._is_requesting:
            times.append(self._requested_at + CONCLUSION_S)
        return min(times, default=None)

    def review(self, now: float) -> None:
        """Answer the controller's inquiry, report changes, and decide whether the timeouts are held."""
        if not self._directories:
            return
        directive = self._job.directive
        if directive.probe != self._inquiry:
            self._inquiry = directive.probe
            self._probe(now)
        self._send_changes(now)
        is_on_its_own = not self._controller.is_connected and not self._pending
        if not self._is_requesting:
            self._follow_stall(now)
        elif directive.is_stalled or directive.probed > self._requested_after or self._is_stopping:
            self._conclude(now, is_stalled=directive.is_stalled)
        elif now >= self._requested_at + CONCLUSION_S or is_on_its_own:
            self._conclude(now, is_stalled=self._is_blocked(now))

    def _conclude(self, now: float, *, is_stalled: bool) -> None:
        self._is_requesting = False
        self.is_stalled = is_stalled and not self._is_stopping
        self.released_at = now

    def _follow_stall(self, now: float) -> None:
        directive = self._job.directive
        has_answer = directive.is_stalled or directive.probed > self._requested_after
        if self._is_stopping:
            self.is_stalled = False
        elif self._controller.is_connected and has_answer:
            self.is_stalled = directive.is_stalled
        else:
            self.is_stalled = self.is_stalled and self._is_blocked(now)

    def _is_blocked(self, now: float) -> bool:
        """Whether this agent's own probes or reads show a stall that is still worth waiting for."""
        if self._report.blocked:
            return now - min(self._pending.values()) < STALL_LIMIT_S
        return self._blocked_read is not None and now - self._read_blocked_at < STALL_LIMIT_S

    def _probe(self, now: float) -> None:
        directories = list(self._directories)
        if (save := probed_save(self._job.settings)) is not None:
            directories.append(save)
        for directory in directories:
            if directory not in self._pending:
                self._pending[directory] = now
                self._outbox.add(ProbeDirectory(directory))

    def _send_changes(self, now: float) -> None:
        blocked = tuple(path for path, since in self._pending.items() if now >= since + BLOCKED_S)
        answered = self._report.inquiry
        if blocked or not self._pending:
            answered = self._inquiry
        sent = self._report
        if (answered, blocked, self._blocked_read) != (sent.inquiry, sent.blocked, sent.blocked_read):
            self._report = ProbeReport(sent.agent, answered, blocked, self._step, self._blocked_read)
            self._outbox.add(self._report)


def _is_running_out(page: RankProgress, now: float) -> bool:
    """Whether a rank's pause is about to end, and there is still time for an inquiry.

    perdure's own waits in a rank, as for a write or for rank 0, are pauses at whose end the rank raises an error.
    """
    lead_s = min(page.pause_max_s / 3, PAUSE_LEAD_S)
    return lead_s > BLOCKED_S and 0 < page.pause_until - now <= lead_s
