"""Decides when the log reports that a job waits, makes no progress, or trains again after a fault. No I/O."""

from collections.abc import Iterator

from ..protocol.host.text import lasting
from ..protocol.log_events.base import LogEvent
from ..protocol.log_events.faults import ContinuedEvent, StallEvent
from ..protocol.log_events.job import StillWaitingEvent
from ..protocol.reports.round_progress import LongPass, Pass
from .core.state import wording
from .core.state.blame import is_told_later
from .core.state.job_state import JobState
from .core.state.phase import IN_THE_FUNCTION, JobPhase
from .history.progress import stall_limit_s
from .history.records import LiveStatus, ProgressSample
from .history.waits import first_step

LONG_WAIT_S = 15.0
"""A wait is logged after this time, and again whenever its duration has doubled."""
PASS_REPORT_S = 4.0
"""The agents report a long pass every second. One that has not been reported for this long has ended."""

_PASS_NAMES = {
    Pass.FORWARD: "a forward pass",
    Pass.BACKWARD: "a backward pass",
    Pass.OVERLAPPED: "an overlapped forward and backward pass",
}


class ProgressLines:
    """Remembers what has been logged. All times are Unix times."""

    def __init__(self) -> None:
        self._fault_at: float | None = None
        """The latest fault, until the training has continued."""
        self._failed_round = -1
        self._logged_at = 0.0
        """When a wait or a stall was last logged."""
        self._longest_s: dict[str, float] = {}
        """The longest logged duration of each pause or section."""
        self._passes: dict[int, tuple[float, LongPass]] = {}
        """The latest report of a long pass in each pipeline stage, and when it has arrived."""
        self._logged_pass: tuple[int, int, Pass] | None = None
        """The round, stage and kind of the pass that was last logged."""

    def note_pass(self, report: LongPass, at: float) -> None:
        self._passes[report.stage] = at, report

    def note_fault(self, round: int, at: float) -> None:
        if round > self._failed_round:  # a round's failure is recorded again with later evidence
            self._fault_at = at
            self._failed_round = round

    def after_progress(self, job: JobState, sample: ProgressSample | None) -> Iterator[LogEvent]:
        """Yield a line if `sample` is the first to show a new step after a fault."""
        if sample is None or self._fault_at is None:
            return
        # Some trainers report the step that they have restored.
        restored = job.round.resumed_step or 0
        if sample.round <= self._failed_round or sample.step <= restored:
            return
        step, at = sample.step, sample.at
        if sample.first_step > restored:
            step, at = sample.first_step, sample.first_at
        seconds = round(at - self._fault_at, 3)
        self._fault_at = None
        text = f"step {step} finished {lasting(seconds)} after the fault was detected"
        yield ContinuedEvent(text, brief=f"step {step} has finished", step=step, seconds=seconds)

    def after_status(self, job: JobState, live: LiveStatus) -> Iterator[LogEvent]:
        """Yield a line if the job has waited or made no progress for long."""
        if job.debuggers.suspends_timeouts:
            return
        if live.waiting_for:
            yield from self._about_wait(job, live.waiting_for, live.waiting_since, live.at)
        elif job.phase is not JobPhase.RUNNING or job.round.is_unmodified_script:
            return  # for an unmodified script, `policies/diagnosis/stalls.py` has a better line
        elif live.is_after_training:
            since = live.progress_at or live.waiting_since
            yield from self._about_wait(job, "the script to end after its training", since, live.at)
        elif live.progress_at is None:
            # A new training's set-up may have no timeout. It may rightly take hours, so the job's health is unaffected.
            yield from self._about_wait(job, first_step(job), live.waiting_since, live.at)
        else:
            yield from self._about_stall(job, live, live.progress_at)

    def _about_wait(self, job: JobState, awaited: str, since: float, now: float) -> Iterator[LogEvent]:
        at_work = self._longest_pass(job, now)
        if not self._is_due(since, now, LONG_WAIT_S) and not self._is_new_pass(at_work, now):
            return
        waited_s = now - since
        text = f"waiting for {awaited} ({lasting(waited_s)} so far)"
        if at_work is not None:
            self._logged_at = now
            self._logged_pass = at_work.round, at_work.stage, at_work.kind
            text += f"; {_describe_pass(at_work)}"
        if job.phase in IN_THE_FUNCTION and not job.awaits_reconnection:
            text += f"; {_how_to_look(job)}"
        # The console may not have shown the fault yet; see `is_told_later`.
        first = next(iter(job.round.faults.reports.values()), None)
        if first is not None and is_told_later(first.fault):
            text += f"; the first error is from {wording.describe(first.fault, first.rank, short=True)}"
        yield StillWaitingEvent(text, waited_s=round(waited_s, 1))

    def _longest_pass(self, job: JobState, now: float) -> LongPass | None:
        """Return the pass of the round's first step that has been running for longest, if that is long."""
        if job.phase is not JobPhase.RUNNING:
            return None
        running = [report for at, report in self._passes.values() if now - at < PASS_REPORT_S]
        current = [report for report in running if report.round == job.round.index]
        return max(current, key=lambda report: report.seconds, default=None)

    def _is_new_pass(self, report: LongPass | None, now: float) -> bool:
        """Whether another stage or pass than the last logged one has been at work for long."""
        if report is None or min(report.seconds, now - self._logged_at) < LONG_WAIT_S:
            return False
        return (report.round, report.stage, report.kind) != self._logged_pass

    def _about_stall(self, job: JobState, live: LiveStatus, progress_at: float) -> Iterator[LogEvent]:
        limit_s = stall_limit_s(live.ping_interval_s)
        quiet_s = live.at - progress_at
        text = f"no step has finished for {lasting(quiet_s)}"
        if live.activity:
            # An evaluation is logged only while it is longer than ever, because it recurs in a healthy job.
            if quiet_s > max(limit_s, 2 * self._longest_s.get(live.activity, 0.0)):
                self._longest_s[live.activity] = quiet_s
                text += f", in a declared `{live.activity}`; {_how_to_look(job)}"
                yield StillWaitingEvent(text, waited_s=round(quiet_s, 1))
        elif self._is_due(max(progress_at, live.activity_at), live.at, limit_s):
            yield StallEvent(f"{text}; {_how_to_look(job)}", level="warning")

    def _is_due(self, since: float, now: float, limit_s: float) -> bool:
        """Whether to log what has lasted from `since`: after `limit_s`, and whenever its duration has doubled."""
        if now - since < max(limit_s, 2 * (self._logged_at - since)):
            return False
        self._logged_at = now
        return True


def _describe_pass(report: LongPass) -> str:
    running = f"{report.slot} has been in {_PASS_NAMES[report.kind]} for {lasting(report.seconds)}"
    return f"pipeline stage {report.stage} is at work ({running}), and may be compiling kernels"


def _how_to_look(job: JobState) -> str:
    return f"{job.recommended('stacks')} shows where the ranks are"
