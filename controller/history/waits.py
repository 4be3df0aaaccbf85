"""Describes what a job that is not training waits for. Each description has a bounded length and cost."""

from collections.abc import Collection
from heapq import nsmallest

from ...protocol.host.text import and_more, counted
from ..core.agents.sizing import awaits_agents
from ..core.state import wording
from ..core.state.job_state import JobState
from ..core.state.phase import JobPhase, Timer
from ..core.state.roster import COMING, LEAVING

NAMED = 8
"""The most ranks, slots or agents that a description names."""


def waiting_for(job: JobState, *, awaits_first_step: bool) -> str:
    """Return what the job waits for, worded to follow "waiting for"; empty if it trains or runs the user's script."""
    round = job.round
    if job.silence.wait is not None:
        return f"{counted(len(job.silence.wait.missing), 'agent')} on silent nodes to reconnect"
    if job.awaits_reconnection:
        return f"{counted(len(job.roster.away), 'agent')} to reconnect"
    if job.file_systems.suspends_timeouts:
        return job.file_systems.description
    match job.phase:
        case JobPhase.FORMING | JobPhase.PLANNING:
            return _before_a_round(job)
        case JobPhase.RUNNING if round.to_enter:
            return f"{_ranks(round.to_enter)} to enter the training code"
        case JobPhase.RUNNING if awaits_first_step:
            return first_step(job)
        case JobPhase.COMPLETING if not round.is_unmodified_script:
            return f"{_ranks(round.to_return)} to return from the training code"
        case JobPhase.ABORTING:
            return _after_a_fault(job)
        case JobPhase.STOPPING if job.copy.is_active:
            return "the copy of the newest local checkpoint to save"
        case JobPhase.STOPPING:
            return _commits(job) or "the agents to stop their ranks"
        case _:
            return ""


def first_step(job: JobState) -> str:
    """Describe the wait for the end of a round's set-up, in the form of `waiting_for`."""
    resume = job.round.resumes_from
    text = "the ranks to report their first step"  # they may have restored, and even have finished that step
    if resume is None:
        return text
    return f"{text} after resuming from step {resume.resume.step}"


def _after_a_fault(job: JobState) -> str:
    round = job.round
    if round.to_settle:
        # A rank that has offered its state only waits for the others.
        missing = round.to_settle.difference(round.rescue.offers) or round.to_settle
        return f"{_ranks(missing)} to leave the training code"
    if Timer.WRITE in job.timers:
        return "a checkpoint that is being written"
    if not round.faults.are_nodes_checked:
        return "the nodes' health checks"
    return "the exit status of a failed rank"


def _before_a_round(job: JobState) -> str:
    roster = job.roster
    missing = max(job.expected, 1) - roster.agents_not_lost()
    if job.phase is JobPhase.FORMING and awaits_agents(job):
        return f"{missing} of {counted(max(job.expected, 1), 'agent')} to join"
    for standings, verb in ((COMING, "start"), (LEAVING, "exit")):
        if slots := [record.slot for standing in standings for record in roster.census.of[standing]]:
            return f"{_names(slots)} to {verb}"
    if job.pair_test.is_running:
        return "the test of the nodes in pairs"
    streak = job.budget.infrastructure
    if Timer.BACKOFF in job.timers and streak.restarts_at_s > job.age_s:
        return f"the next restart, in case {streak.component.value} has an outage"
    if Timer.BACKOFF in job.timers:
        return "the end of the delay between restarts without progress"
    if job.keeps_saves and roster.without_inventory:
        return f"the checkpoint inventory of {_names([agent.name for agent in roster.without_inventory])}"
    return _commits(job) or "more ranks"


def _commits(job: JobState) -> str:
    return f"the commit of {wording.listing(job.saves.commits)}" if job.saves.commits else ""


def _ranks(ranks: Collection[int]) -> str:
    return and_more([wording.ranks(nsmallest(NAMED, ranks))], len(ranks) - NAMED)


def _names(names: Collection[str]) -> str:
    return and_more(nsmallest(NAMED, names), len(names) - NAMED)
