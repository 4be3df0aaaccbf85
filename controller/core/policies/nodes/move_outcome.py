"""Completes a preventive move while the next round is planned; see `phases/preventive_moves.py`."""

from .....protocol.log_events.faults import MovedEvent, NotMovedEvent
from .....protocol.reports.node_health import Problem
from ...state import wording
from ...state.job_state import JobState
from ...state.preventive_moves import PlannedMove
from ...state.roster import LeftOut, SlotRecord
from ...state.round import RoundState
from . import early_findings, node_health


def is_only_move(job: JobState) -> bool:
    """Whether the restart has no other cause than a move."""
    move = job.stop.move
    return move is not None and job.stop.planned == move.why and not job.round.faults.reports


def keep_world_size(job: JobState, usable: int) -> bool:
    """Readmit the slots of a move whose hot spare has failed or is needed elsewhere. Return whether any is."""
    move = job.stop.move
    if move is None or usable >= job.round.size:
        return False
    left_out = [record for record in move.slots if LeftOut.SLOW in record.left_out]
    _readmit(left_out)
    return bool(left_out)


def _readmit(records: list[SlotRecord]) -> None:
    for record in records:
        record.left_out -= {LeftOut.SLOW}


def conclude(job: JobState, move: PlannedMove, previous: RoundState) -> None:
    """Log the move that has led to the new round, and keep ranks from returning to its slots."""
    state = job.preventive
    left = {record: finding for record, finding in move.findings.items() if record not in job.round.rank_of}
    if not left:
        text = f"{early_findings.describe(move.findings)}; the ranks stay, because the hot spare is no longer available"
        job.log(NotMovedEvent(text, level="warning", nodes=early_findings.nodes_of(move.findings)))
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

    state.called_off = 0
    broken: set[SlotRecord] = set()
    for record, finding in left.items():
        state.left.update(job.excluded_with(record))
        if finding.problem is Problem.BROKEN_GPU:
            broken.update(job.excluded_with(record))
            node_health.exclude(job, [record], finding)
    # A node with a lesser finding still works, so it becomes the last of the hot spares.
    _readmit([record for record in move.slots if record not in broken])
