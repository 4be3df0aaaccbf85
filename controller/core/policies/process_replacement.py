"""Ends healthy processes between rounds, either to replace them or to drain their slots."""

from ..state.job_state import JobState
from ..state.phase import Timer
from ..state.roster import ALIVE


def replace_processes(job: JobState) -> bool:
    """Replace processes before the next round.

    A reload replaces all of them. A job that does not recover in process replaces those that have trained.
    """
    if Timer.ATTACH in job.timers:
        return False
    recovery, everybody = job.budget.recovery, job.stop.renews
    is_restart = job.closed is job.round or bool(job.stop.planned)  # and not the start of a further function
    if not everybody and not (is_restart and recovery.needs_new_processes(job.round.index, job.settings)):
        return False
    job.stop.renews, recovery.renewed_after = False, job.round.index
    for record in job.roster.slots():
        if (
            record.standing in ALIVE
            and not record.dismissed
            and (everybody or record.served == record.state.generation)
        ):
            record.rank = None
            record.condemn("replaced by a new process", makes_room=True)
            record.await_generation(record.state.generation + 1)
            job.touch(record.agent)
    job.arm(Timer.RESPAWN, job.settings.startup_timeout)
    return True


def end_drained(job: JobState) -> None:
    """End the processes of drained slots, because the next round has started without them."""
    concerned = [agent for agent in job.roster.agents.values() if agent.has_slot_orders]
    for record in (record for agent in concerned for record in agent.slots.values()):
        if record.dismissed and not record.condemned and record.standing in ALIVE:
            record.condemn(record.dismissed, makes_room=True)
            job.touch(record.agent)
