"""The FORMING phase: waits for the agents, their ranks and their checkpoint inventories before the first round."""

import math

from ....protocol.exit_codes import ExitCode
from ....protocol.faults import ExpiredTimeout
from ....protocol.frameworks import advice_on_lost_adapter, way_in
from ....protocol.host.text import counted
from ....protocol.log_events.checkpoints import InventoryLateEvent
from ....protocol.log_events.job import AllocationEvent, FormingLateEvent
from ....protocol.training import home_of
from ..agents import missing_save, sizing
from ..agents.intake import exit_status
from ..agents.links import log_newcomers
from ..policies.processes import preview, prologue
from ..policies.retries import unstored_attempts
from ..saves import orders
from ..saves.ownership import directories, training
from ..saves.resume.resume_wait import INVENTORY_TIMEOUT_S, give_up_inventories
from ..saves.tiers import leftovers
from ..state import wording
from ..state.job_state import JobState
from ..state.phase import JobPhase, Timer
from ..state.roster import COMING, LEAVING, SlotRecord, SlotStatus


def _is_complete(job: JobState) -> bool:
    """Whether no agent is awaited, and every process has reached the restart barrier or exited."""
    roster = job.roster
    if roster.census.has_any(COMING | LEAVING) or sizing.awaits_agents(job) or prologue.awaits_adapter(job):
        return False
    return not any(roster.agents[name].evicted and not roster.agents[name].lost for name in job.leaving)


def on_forming_timeout(job: JobState) -> bool:
    """After `forming_timeout`, start with the ranks that are ready, or end the job if they are too few."""
    # Not `is_due`, which removes the timer: if the job is complete, `start_when_complete` needs the same deadline.
    if job.awaits_reconnection or job.now < job.timers.get(Timer.FORMING, math.inf) or _is_complete(job):
        return False
    job.disarm(Timer.FORMING)
    late = [record for record in job.roster.slots() if record.standing in COMING]
    if not preview.start_without_missing(job, job.roster.census.ready, late):
        return True
    if _durable_tier_unknown(job):
        return _end_without_scan(job)
    return _begin(job)


def start_after_elastic_wait(job: JobState) -> bool:
    """Start without the missing ranks once enough ranks have been ready for `elastic_wait`.

    Only agents that have reported their checkpoint inventory count. Otherwise the job could start from scratch although
    a checkpoint exists.
    """
    limit = job.settings.elastic_wait
    if limit >= job.settings.forming_timeout or job.awaits_reconnection:
        return False
    if _is_complete(job) or _durable_tier_unknown(job):
        job.disarm(Timer.ENOUGH)
        return False
    # This removes a fired timer, so the wait starts again if too few ranks turn out to be ready below.
    has_waited = job.is_due(Timer.ENOUGH)
    ready = job.roster.census.ready
    needed = sizing.smallest(job)
    if Timer.ENOUGH in job.timers or ready < needed or orders.committers(job):
        return False
    if job.keeps_saves:
        for agent in job.roster.without_inventory:
            ready -= sum(record.standing is SlotStatus.READY for record in agent.slots.values())
            if ready < needed:
                return False
    if not has_waited:
        job.arm(Timer.ENOUGH, limit)
        return False
    text = f"starting with {counted(ready, 'rank')}: no more joined within {limit:g} s (elastic_wait)"
    job.log(FormingLateEvent(text, level="warning"))
    return _begin(job)


def start_when_complete(job: JobState) -> bool:
    """Start the first round once all ranks are ready and the checkpoint inventories are known."""
    # This does not wait for the ranks, whose start may be what takes too long.
    if job.roster.agents_not_lost() >= max(job.expected, 1) and unstored_attempts.end_if_limit_was_passed(job):
        return True
    if job.awaits_reconnection or not _is_complete(job):
        job.disarm(Timer.INVENTORY)  # this timer runs only while nothing else is missing
        return False
    if _end_if_function_not_called(job):
        return True
    if _durable_tier_unknown(job):
        job.disarm(Timer.INVENTORY)
        return job.is_due(Timer.FORMING) and _end_without_scan(job)
    if job.diagnoses.awaited_directories and not job.is_due(Timer.FORMING):  # the read has a deadline of its own
        job.disarm(Timer.INVENTORY)
        return False
    if not _inventories_done(job):
        return False
    return directories.refuse_unwritable_tiers(job) or _begin(job)


def _end_if_function_not_called(job: JobState) -> bool:
    """End the job if processes exited without calling a resilient function. Return whether it ends."""
    dead = job.roster.census.of[SlotStatus.DEAD]
    # A process that has failed may be respawned. One that has exited with 0 is not, so waiting for it is useless.
    if len(dead) < job.roster.not_lost() and not any(map(_exited_with_zero, dead)):
        return False
    slots = [record for agent in job.roster.agents.values() if not agent.lost for record in agent.slots.values()]
    if all(record.defect for record in dead):
        return False  # these say nothing about the program, and planning finds out whether enough slots are left
    if len(dead) == len(slots):
        return _end_without_function(job, slots)
    why = "some ranks wait to start the training, but these exited with code 0 without reaching it"
    return job.end(ExitCode.FAILED, f"{why}: {wording.missing(filter(_exited_with_zero, slots))}")


def _exited_with_zero(record: SlotRecord) -> bool:
    return record.state.exit is not None and record.state.exit.code == 0 and record.defect is None


def _end_without_function(job: JobState, slots: list[SlotRecord]) -> bool:
    codes = [exit_status(record.state.exit) for record in slots if record.state.exit and not record.defect]
    worst = next((code for code in codes if code), 0)
    why = "all processes exited without reaching a training that perdure runs"
    if worst:
        return job.end(worst, why)
    fix = "nothing was protected: train with perdure.steps, perdure.epochs or @perdure.resilient, or pass --plain"
    if slots and (framework := slots[0].agent.framework):
        fix = f"{way_in(framework)} has had no effect; {advice_on_lost_adapter(framework)}"
    return job.end(worst, f"{why}, so {fix}", level="warning")


def _durable_tier_unknown(job: JobState) -> bool:
    """Whether the job has a durable checkpoint tier whose contents no agent has reported yet."""
    if missing_save.awaited(job) is not None:
        return True
    return home_of(job.settings) is not None and (not job.roster.durable_scanned or training.is_home_unknown(job))


def _end_without_scan(job: JobState) -> bool:
    """End the job, because starting from scratch next to checkpoints that could not be listed would be worse."""
    if committed := missing_save.awaited(job):
        return missing_save.end_job(job, committed)
    settings = job.settings
    text = f"no agent could scan {home_of(settings)} within {settings.forming_timeout:g} s (forming_timeout)"
    why = "the job would ignore any checkpoints there"
    reason = f"{text}, so {why}; check the file system, and the agents' errors above"
    return job.end(ExitCode.NOT_FORMED, reason, retry=True, timeout=ExpiredTimeout("forming_timeout"))


def _inventories_done(job: JobState) -> bool:
    """Whether all checkpoint inventories are in and an earlier job's commits are done, or that wait has timed out."""
    missing = job.roster.without_inventory
    if not job.keeps_saves or not (missing or orders.committers(job)):
        return True
    if not job.has_waited(Timer.INVENTORY, INVENTORY_TIMEOUT_S) and not job.is_due(Timer.FORMING):
        return False
    # An outage of the storage explains the delay and may pass, so it extends the wait until `forming_timeout`.
    if job.now < job.timers.get(Timer.FORMING, -math.inf) and directories.storage_outage(job):
        job.arm(Timer.INVENTORY, INVENTORY_TIMEOUT_S)
        return False
    if missing:
        give_up_inventories(job)
    else:
        saves = wording.listing(map(str, job.saves.commits))
        text = f"an earlier job's {saves} could not be committed within {INVENTORY_TIMEOUT_S:g} s; starting anyway"
        job.log(InventoryLateEvent(text, level="warning"))
    return True


def _begin(job: JobState) -> bool:
    """Leave FORMING: plan the first round, unless the retries are used up or the training is another job's."""
    log_newcomers(job)
    if unstored_attempts.end_if_limit_was_passed(job):
        return True
    if outcome := job.retries.judge_killed_attempt(job.settings.num_job_retries_on_failure):
        may_train, text = outcome
        if not may_train:
            return job.end(ExitCode.NO_PROGRESS, text)
        job.log(AllocationEvent(text, level="warning"))
    missing_save.note_formed(job)
    training.identify(job)
    if job.phase is not JobPhase.FORMING:  # the training belongs to another job
        return True
    leftovers.log_once(job)
    sizing.discount_partial_segments(job)
    job.disarm(Timer.INVENTORY, Timer.FORMING, Timer.ENOUGH)
    # The wait for processes is over, so planning must not begin another one.
    job.arm(Timer.RESPAWN, 0.0)
    job.move(JobPhase.PLANNING)
    return True
