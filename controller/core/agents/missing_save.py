"""Keeps a requeued job from starting over when its checkpoints are out of sight, as after the loss of a mount.

Rules:
1. Each attempt passes its newest committed step on (`JobState.past`). That binds only a requeue (`journal/counts.py`)
   that has the same command, and saves to the same directory. Whether it keeps the code does not matter.
2. Such a job begins no round until an agent has seen a checkpoint there, of any step. Until then the checkpoint daemons
   leave the directory alone, because one that they had created would be in the way of the real one.
3. As in an outage, the job waits for `forming_timeout`, and then asks for another requeue, whose nodes may have the
   mount. The launch after its final end is no requeue, and may start over.
4. If the directory cannot be listed, the log names that error. Its checkpoints may all be there.
"""

from ....protocol.checkpoints import CheckpointSighting
from ....protocol.exit_codes import ExitCode
from ....protocol.faults import ExpiredTimeout
from ....protocol.log_events.checkpoints import TrainingEvent
from ..saves.ownership import training
from ..state.job_state import JobState
from ..state.training import CommittedStep

_STARTING_OVER = "to start over, use another --run-dir"


def awaited(job: JobState) -> CommittedStep | None:
    """Return the previous attempt's step while the job waits to see any checkpoint."""
    committed = job.training.committed
    if committed is None or job.training.has_seen_checkpoint or job.round.assignments:
        return None
    if not _binds(job, committed):
        return None
    # A daemon scans the directory only after a sighting.
    if job.roster.durable_scanned and not training.is_home_unknown(job):
        return None
    return committed


def awaited_directories(job: JobState) -> tuple[str, ...]:
    committed = awaited(job)
    if committed is None:
        return ()
    return (committed.home, *committed.others)


def on_sighting(job: JobState, sighting: CheckpointSighting) -> None:
    committed = awaited(job)
    agent = job.roster.agents.get(sighting.agent)
    if committed is None or agent is None:
        return
    if sighting.is_found:
        job.training.has_seen_checkpoint = True
        for each in job.roster.agents.values():
            each.storage_outage = ""  # the checkpoint daemons report their own
        job.touch_all()
        return
    agent.storage_outage = sighting.error and f"save on node {agent.node}: {sighting.error}"
    if not job.training.has_logged_missing:
        job.training.has_logged_missing = True
        plan = f"waiting for the storage, for up to {job.settings.forming_timeout:g} s (forming_timeout)"
        if not sighting.error:
            plan += f"; {_STARTING_OVER}"
        job.log(TrainingEvent(f"{_describe(job, committed)}; {plan}", level="warning"))


def note_formed(job: JobState) -> None:
    """Record the directory that the next attempt will compare, and forget a step that does not bind this one."""
    state = job.training
    state.first_directory = job.save_directory
    if state.committed is not None and not _binds(job, state.committed):
        state.committed = None


def _binds(job: JobState, committed: CommittedStep) -> bool:
    # Counts without a command may be this training's, and waiting loses nothing.
    is_other_command = bool(committed.commands) and job.editions.first_command not in committed.commands
    return committed.home == job.save_directory and not is_other_command


def end_job(job: JobState, committed: CommittedStep) -> bool:
    fix = f"check its mount or restore it; {_STARTING_OVER}"
    if _outage(job) is not None:
        fix = "check the storage, and run the same command again"
    reason = f"{_describe(job, committed)}, so nothing was trained: {fix}"
    return job.end(ExitCode.CHECKPOINTS_SPENT, reason, retry=True, timeout=ExpiredTimeout("forming_timeout"))


def _outage(job: JobState) -> str | None:
    """Return the error of an agent that cannot list the directory."""
    return min((agent.storage_outage for agent in job.roster.agents.values() if agent.storage_outage), default=None)


def _describe(job: JobState, committed: CommittedStep) -> str:
    problem = "where no checkpoint is found"
    if outage := _outage(job):
        problem = f"which cannot be read ({outage})"
    return f"an earlier attempt has committed step {committed.step} to {committed.home}, {problem}"
