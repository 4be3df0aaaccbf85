"""Waits for a file system that stalls on most nodes, because no restart could succeed meanwhile.

Rules:
1. Before a timeout of an agent or of the controller counts, an *inquiry* asks all agents to probe the job's
   directories. It is concluded as soon as half of the nodes have answered, so a dead node does not delay it.
2. While the probes of most nodes are blocked, the timeouts are suspended. Afterwards the ranks get new time.
3. After STALL_LIMIT_S the timeouts run again, and the job restarts. The restart waits as long once more, and then the
   job asks for a requeue. Neither blames a node or a checkpoint.
4. Stalls without a step between them share that limit, so that a slow file system cannot hide a hang forever.
5. A stall that ends within SLOW_S may be the end of a longer one, so it explains one timeout. The next timeout at the
   same step counts: a server that takes seconds for each lookup would otherwise put off every restart.
6. No probe shows a failover of Lustre's data servers. So an inquiry also finds a stall if reads are blocked on two
   nodes, or on the only one. Often only a pipeline's first stage reads. A blocked read never counts against its node.
7. A stop keeps its deadline.

`policies/nodes/stalled_nodes.py` handles a stall that only a few nodes have.
"""

from .....protocol.exit_codes import ExitCode
from .....protocol.faults import FaultKind
from .....protocol.host.text import lasting
from .....protocol.log_events.blame import FileSystemEvent
from .....protocol.reports.probes import ANSWER_S, STALL_LIMIT_S, UNKNOWN_FILE, ProbeReport, ProbeRequest
from ...state import wording
from ...state.blame import HANGS, RootCause
from ...state.doubts import Reason
from ...state.file_systems import Stall
from ...state.infrastructure import Component
from ...state.job_state import JobState
from ...state.phase import ENDING, IN_THE_FUNCTION, JobPhase, Timer

FRESH_S = 2.0
"""For this long after an inquiry, further timeouts of the controller count without another one."""

SLOW_S = 10.0
"""A stall that ends within this time may only be a slow server's answer."""

_WAITS_FOR_STARTS = frozenset({Timer.FORMING, Timer.ENTRY, Timer.REGATHER, Timer.EXIT})
_PROBED_TIMERS = _WAITS_FOR_STARTS | {
    Timer.BARRIER,
    Timer.CARRIED_WAIT,
    Timer.COMMIT,
    Timer.COMPARISON,
    Timer.COMPLETION,
    Timer.RESPAWN,
    Timer.RESUME,
}
"""The timers that need an inquiry before they fire."""
_SUSPENDED_TIMERS = _PROBED_TIMERS | {Timer.CARRIED, Timer.SAVES, Timer.INVENTORY}
"""The timers that do not fire during a stall. The further ones also fire in a healthy job, or only end a write."""


# ---- inquiries ------------------------------------------------------------------------------------------------


def may_expire(job: JobState) -> bool:
    """Return whether an expired timeout of the controller counts. If that is not known yet, begin an inquiry."""
    state = job.file_systems
    if _is_stopping(job):
        return True
    if state.suspends_timeouts or state.is_inquiring:
        return False
    if state.concluded_s is not None and job.age_s - state.concluded_s <= FRESH_S:
        return True
    return not _inquire(job)


def hold_timers(job: JobState) -> None:
    """Keep the timers from firing that a stall may explain. Call this before each event."""
    state = job.file_systems
    for timer in [timer for timer, at in job.timers.items() if at <= job.now]:
        if _is_suspended(job, timer):
            _extend(job, timer)
        # A timer that was set to fire at once has waited for nothing.
        elif timer in _PROBED_TIMERS and job.timers[timer] > job.before and not may_expire(job):
            job.timers[timer] = job.now + 2 * ANSWER_S
            state.held_timers[timer] = job.timers[timer]


def _is_suspended(job: JobState, timer: Timer) -> bool:
    state = job.file_systems
    if timer is Timer.EXIT:  # a stall keeps killed processes in the kernel, however long it lasts
        return state.stall in (Stall.AWAITED, Stall.OVERDUE)
    return state.suspends_timeouts and timer in _SUSPENDED_TIMERS


def on_request(job: JobState, request: ProbeRequest) -> None:
    state = job.file_systems
    if state.inquiry > request.after or job.phase in ENDING:
        return
    # The agent may know an inquiry that is missing from the journal of an earlier controller.
    state.inquiry = request.after
    state.concluded = request.after
    _inquire(job)


def on_report(job: JobState, report: ProbeReport) -> None:
    state = job.file_systems
    agent = job.roster.agents.get(report.agent)
    if agent is None:
        return
    if report.blocked:
        state.blocked[agent.name] = report
    else:
        state.blocked.pop(agent.name, None)
        job.nodes.clear(Reason.STILL_STALLS, [agent.node])
    if report.blocked_read is not None:
        state.blocked_reads[agent.name] = report
    else:
        state.blocked_reads.pop(agent.name, None)
    if report.inquiry == state.inquiry:
        state.awaited.discard(agent.name)
        if not report.blocked:
            state.answering_nodes.add(agent.node)
    if not state.awaited:
        job.disarm(Timer.PROBE)


def _inquire(job: JobState) -> bool:
    """Ask all agents to probe. Return False if none can."""
    state = job.file_systems
    agents = [agent for agent in job.roster.agents.values() if agent.attached and agent.can_probe]
    if not agents:
        return False
    state.inquiry += 1
    state.awaited = {agent.name for agent in agents}
    state.node_count = len({agent.node for agent in agents})
    state.answering_nodes = set()
    job.arm(Timer.PROBE, ANSWER_S)
    job.touch_all()
    return True


def blocked_nodes(job: JobState) -> dict[str, ProbeReport]:
    """Return a report of each node that has a blocked probe."""
    agents = job.roster.agents
    return {agents[name].node: report for name, report in job.file_systems.blocked.items() if not agents[name].lost}


def _stalled_readers(job: JobState) -> dict[str, ProbeReport]:
    """Return a report of each node that has a blocked read, if there are enough of them for a stall."""
    state = job.file_systems
    if not state.is_inquiring and state.stall is Stall.NONE:
        return {}  # no timeout has expired
    agents = job.roster.agents
    readers = {agents[name].node: report for name, report in state.blocked_reads.items() if not agents[name].lost}
    node_count = len(job.round.ranks_on) or state.node_count
    return readers if len(readers) >= min(node_count, 2) else {}


def review(job: JobState) -> bool:
    """Conclude the inquiry, and begin or end the wait for a stall. Runs in every phase. Return whether the job ends."""
    state = job.file_systems
    if _is_stopping(job):
        state.awaited = set()
        job.disarm(Timer.PROBE)
    if state.awaited and job.has_waited(Timer.PROBE, ANSWER_S):
        state.node_count = len(state.answering_nodes.union(blocked_nodes(job)))
        state.awaited = set()
    blocked = blocked_nodes(job)
    readers = _stalled_readers(job)
    are_probes_stalled = 2 * len(blocked) > state.node_count > 0
    is_stalled = (are_probes_stalled or bool(readers)) and not _is_stopping(job)
    if state.stall is Stall.SLOW:
        _review_slow_probes(job, is_stalled=is_stalled)
    elif is_stalled and state.stall is Stall.NONE:
        _begin_stall(job, blocked if are_probes_stalled else {}, readers)
    elif not is_stalled and state.stall is not Stall.NONE:
        _end_stall(job)
    is_refuted = 2 * len(state.answering_nodes) >= state.node_count
    if state.is_inquiring and (is_stalled or is_refuted or not state.awaited):
        _conclude_inquiry(job)
    has_failed = job.phase in IN_THE_FUNCTION and bool(job.round.faults.reports)
    if has_failed and state.stall in (Stall.AWAITED, Stall.OVERDUE):
        state.failed_round = job.round.index
    if has_failed and state.stall is Stall.OVERDUE and readers:
        state.overdue_read_round = job.round.index
    if state.suspends_timeouts and job.has_waited(Timer.FILE_SYSTEM, _left_s(job)):
        return _stop_waiting(job)
    return False


def _conclude_inquiry(job: JobState) -> None:
    state = job.file_systems
    state.concluded = state.inquiry
    state.concluded_s = job.age_s
    for timer, held_until in state.held_timers.items():
        # Leave a timer alone that has been removed or set otherwise meanwhile.
        if job.timers.get(timer) == held_until and not state.suspends_timeouts:
            job.timers[timer] = job.now
    state.held_timers = {}
    job.touch_all()


def _is_stopping(job: JobState) -> bool:
    return job.stop.request is not None or job.phase in ENDING


# ---- the wait -------------------------------------------------------------------------------------------------


def _begin_stall(job: JobState, blocked: dict[str, ProbeReport], readers: dict[str, ProbeReport]) -> None:
    """blocked, readers: the nodes with blocked probes and with blocked reads. Each is empty if they are too few."""
    state = job.file_systems
    position = (job.round.index, max(report.step for report in (blocked or readers).values()))
    if position != state.position:
        state.position = position
        state.spent_s = 0.0
        state.was_brief = False
    else:  # the timeouts started again after the previous stall, so the time since then was a wait too
        state.spent_s += job.age_s - state.ended_s
    state.is_second_wait = False
    state.description = _describe_probes(job, blocked) if blocked else _describe_reads(readers)
    if state.was_brief and not readers:
        state.stall = Stall.SLOW
        job.arm(Timer.FILE_SYSTEM, SLOW_S)
    else:
        _wait_if_allowed(job)


def _describe_probes(job: JobState, blocked: dict[str, ProbeReport]) -> str:
    directories = sorted({directory for report in blocked.values() for directory in report.blocked})
    nodes = f"most of {job.file_systems.node_count} nodes"
    if job.file_systems.node_count == 1:
        nodes = f"node {next(iter(blocked))}"
    return f"the file system of {wording.listing(directories)}, which does not answer on {nodes}"


def _describe_reads(readers: dict[str, ProbeReport]) -> str:
    node = min(readers, key=lambda node: (readers[node].blocked_read == UNKNOWN_FILE, node))
    nodes = f"node {node}" if len(readers) == 1 else f"{len(readers)} nodes"
    return f"the file system of {readers[node].blocked_read}, whose reads are blocked on {nodes}"


def _review_slow_probes(job: JobState, *, is_stalled: bool) -> None:
    """Wait for the last probe, so that no node is blamed for being the slowest. After SLOW_S, it is a stall."""
    is_over = job.has_waited(Timer.FILE_SYSTEM, SLOW_S)
    if is_over and is_stalled:
        _wait_if_allowed(job)
    elif is_over or not blocked_nodes(job):
        _end_stall(job)


def _wait_if_allowed(job: JobState) -> None:
    state = job.file_systems
    state.was_brief = False
    if state.spent_s >= STALL_LIMIT_S:
        state.stall = Stall.OVERDUE
    else:
        _begin_wait(job)


def _begin_wait(job: JobState) -> None:
    state = job.file_systems
    state.stall = Stall.AWAITED
    state.began_s = job.age_s
    text = f"waiting for {state.description}: timeouts are suspended for up to {lasting(_left_s(job))}"
    job.log(FileSystemEvent(text, level="warning"))
    job.arm(Timer.FILE_SYSTEM, _left_s(job))
    job.touch_all()


def _left_s(job: JobState) -> float:
    state = job.file_systems
    return STALL_LIMIT_S - state.spent_s - (job.age_s - state.began_s)


def _end_stall(job: JobState) -> None:
    state = job.file_systems
    was_awaited = state.suspends_timeouts
    state.stall = Stall.NONE
    state.ended_s = job.age_s
    job.disarm(Timer.FILE_SYSTEM)
    job.touch_all()
    if _is_stopping(job) or not was_awaited:
        return
    waited_s = job.age_s - state.began_s
    state.spent_s += waited_s
    state.was_brief = waited_s < SLOW_S
    for timer in job.timers.keys() & _SUSPENDED_TIMERS:
        _extend(job, timer)
    job.round.hang.printed_at = job.now
    job.log(FileSystemEvent(f"the file system answers again after a wait of {lasting(waited_s)}: timeouts start again"))


def _extend(job: JobState, timer: Timer) -> None:
    """Leave the ranks enough time to do what `timer` waits for."""
    least_s = job.settings.barrier_timeout
    if timer in _WAITS_FOR_STARTS:
        least_s = max(least_s, job.settings.startup_timeout)
    job.timers[timer] = max(job.timers[timer], job.now + least_s)


def _stop_waiting(job: JobState) -> bool:
    """Let the timeouts run again. Between rounds they could only blame nodes, so the job waits once more, or ends."""
    state = job.file_systems
    state.stall = Stall.OVERDUE
    state.spent_s = STALL_LIMIT_S
    waited = f"waited {lasting(STALL_LIMIT_S)} for {state.description}"
    is_between_rounds = job.phase in (JobPhase.FORMING, JobPhase.PLANNING)
    if is_between_rounds and not state.is_second_wait:
        await_for_restart(job)
        return False
    if is_between_rounds:
        return job.end(ExitCode.NO_PROGRESS, f"no round can begin: the job has twice {waited}", retry=True)
    job.log(FileSystemEvent(f"the job has {waited}: timeouts run again", level="error"))
    job.touch_all()
    return False


# ---- rounds that fail during a stall --------------------------------------------------------------------------


def blame_stall(job: JobState) -> None:
    """Make the stall the root cause of a round that has failed during it, unless a rank has a failure of its own."""
    state = job.file_systems
    faults = job.round.faults
    if state.failed_round != job.round.index:
        return
    next(iter(faults.reports.values())).common_cause = f"a stall of {state.description}"
    faults.blame = None


def explains(job: JobState, blame: RootCause) -> bool:
    """Whether the round has failed because of a stall on most nodes, so that no other remedy applies."""
    fault = blame.cause.fault
    if job.file_systems.failed_round != job.round.index or fault.device_error is not None:
        return False
    return fault.kind in HANGS or fault.kind is FaultKind.EXCEPTION


def end_if_repeated(job: JobState, blame: RootCause) -> bool:
    """Ask for a requeue if an overdue stall has ended two rounds without progress. Return whether the job ends."""
    state = job.file_systems
    if state.stall is not Stall.OVERDUE and state.overdue_read_round != job.round.index:
        return False
    if state.restarted_at is None or job.has_advanced(state.restarted_at):
        state.restarted_at = job.progress
        return False
    reason = f"2 failures in a row point to {Component.FILE_SERVER.value}: {wording.root_cause(blame)}"
    return job.end(ExitCode.NO_PROGRESS, reason, retry=True)


def await_for_restart(job: JobState) -> None:
    """Give the restart its own wait for a stall that lasts. Call this when a failed round is closed."""
    state = job.file_systems
    state.spent_s = 0.0
    if state.stall is Stall.OVERDUE:
        state.is_second_wait = True
        _begin_wait(job)
