"""Processes that are ended between two rounds on purpose: to make room for new ones, or for good."""

from ..state.job_state import JobState
from ..state.phase import Timer
from ..state.roster import ALIVE


def renew(job: JobState) -> bool:
    """The next round is to have new processes: each one that is there makes room for another."""
    if not job.stop.renews or Timer.ATTACH in job.timers:
        return False
    job.stop.renews = False
    for record in job.roster.slots():
        if record.standing in ALIVE and not record.dismissed:
            record.rank = None
            record.condemn("a new process is to take its place", makes_room=True)
            record.await_generation(record.state.generation + 1)
            job.touch(record.agent)
    job.arm(Timer.RESPAWN, job.settings.startup_timeout)
    return True


def dismiss(job: JobState) -> None:
    """The next round runs without those that are to leave the job."""
    concerned = [agent for agent in job.roster.agents.values() if agent.singled_out]
    for record in (record for agent in concerned for record in agent.slots.values()):
        if record.dismissed and not record.condemned and record.standing in ALIVE:
            record.condemn(record.dismissed, makes_room=True)
            job.touch(record.agent)
