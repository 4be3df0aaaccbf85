"""Diagnoses an unmodified script whose steps have stopped, and decides whether to restart it.

Such a script does not announce a save or an export, which look like a hang from outside. So a stall only leads to an
*inquiry*: the agents report where their ranks are, and the suspected rank is logged while the round continues. The
round ends in two cases:

1. The user has set `soft_timeout`, and no rank has made progress for that long since the first step.
2. A signal has kept some ranks stopped for `soft_timeout`, while others run. If all are stopped, the job is paused.
"""

from .....protocol.faults import ExpiredTimeout, FaultKind, TimeoutSituation
from .....protocol.host.text import lasting
from .....protocol.log_events.faults import StallEvent
from .....protocol.reports.observation import StallPositions, StallReport
from .....protocol.reports.position import STOPPED
from ...state import wording
from ...state.explanation import Explanation
from ...state.job_state import JobState
from ...state.phase import IN_THE_FUNCTION, JobPhase, Timer
from ...state.silent_ranks import diagnose
from . import file_systems
from .hangs import format_diagnosis

ANSWER_S = 10.0
"""How long the agents may take to answer an inquiry."""


def on_report(job: JobState, report: StallReport) -> None:
    round = job.round
    stall = round.stall
    if report.round != round.index or job.phase not in IN_THE_FUNCTION or round.faults.reports:
        return
    stall.reports[report.agent] = report
    if not report.level:
        _end_stall(job)
    may_restart = not job.settings.observe_only and not job.stop.holds
    if may_restart and report.overdue and _blame_stopped(job, report):
        return
    if not report.level or not (reports := _reports_of_all(job)):
        return
    stall.idle_s = min(latest.idle_s for latest in reports)
    stall.step = max(latest.step for latest in reports)
    # After the first rank has exited, the others are finishing their work.
    if may_restart and job.phase is JobPhase.RUNNING and all(latest.is_timed_out for latest in reports):
        stall.is_timed_out = True
    elif (level := min(latest.level for latest in reports)) > stall.level:
        stall.level = level
        stall.inquiry = stall.inquiry + 1
        stall.shown = ()
        stall.awaited = {latest.agent for latest in reports}
        stall.positions = {}
        job.arm(Timer.STALL, ANSWER_S)
        job.touch_all()


def _reports_of_all(job: JobState) -> list[StallReport]:
    """Return the reports of all agents with running ranks, or nothing if one of them has not reported."""
    round = job.round
    reports = round.stall.reports
    # This avoids a scan of all ranks for each agent's first report.
    if len(round.to_return) == round.size and len(reports) < len(round.assignments_of):
        return []
    agents = dict.fromkeys(round.assignments[rank].agent.name for rank in sorted(round.to_return))
    return [reports[agent] for agent in agents] if agents.keys() <= reports.keys() else []


def _end_stall(job: JobState) -> None:
    stall = job.round.stall
    if stall.diagnosis:
        job.log(StallEvent("the ranks make progress again"))
    stall.level = 0
    stall.is_timed_out = False
    stall.diagnosis = ""
    stall.awaited = set()
    job.disarm(Timer.STALL)


def _blame_stopped(job: JobState, report: StallReport) -> bool:
    """Record a hang for the agent's ranks that a signal has stopped for too long. Return False if the job is paused."""
    round = job.round
    stopped = {slot for latest in round.stall.reports.values() for slot in latest.stopped}
    # If all ranks are stopped, somebody has paused the job.
    if all(round.assignments[rank].slot in stopped for rank in round.to_return):
        return False
    limit = job.settings.soft_timeout
    text = f"stopped by a signal for {limit:g} s, while other ranks run"
    for assignment in round.assignments_of.get(report.agent, ()):
        if assignment.slot in report.overdue:
            fault = round.new_fault(assignment.rank, FaultKind.SOFT_HANG, text, stale_s=limit)
            round.faults.add(fault, assignment.rank, job.now)
    return True


def time_out(job: JobState) -> bool:
    """Record the hang of all ranks, unless a stalled file system explains it. Return whether there is a new fault."""
    round = job.round
    if job.file_systems.suspends_timeouts or round.faults.reports or job.stop.holds:
        round.stall.is_timed_out = False
        return False
    if not file_systems.may_expire(job):
        return False
    round.stall.is_timed_out = False
    idle_s = round.stall.idle_s
    text = f"no optimizer step, batch or collective for {idle_s:.0f} s (soft_timeout={job.settings.soft_timeout:g})"
    timeout = ExpiredTimeout("soft_timeout", situation=TimeoutSituation.NO_OPTIMIZER_STEP)
    fault = round.new_fault(0, FaultKind.SOFT_HANG, text, stale_s=idle_s, of_job=True, timeout=timeout)
    return round.faults.add(fault, 0, job.now)


def on_positions(job: JobState, answer: StallPositions) -> None:
    round = job.round
    stall = round.stall
    if (answer.round, answer.inquiry) != (round.index, stall.inquiry) or answer.agent not in stall.awaited:
        return
    stall.awaited.remove(answer.agent)
    for assignment in round.assignments_of.get(answer.agent, ()):
        if assignment.slot in answer.positions:
            stall.positions[assignment.rank] = answer.positions[assignment.slot].within(assignment.rank, round.size)


def conclude(job: JobState) -> bool:
    """Log the result of the inquiry once all agents have answered, or at its deadline."""
    round = job.round
    stall = round.stall
    is_open = job.phase in IN_THE_FUNCTION and not round.faults.reports
    if is_open and stall.awaited and not job.is_due(Timer.STALL):
        return False
    job.disarm(Timer.STALL)
    silent = sorted(stall.awaited)
    stall.awaited = set()
    found = _explain(job) if is_open and stall.positions else None
    if found is None:
        return False
    first = (*found.culprits, *found.suspects, *found.waiting)[0]
    diagnosis = format_diagnosis(job, found, first, stall.positions.get(first))
    if diagnosis == stall.diagnosis:
        return False
    stall.diagnosis = diagnosis
    stall.shown = tuple(round.assignments[rank].slot for rank in dict.fromkeys((first, *found.waiting[:1])))
    job.touch_all()
    after = f"after step {stall.step}" if stall.step >= 0 else "before the first optimizer step"
    text = f"no progress for {lasting(stall.idle_s)} {after}: {diagnosis}; not restarted, because this may be long work"
    if stall.step >= 0 and "soft_timeout" not in job.sources:
        text = f"{text}; set --soft-timeout to restart after that long"
    if silent:
        text = f"{text}; no answer from {wording.listing(silent)}"
    record = round.assignments[first] if found.culprits else None
    job.log(StallEvent(text, "warning", record and first, record and record.slot, record and record.agent.host))
    return False


def _explain(job: JobState) -> Explanation | None:
    """Return the suspected ranks; None for a script without steps in which no rank waits, such as a preprocessing."""
    positions = job.round.stall.positions
    if found := diagnose(positions, positions, positions):
        return found
    if stopped := tuple(rank for rank in sorted(positions) if positions[rank].trouble == STOPPED):
        return Explanation(stopped, (), "cannot continue")
    if job.round.stall.step < 0:
        return None
    return Explanation(tuple(sorted(positions)), (), f"{'waits' if len(positions) == 1 else 'wait'} for no other rank")
