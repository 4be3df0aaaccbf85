"""Diagnoses a hung round: collects the ranks' positions before the abort, and logs the root cause in one line.

The abort breaks all connections, which destroys the evidence of which rank waited for which. So if the only faults are
hangs, the abort waits up to `LOCATE_S` for the positions. Any other fault aborts the round at once, because it is the
root cause. A timeout in a library's own collective counts as a hang.
"""

from .....protocol.faults import FaultKind
from .....protocol.log_events.faults import HangEvent
from .....protocol.messages.controller_agent import SlotPhase
from .....protocol.optional.parts import PARTS, OptionalPart
from .....protocol.reports.position import STOPPED, Position
from ...state import failed_step, wording
from ...state.blame import FaultReport, Strength
from ...state.explanation import Explanation, deadlocked_part
from ...state.job_state import JobState
from ...state.node_checks import is_unchecked
from ...state.phase import Timer
from ...state.roster import SlotRecord
from ...state.silent_ranks import RETURNED, diagnose
from ...state.uneven_data import advise_on_join, explain_uneven_data
from ...state.wait_timeouts import explain_wait_timeout
from . import output_timeout

LOCATE_S = 3.0
"""How long ranks may take to report their positions. An idle machine needs a fraction of a second."""


def await_positions(job: JobState) -> bool:
    """Ask where the ranks of a hung round are blocked, if needed. Return whether the abort must wait for answers."""
    round = job.round
    if round.hang.to_locate is None:
        round.hang.to_locate = {rank for rank, record in round.assignments.items() if _can_report(job, rank, record)}
        job.arm(Timer.LOCATE, LOCATE_S)
        job.touch_all()
    return bool(round.hang.to_locate)


def _can_report(job: JobState, rank: int, record: SlotRecord) -> bool:
    inside = record.state.phase is SlotPhase.RUNNING and record.state.round == job.round.index
    return inside and record.rank == rank and record.agent.attached and not record.condemned


def on_locate_timeout(job: JobState) -> bool:
    """Stop waiting, after `LOCATE_S`, for the ranks of a hung round to report where they are blocked."""
    if not job.round.hang.to_locate:
        return False
    job.round.hang.to_locate.clear()
    return True


def log_diagnosis(job: JobState) -> None:
    """Log which rank blocks the round and where, and record that for root-cause attribution."""
    round = job.round
    first_fault = round.faults.attribute().cause.fault
    timed_out = round.faults.reports[first_fault.slot, first_fault.generation]  # `attribute` may return a copy
    if timed_out.fault.of_job:  # a timeout of the whole job singles out no rank
        hanging = round.assignments
    else:
        hanging = {report.rank for report in round.faults.reports.values()}
    positions = _positions(job)
    round.hang.part = deadlocked_part(positions, round.size)
    if round.hang.part is not None:
        _log_undecided(job, _explain_deadlock(positions, round.hang.part), timed_out, timeout="")
        return
    if round.faults.has_wait_timeout:
        found = explain_wait_timeout(round, positions)
    else:
        found = diagnose(positions, hanging, round.assignments)
    timeout = _expired_timeout(timed_out) if found is not None else ""
    timeout += advise_on_join(positions)
    if uneven := explain_uneven_data(positions, len(round.assignments)):
        round.faults.reports[timed_out.fault.slot, timed_out.fault.generation].common_cause = uneven.text
        _log_undecided(job, uneven, timed_out, timeout="")
        return
    round.hang.timeout = timed_out.fault.timeout
    if found is not None and found.suspects:
        not_waiting = positions.keys() & set(found.suspects).difference(found.waiting)
        round.hang.has_busy_rank = any(not positions[rank].may_wait_for_gpu for rank in not_waiting)
        _log_undecided(job, found, timed_out, timeout)
        return
    if found is not None and found.deadlocked:
        timeout += _note_deadlock(job, found.deadlocked)
    round.hang.is_collective_stuck = found is not None and not found.culprits
    if found is not None and found.culprits:
        text = f"{found.text}, and {wording.ranks(found.waiting)} waited{timeout}"
        if timed_out.fault.of_job:  # its slot only filed the fault
            del round.faults.reports[timed_out.fault.slot, timed_out.fault.generation]
        for rank in found.culprits:
            _record_culprit(job, rank, text, timed_out.fault.stale_s)
    if found is None and timed_out.fault.of_job:
        found = output_timeout.explain_silence(job, timed_out)
    # Attribute again, because the steps above may have moved the blame.
    cause = round.faults.attribute().cause
    if found is None:
        alike = sorted(report.rank for report in round.faults.reports.values() if _is_like(report, cause))
        verb = "hangs" if len(alike) == 1 else "hang"
        found = Explanation(tuple(alike), (), f"{verb}: {wording.without_boilerplate(cause.fault.message)}")
        round.hang.timeout = cause.fault.timeout
    first = cause.rank
    if found.culprits and first not in found.culprits:
        first = found.culprits[0]
    position = positions.get(first, Position())
    round.hang.diagnosis = format_diagnosis(job, found, first, position) + timeout
    round.hang.was_stopped = bool(found.culprits) and position.trouble == STOPPED
    round.hang.shown = tuple(round.assignments[rank].slot for rank in dict.fromkeys((first, *found.waiting[:1])))
    record = round.assignments[first] if found.culprits else None
    job.log(
        HangEvent(
            round.hang.diagnosis,
            level="error",
            brief=_without_advice(job),
            timeout=round.hang.timeout,
            rank=first if record else None,
            slot=record and record.slot,
            host=record and record.agent.host,
            kind=cause.fault.kind.value,
            place=position.place,
            function=position.function,
            waiting=wording.ranks(found.waiting) if found.waiting else "",
        )
    )


def accuse_blocked_ranks(job: JobState) -> None:
    """Name the ranks that an abort could not free from a hang in which all seemed to wait, if they are on one node.

    The abort ends every wait for a peer, but no kernel of the rank's own. Call this when the round is closed.
    """
    round = job.round
    if not round.hang.is_collective_stuck:
        return
    # A rank that holds the GIL cannot abort, even if it only waits.
    silent = {rank for rank, position in round.hang.positions.items() if position.may_wait_for_gpu}
    blocked = round.faults.blocked_ranks() - silent
    if len(blocked) == round.size or len({round.assignments[rank].node for rank in blocked}) != 1:
        return
    for report in round.faults.reports.values():
        if report.rank in blocked:
            report.accused = True
    round.faults.blame = None


def confirm_common_wait(job: JobState) -> None:
    """Name no rank as the root cause of a hang in which all only wait. Call this when the round is closed.

    Until then, a rank may still stand out, because its GPU is broken or it does not answer the interrupt.
    """
    round = job.round
    has_one_node = len(round.ranks_on) == 1
    if not round.hang.diagnosis or round.hang.has_busy_rank or (has_one_node and not round.hang.is_collective_stuck):
        return
    blame = round.faults.attribute()
    cause = blame.cause
    is_stuck = round.hang.is_collective_stuck and cause.strength is Strength.HANG
    if cause.strength is not Strength.WAITING and not is_stuck:
        return
    if cause.accused or any(report.common_cause for report in round.faults.reports.values()):
        return
    nodes = {round.assignments[rank].node for rank in blame.ranks_like_cause()}
    has_left_its_wait = cause.answered and cause.strength is Strength.WAITING
    if len(nodes) > 1 or has_left_its_wait or cause.fault.of_job:
        round.hang.is_common_wait = not has_one_node
        round.faults.reports[cause.fault.slot, cause.fault.generation].is_undecided = True
        round.faults.blame = None


def _note_deadlock(job: JobState, ranks: tuple[int, ...]) -> str:
    """Record a proven deadlock of `ranks`. Return the clause that replaces the advice to raise a timeout."""
    hang = job.round.hang
    hang.deadlocked = ranks
    hang.timeout = None
    return f"; this is a deadlock{failed_step.describe_deadlock(job)}, so a longer timeout would not help"


def _explain_deadlock(positions: dict[int, Position], part: OptionalPart) -> Explanation:
    ours = sorted(rank for rank, position in positions.items() if position.part is part)
    others = sorted(positions.keys() - ours)
    text = f"perdure's own collective for {PARTS[part].name} blocks {wording.ranks(ours)}"
    if others:
        position = positions[others[0]]
        text += (
            f", because rank {others[0]} has entered {position.begun[0].name} instead; it {wording.stands(position)}"
        )
    return Explanation((), tuple(ours), text, suspects=(*ours, *others))


def _log_undecided(job: JobState, found: Explanation, timed_out: FaultReport, timeout: str) -> None:
    """Log a hang with several suspects, and keep all of them from being named as the root cause."""
    round = job.round
    timed_out.is_undecided = True
    round.faults.blame = None
    round.hang.diagnosis = found.text + timeout
    round.hang.shown = tuple(round.assignments[rank].slot for rank in (found.suspects[0], found.suspects[-1]))
    waiting = wording.ranks(found.waiting) if found.waiting else ""
    kind = timed_out.fault.kind.value
    text = round.hang.diagnosis
    brief = _without_advice(job)
    job.log(
        HangEvent(
            text,
            level="error",
            brief=brief,
            timeout=round.hang.timeout,
            kind=kind,
            place="",
            function="",
            waiting=waiting,
        )
    )


def _without_advice(job: JobState) -> str | None:
    """Return the console's line if the advice to raise a timeout must wait, because a check may find a broken GPU."""
    hang = job.round.hang
    hang.holds_advice = job.roster.has_any(is_unchecked, job.round)
    if not hang.holds_advice:
        return None
    first_line = hang.diagnosis.partition("\n")[0]
    return f"{first_line}; checking the nodes"


def _expired_timeout(report: FaultReport) -> str:
    """Return a clause on the timeout that fired, as in `; rank 0 timed out: no progress for 60 s (soft_timeout=60)`."""
    message = wording.without_boilerplate(report.fault.message)
    who = "the job" if report.fault.of_job else f"rank {report.rank}"
    return f"; {who} timed out: {message}" if report.fault.timeout else ""


def _is_like(one: FaultReport, other: FaultReport) -> bool:
    """Whether two ranks hang in the same way, as far as their agents can see."""
    return one.strength is other.strength and one.fault.interpreter_runs == other.fault.interpreter_runs


def _positions(job: JobState) -> dict[int, Position]:
    """Return the reported positions, and one for each rank that has returned."""
    positions = dict(job.round.hang.positions)
    for rank, record in job.round.assignments.items():
        if record.state.phase is SlotPhase.RETURNED:
            reported = positions.get(rank, Position())
            positions[rank] = Position(trouble=RETURNED, entered=reported.entered, step=record.state.step)
    return positions


def _record_culprit(job: JobState, rank: int, text: str, stale_s: float) -> None:
    """Record that other ranks wait for `rank`, whose own timeout may not have expired.

    stale_s: how long the other ranks have waited. The restart budget must not count that time as work.
    """
    round = job.round
    record = round.assignments[rank]
    state = record.state
    place = round.hang.positions.get(rank, Position()).place
    slot = record.slot
    generation = round.generations[rank]
    if (slot, generation) not in round.faults.reports:
        fault = round.new_fault(
            rank, FaultKind.SOFT_HANG, text, place=place, step=state.step, stale_s=stale_s, timeout=round.hang.timeout
        )
        round.faults.add(fault, rank, job.now)
    round.faults.reports[slot, generation].accused = True
    round.faults.reports[slot, generation].is_deadlock = bool(round.hang.deadlocked)
    round.faults.blame = None


def format_diagnosis(job: JobState, found: Explanation, first: int, position: Position | None) -> str:
    """Format `rank 3 (n0/3) never entered all_reduce 9 of group dp; it is blocked at loader.py:88; ranks 0-2 wait`.

    first: the culprit that is at `position`.
    """
    if not found.culprits:
        return found.text
    if len(found.culprits) == 1:
        who = f"rank {first} ({job.round.assignments[first].slot})"
        subject = "it"
    else:
        who = wording.ranks(found.culprits)
        subject = f"rank {first}"
    parts = [f"{who} {found.text}", f"{subject} {wording.stands(position or Position())}"]
    if found.waiting:
        parts.append(f"{wording.ranks(found.waiting)} {'wait' if len(found.waiting) > 1 else 'waits'}")
    return "; ".join(parts)
