"""Decides how and when the agent stops: after a signal, at the end of the job, or without a controller. Pure."""

from ....protocol.exit_codes import ExitCode
from ....protocol.faults import ExpiredTimeout
from ....protocol.host.signals import REPEAT_WINDOW_S
from ....protocol.log_events.job import EndingEvent
from ....protocol.messages.controller_agent import Directive, Phase, StopRequest
from ....protocol.messages.log_line import LogLine
from ....protocol.names import NO_ROUND
from .actions import Leave
from .desired_state import DesiredState
from .failover import ControllerWatch
from .gathering import Outbox
from .slot_table import SlotTable

STOP_ANSWER_S = 5.0
"""How long the controller may take to answer a stop request before the agent stops its ranks by itself.

While the ranks train, the timeout is at least their time to checkpoint and exit, because they cannot agree on a last
step without a controller.
"""


class Shutdown:
    """Owns the agent's stop requests and its decision to exit. The methods add their actions to `outbox`."""

    def __init__(self, job: DesiredState, table: SlotTable, controller: ControllerWatch, outbox: Outbox) -> None:
        self._job = job
        self._table = table
        self._controller = controller
        self._outbox = outbox
        self.objection = ""
        """Why this node cannot run the job with its settings; empty if it can."""
        self.deadline: float | None = None
        """When the agent stops its ranks by itself if the controller has not answered a stop request."""
        self._deadline_code = int(ExitCode.TERMINATED)
        self._is_requested = False
        self._first_signal_at: float | None = None
        self._requested_codes: set[int] = set()
        self._drain_exit: tuple[int, str] | None = None
        """The exit code and reason of a drained agent that got a signal. The job continues without this agent."""
        self._eviction: StopRequest | None = None
        """The request of an agent whose node is being taken away. The agent exits whatever the controller decides."""
        self._has_left = False

    def request(self, code: int, reason: str, now: float, *, warns: bool, forces: bool, drains: bool) -> None:
        """Handle a signal that asks for the job to stop; see `AgentMachine.stop`."""
        job = self._job
        table = self._table
        since = self._first_signal_at
        # Slurm repeats some signals within a moment. Only a user repeats Ctrl-C, so that counts at once.
        is_second = forces and since is not None and (now - since >= REPEAT_WINDOW_S or code == ExitCode.INTERRUPTED)
        # A scheduler's warning is followed by its SIGTERM, which must not count as a second request.
        if forces and not warns and since is None:
            self._first_signal_at = now
        self._is_requested = True
        is_evicted_now = drains and self._eviction is None
        if is_evicted_now:
            self._eviction = StopRequest(code, reason, drains=True)
        is_unstarted_and_alone = not self._controller.is_connected and not table.begun
        if is_second and self._may_await_copy:
            self._outbox.add(StopRequest(code, reason, is_second=True))
        if is_second or job.is_dismissed or is_unstarted_and_alone or not table.slots:
            self.stop_locally(code, reason, now)
            if is_second:
                table.kill_all_now("received a second stop signal")
        elif self._eviction is not None and code == self._eviction.code:  # the ranks may get the signal too
            if is_evicted_now:
                self._evict(self._eviction, now)
        elif job.directive.drained:
            # The job continues without this agent, so the signal is not passed on to the controller.
            self._drain_exit = code, reason
            self.leave_if_drained(now)
        elif code not in self._requested_codes:  # the controller decides which of several codes wins
            self._requested_codes.add(code)
            # A warning never stops the ranks by itself, and a job that is ending has answered already.
            if not warns and not job.directive.ends:
                self._set_deadline(code, now, has_work=job.directive.phase is Phase.RUN)
            self._outbox.add(StopRequest(code, reason))

    @property
    def _may_await_copy(self) -> bool:
        """Whether this agent's signal has stopped a job that may copy a local checkpoint to `save` before it ends."""
        job = self._job
        has_both_tiers = job.settings.save is not None and job.settings.non_persistent_local_ckpt_dir is not None
        is_stopping = bool(self._requested_codes) or job.directive.ends or job.is_over
        return has_both_tiers and is_stopping and not job.is_dismissed

    def _evict(self, request: StopRequest, now: float) -> None:
        """Ask the controller to drain this node, and limit how long the agent waits for that."""
        job = self._job
        if not job.directive.ends:
            has_work = self._controller.is_connected or job.directive.phase is Phase.RUN
            self._set_deadline(request.code, now, has_work=has_work)
        self._outbox.add(request)
        self.leave_if_drained(now)

    def _set_deadline(self, code: int, now: float, *, has_work: bool) -> None:
        """Plan to stop with `code` unless a controller answers. Ranks that may have work to save get more time."""
        if self._job.is_over and self._controller.is_connected:
            return  # the controller limits the final copy, and has nothing else to answer
        lead_s = self._job.settings.lead_s if has_work else 0.0
        self._deadline_code = code
        self.deadline = now + max(lead_s, STOP_ANSWER_S)

    def refuse_job(self, now: float) -> None:
        """Act, once, on why this node cannot run ranks: end the job before its first round, or else stop this agent."""
        if self._is_requested:
            return
        self._is_requested = True
        code = int(ExitCode.USAGE)
        # A job that has begun can continue without this node, so a late agent must not end it.
        if self._job.directive.round == NO_ROUND:
            self._outbox.add(StopRequest(code, self.objection))
            self._set_deadline(code, now, has_work=False)
        else:
            self.stop_locally(code, self.objection, now)

    def controller_connected(self, objection: str) -> None:
        """Ask the new controller to stop the job if this agent stopped its ranks on request while disconnected."""
        self.objection = objection
        if self._job.is_dismissed and self._is_requested and not objection:
            self._outbox.add(self._eviction or StopRequest(self._job.directive.code, self._job.directive.cause))

    def directive_changed(self) -> None:
        job = self._job
        if self._drain_exit is not None and not job.directive.drained and not job.is_over:
            # Other agents were lost and the job needs this one after all, so the signal now stops the whole job.
            self._outbox.add(StopRequest(*self._drain_exit))
            self._drain_exit = None
        # The end of the job answers a stop request, so the agent must not cut the ranks' orderly stop short.
        if job.is_over or job.directive.ends:
            self.deadline = None

    def check_timeouts(self, now: float) -> None:
        """Stop the ranks if the controller has been absent, or has not answered a stop request, for too long."""
        since = self._controller.absent_since
        timeout_s = self._job.settings.controller_timeout
        if since is not None and now >= since + timeout_s:
            reason = f"no controller for {timeout_s:g} s (controller_timeout)"
            self.stop_locally(int(ExitCode.CONTROLLER_LOST), reason, now, ExpiredTimeout("controller_timeout"))
        if self.deadline is not None and now >= self.deadline:
            reason = "no controller answered the stop request"
            if self._eviction is not None and self._job.directive.drained:
                reason = f"{self._eviction.reason}, and its ranks have not stopped in time (preempt_time)"
            self.stop_locally(self._deadline_code, reason, now)

    def stop_locally(self, code: int, reason: str, now: float, timeout: ExpiredTimeout | None = None) -> None:
        """Stop the ranks without the controller. If they are already stopping, end their grace period."""
        job = self._job
        self.deadline = None
        self._controller.stop_waiting()
        job.is_leaving = True
        if not job.is_over:
            asked = code in (ExitCode.HANGUP, ExitCode.INTERRUPTED, ExitCode.TERMINATED, ExitCode.REQUEUE)
            text = f"stopping this agent's ranks with exit code {code}: {reason}"
            self._outbox.add(LogLine.of(EndingEvent(text, level="warning" if asked else "error", timeout=timeout)))
            last = job.directive
            job.directive = Directive(last.round, Phase.END, cause=reason, code=code, drained=last.drained)
        else:
            self._table.kill_at = now
        for local in self._table.slots.values():
            self._table.reconcile(local, now)
        self.leave_if_over()

    def leave_if_drained(self, now: float) -> None:
        """Exit a drained agent once its ranks are gone. Until then the job needs them for a last checkpoint."""
        job = self._job
        eviction = self._eviction
        if job.is_over:
            return
        if eviction is not None and job.directive.drained:
            if self._table.all_gone or job.directive.phase is Phase.HOLD:  # no round has begun, so nothing is saved
                self.stop_locally(eviction.code, eviction.reason, now)
        elif self._drain_exit is not None and self._table.all_gone:
            self.stop_locally(*self._drain_exit, now)

    def leave_if_over(self) -> None:
        """Exit once the job is over and all processes are gone."""
        if not self._job.is_over:
            return
        self._table.retire_unstarted()
        if not self._has_left and self._job.is_dismissed and self._table.all_gone:
            self._has_left = True
            self._outbox.add(Leave(self._job.directive.code, self._job.directive.cause))
