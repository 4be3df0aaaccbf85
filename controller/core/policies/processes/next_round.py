"""Chooses the next round's world size and slots, from processes that are ready or from those that will be."""

from ...agents import sizing
from ...state.job_state import JobState
from ...state.roster import COMING, LEAVING, SlotRecord
from ..nodes import bad_ports, move_outcome
from ..placement import spares
from ..placement.placement import world_size
from ..placement.segments import avoid, count_usable, place_in_segments


def target_size(job: JobState) -> int:
    """Return the world size that the next round has if enough processes are available."""
    # A larger round would keep the slots that the log has promised to leave.
    if job.nodes.leaving or move_outcome.is_only_move(job):
        return job.round.size
    return sizing.largest(job) or job.roster.size


def assign(job: JobState, slots: list[SlotRecord]) -> dict[int, SlotRecord]:
    """Return the slot of each rank, chosen from `slots`. Raises CannotPlace if they are too few."""
    settings = job.settings
    usable = count_usable(slots, settings.segment_size)
    size = world_size(usable, target_size(job), sizing.smallest(job), *job.script.size_rules(settings))
    bad_ports.compare_nodes(job)
    slots = spares.prefer_healthy(job, slots, size)
    if len(slots) > size and job.budget.recovery.restarts_processes(settings):
        slots = avoid(job, slots, size, {record for record in slots if _is_failing_to_start(record)})
        # A slot for which other processes have been started with their ranks stays in that plan.
        dead = {record for record in job.round.assignments.values() if _has_died(record) and record.start_rank is None}
        slots = avoid(job, slots, size, dead)
    previous = job.script.intended or job.round.assignments
    return place_in_segments(slots, previous, size, settings.segment_size)


def _is_failing_to_start(record: SlotRecord) -> bool:
    return record.standing in COMING and record.failed_starts > 0 and _has_died(record)


def _has_died(record: SlotRecord) -> bool:
    """Whether the slot's rank or a later process has died, which may mean a bad node.

    The slot may have got a new process since. That is then neither the rank's own nor a planned successor.
    """
    return record.standing in LEAVING or record.wanted not in (record.served, record.renewed_by)
