"""Decides whether the job may run when a checkpoint directory is unwritable or belongs to another job.

Each checkpoint daemon tests both tiers before its initial scan. If any node cannot write to the durable tier, no
checkpoint can complete there, so the job does not start. If a node cannot write to its local directory, the job starts
with a warning, provided that there is a durable tier and some other node can write locally. A node that joins later
only causes a warning.

An error that may pass never ends the training for good. The daemon repeats its test, and reports its inventory only
afterwards. If that inventory is still missing after `forming_timeout`, the job ends and asks to be requeued.

A directory that another job owns ends this job, at its start or later. The exception is the local directory of a node
that has no rank in a running job: that node is excluded.
"""

from .....protocol.checkpoints import Tier, UnusableDirectory
from .....protocol.exit_codes import ExitCode
from .....protocol.log_events.checkpoints import UnwritableEvent
from .....protocol.settings import LOCAL, SAVE
from ...state.events import DirectoriesUnwritable
from ...state.job_state import JobState
from ...state.phase import Timer
from ...state.roster import AgentRecord

SETTING_OF_TIER = {Tier.DURABLE: SAVE, Tier.LOCAL: LOCAL}

LAST_SCAN_S = 120.0
"""The time for the scan that follows a daemon's wait for an unreadable checkpoint."""


def unwritable(job: JobState, event: DirectoriesUnwritable) -> None:
    agent = job.roster.agents.get(event.agent)
    if agent is None or agent.lost:
        return
    for directory in event.directories:
        if directory.in_use:
            _in_use(job, agent, directory)
            continue
        text = f"{SETTING_OF_TIER[directory.tier]} on node {agent.node}: {directory.why}"
        if directory.has_older:
            _await_older_checkpoints(job, agent, text)
            continue
        if directory.tier is Tier.LOCAL and directory.is_unwritable:
            agent.directory_error = text
        # Without `save`, the local tier is the one that stores the job's work.
        prevents_start = not job.round.assignments and (directory.tier is Tier.DURABLE or job.settings.save is None)
        if prevents_start and directory.is_outage:
            agent.storage_outage = text
            text += "; waiting for the storage"
        elif prevents_start:
            _refuse(job, text)
            return
        elif directory.is_unwritable or directory.is_outage:
            text += "; while this node runs ranks, no checkpoint can complete there"
        job.log(UnwritableEvent(text, level="warning", host=agent.host))


def _await_older_checkpoints(job: JobState, agent: AgentRecord, problem: str) -> None:
    """Let the start outlast a daemon's wait for an unreadable checkpoint, which has begun later than the job's."""
    if job.roster.durable_scanned or Timer.FORMING not in job.timers:
        return
    wait_s = job.settings.forming_timeout
    job.arm(Timer.FORMING, wait_s + LAST_SCAN_S)
    text = f"{problem}; retrying for {wait_s:g} s (forming_timeout) before resuming from an older checkpoint"
    job.log(UnwritableEvent(text, level="warning", host=agent.host))


def _in_use(job: JobState, agent: AgentRecord, directory: UnusableDirectory) -> None:
    setting = SETTING_OF_TIER[directory.tier]
    text = f"{directory.why} ({setting} on node {agent.node})"
    if directory.tier is Tier.LOCAL and job.round.assignments and agent.node not in job.round.ranks_on:
        job.exclude(agent.slots.values(), text)
        return
    rule = "two jobs in one checkpoint directory would delete and resume from each other's checkpoints"
    text = f"{text}; {rule}: give this job its own directory with {setting}, or stop the other job first"
    if not job.end(ExitCode.DIRECTORY_IN_USE, text) and job.code in (ExitCode.COMPLETED, ExitCode.REQUEUE):
        job.override_end(ExitCode.DIRECTORY_IN_USE, text)  # its last checkpoints cannot be committed


def storage_outage(job: JobState) -> str | None:
    """Return the error of an agent that still waits for the tier that stores the work, or None."""
    waiting = [agent.storage_outage for agent in job.roster.without_inventory if agent.storage_outage]
    return min(waiting, default=None)


def refuse_unwritable_tiers(job: JobState) -> bool:
    """End a job that is about to start if it could not write its checkpoints. Return whether it was ended."""
    if outage := storage_outage(job):
        return job.end(ExitCode.NOT_FORMED, f"{outage}; no checkpoint could complete", retry=True)
    present = [agent for agent in job.roster.agents.values() if not agent.lost]
    bad = [agent.directory_error for agent in present if agent.directory_error]
    return len(bad) == len(present) and bool(bad) and _refuse(job, bad[0])


def _refuse(job: JobState, text: str) -> bool:
    place = "location" if "://" in text else "directory"
    return job.end(ExitCode.USAGE, f"{text}; choose another {place}, or remove the setting")
