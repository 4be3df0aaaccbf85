"""Rules for a script that creates its process group before its resilient function, as Megatron's scripts may.

1. The first processes create that group with the ranks of the preview (`preview.py`), and report it when they reach the
   restart barrier. From then on, agents start a process only with its round (`agent/machine/late_start.py`).
2. Processes that have a group can run only the first round of a function, all together and with the ranks that they
   have. For any other round they are replaced.
"""

from collections.abc import Mapping

from ..state.job_state import JobState
from ..state.roster import SlotRecord, SlotStatus
from . import process_replacement


def replace_unfit_group(job: JobState, assignments: Mapping[int, SlotRecord]) -> bool:
    """Replace the live processes unless their group fits the planned `assignments`. Return whether any is replaced."""
    if not job.script.has_own_group or _fits(job, assignments):
        return False
    # A slot that has had a rank may have started a process whose pid is not reported yet.
    occupied = [record for record in job.roster.slots() if record.state.pid or record.has_run_function]
    unfit = [record for record in occupied if record.standing is SlotStatus.READY and not record.dismissed]
    for record in unfit:
        process_replacement.replace_process(job, record)
    if unfit:
        process_replacement.await_new_processes(job)
    return bool(unfit)


def _fits(job: JobState, assignments: Mapping[int, SlotRecord]) -> bool:
    if job.round.index + 1 != job.budget.first_round:
        return False
    world = job.round if job.round.assignments else job.preview
    if world is None or world.assignments != assignments:
        return False
    return all(record.state.has_own_group for record in assignments.values())
