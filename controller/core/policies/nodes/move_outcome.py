"""Logs what has become of the moves that were announced for a round, and completes a preventive one."""

from .....protocol.host.grouping import grouped
from .....protocol.log_events.faults import MovedEvent, NotMovedEvent, PortsBackEvent
from .....protocol.reports.node_health import HealthFinding, Problem
from ...state import wording
from ...state.doubts import Reason
from ...state.job_state import JobState
from ...state.preventive_moves import PlannedMove
from ...state.round import RoundState
from . import early_findings, node_health


def is_only_move(job: JobState) -> bool:
    """Whether the restart has no other cause than a preventive move."""
    move = job.stop.move
    return move is not None and job.stop.planned == move.why and not job.round.faults.reports


def conclude(job: JobState, previous: RoundState) -> None:
    """Call this when a round has got its ranks."""
    stayed = {record: why for record, why in job.nodes.leaving.items() if record in job.round.rank_of}
    job.nodes.leaving = {}
    job.nodes.clear(Reason.LEFT, stayed)  # so that the move is tried again
    for why, records in grouped((why, record) for record, why in stayed.items()).items():
        text = f"{why}; the ranks stay, because the hot spare is no longer available"
        job.log(NotMovedEvent(text, level="warning", nodes=early_findings.nodes_of(records)))
    move = job.stop.move
    if move is not None and move.findings:
        _conclude_preventive(job, move, previous)
    elif move is not None:
        job.preventive.called_off = 0
        is_free = job.stop.planned == move.why and not previous.faults.reports
        job.log(PortsBackEvent(f"{move.why}: the ranks have new processes", is_free_restart=is_free))


def _conclude_preventive(job: JobState, move: PlannedMove, previous: RoundState) -> None:
    left = {record: doubt for record, doubt in move.findings.items() if record not in job.round.rank_of}
    if not left:
        return
    step = None
    text = "the ranks have left at a fault during their move"
    if not previous.faults.reports:
        step = max(job.stop.step, job.round.resumed_step or 0)
        text = f"the ranks have left after step {step}, before a fault"
    reason = early_findings.describe(left)
    nodes = early_findings.nodes_of(left)
    text = f"{reason}; {text}: {wording.moves(previous, job.round)}"
    job.log(MovedEvent(text, level="warning", nodes=nodes, reason=reason, step=step))

    job.preventive.called_off = 0
    # A node with a lesser finding still works, so it stays a hot spare.
    for record, doubt in left.items():
        if doubt.reason is Reason.FAILING_GPU:
            node_health.exclude(job, [record], HealthFinding(Problem.BROKEN_GPU, doubt.text, record.index))
