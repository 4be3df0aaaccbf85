"""Delays the next round while a checkpoint that is already written is about to become usable.

The round waits for two things, each with a limit, and for nothing when neither is pending:

* the commit of a checkpoint that all ranks have written, unless the local tier has the same step;
* the checkpoint inventory of agents that have just joined. The ledger cannot tell that they have nothing better,
  because reports may have been lost with an earlier agent. A job restarted as a whole must also claim its directories.

Before the first round `phases/forming.py` waits for both. `after_fault/write_policy.py` uses the same timer to wait for
a checkpoint that is still being written.
"""

from .....protocol.checkpoints import SaveId
from .....protocol.log_events.checkpoints import (
    CommitLateEvent,
    CommitWaitEvent,
    InventoryLateEvent,
    InventoryWaitEvent,
)
from ...state import wording
from ...state.job_state import JobState
from ...state.phase import Timer
from ...state.transfers import WriteKey
from .. import choose, orders

INVENTORY_TIMEOUT_S = 30.0
"""How long a round waits for the checkpoint inventories of agents."""


def begin(job: JobState) -> bool:
    """Make an otherwise ready round wait for a checkpoint commit or inventory if needed. Return whether it waits."""
    if not job.keeps_saves or not job.round.assignments:
        return False
    return _begin_for_commit(job) or _begin_for_inventories(job)


def _begin_for_commit(job: JobState) -> bool:
    if not orders.committers(job):
        return False
    record = choose.better_if_committed(job)
    if record is None:
        return False
    limit_s, setting = _commit_limit(job)
    text = f"waiting up to {limit_s:g} s ({setting}) for the commit of {record.save}, which all ranks have written"
    job.log(CommitWaitEvent(text, step=record.step))
    start(job, limit_s, commit=record.save)
    return True


def _begin_for_inventories(job: JobState) -> bool:
    if not job.awaits_inventory:
        return False
    text = f"waiting up to {INVENTORY_TIMEOUT_S:g} s for the checkpoint inventory of {_without_inventory(job)}"
    job.log(InventoryWaitEvent(text))
    start(job, INVENTORY_TIMEOUT_S)
    return True


def start(job: JobState, limit_s: float, *, commit: SaveId | None = None, write: WriteKey | None = None) -> None:
    """Make the next round wait for a commit, for a carried write or, without either, for the inventories."""
    job.saves.awaited_commit = commit
    job.saves.awaited_write = write
    job.arm(Timer.RESUME, limit_s)
    if Timer.RESPAWN in job.timers:  # a process that dies during the wait gets the usual time to be replaced
        job.arm(Timer.RESPAWN, limit_s + job.settings.barrier_timeout)
    if job.round.times.resume_wait is None:
        job.round.times.resume_wait = job.now


def continues(job: JobState) -> bool:
    """Whether the next round still waits for a checkpoint commit or inventory. Runs per event, in constant time."""
    if Timer.RESUME not in job.timers or job.saves.awaited_write is not None:
        return False
    commit = job.saves.awaited_commit
    if commit is None:
        has_arrived = not job.awaits_inventory
    else:
        has_arrived = commit not in job.saves.commits
    if has_arrived:
        del job.timers[Timer.RESUME]
        return False
    if not job.is_due(Timer.RESUME):
        return True
    if commit is None:
        give_up_inventories(job)
    else:
        _give_up_commits(job, commit)
    return False


def _give_up_commits(job: JobState, awaited: SaveId) -> None:
    """Stop waiting for the pending commits, in later rounds too."""
    limit_s, setting = _commit_limit(job)
    agent = job.saves.commits[awaited].agent
    text = f"agent {agent} did not commit {awaited} within {limit_s:g} s ({setting})"
    job.log(CommitLateEvent(f"{text}; continuing without that checkpoint", level="warning", step=awaited.step))
    for commit in job.saves.commits.values():
        commit.is_late = True


def give_up_inventories(job: JobState) -> None:
    """Stop waiting for the agents that have not reported their checkpoints, in later rounds too."""
    job.saves.late_agents = set(job.roster.without_inventory)
    agents = _without_inventory(job)
    text = f"starting without the checkpoints of {agents}: not reported within {INVENTORY_TIMEOUT_S:g} s"
    job.log(InventoryLateEvent(text, level="warning"))


def _commit_limit(job: JobState) -> tuple[float, str]:
    return min((job.settings.barrier_timeout, "barrier_timeout"), (job.settings.save_timeout, "save_timeout"))


def _without_inventory(job: JobState) -> str:
    return wording.listing(agent.name for agent in job.roster.agents.values() if agent in job.roster.without_inventory)
