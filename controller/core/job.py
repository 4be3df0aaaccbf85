"""The job: events in, commands out.

Rules:
1. An event is first written into the state (`agents/`, `saves/`). Then the rules of the present phase (`phases/`)
   decide on that state until nothing moves. No rule sees the event itself, so reports may come in any order, twice, or
   late.
2. Only `JobState.move` changes the phase; the arrows are the table in `state/phase.py`.
3. Every phase that waits has a timer, and says whom it missed when the timer fires.
4. Agents are told states, not steps (`agents/directives.py`): after each event the directives that differ from what was
   last sent go out.
5. After a controller's return nothing is planned and nobody is given up until every agent is back or its time has
   passed.

This file wires: all that is known is in `JobState`, and everything else is functions of it.
"""

from collections.abc import Callable
from math import inf

from .agents import directives, intake, links
from .phases import (
    aborting,
    ending,
    failover,
    forming,
    operator_requests,
    planning,
    reconfiguring,
    released,
    running,
    straggler_actions,
)
from .policies import (
    chaos,
    deaths,
    hangs,
    learned_limits,
    output_timeout,
    preview,
    replacing,
    replica_mismatch,
    stopping,
    stragglers,
)
from .saves import copies, folders, ledger, passing
from .state.commands import Command
from .state.events import (
    Attached,
    Beaten,
    Event,
    FoldersUnwritable,
    LinkLost,
    Missed,
    Opened,
    OperatorAsked,
    Orphaned,
    Planned,
    ReplicasCompared,
    Reported,
    SavesReported,
    Silent,
    StepWronged,
    Stocked,
    StopAsked,
    StragglersSought,
    Tick,
    TimesReported,
)
from .state.job_state import JobState
from .state.phase import JobPhase, Timer

HANDLERS: dict[type[Event], Callable[..., None]] = {
    Opened: failover.opened,
    Attached: links.attached,
    Reported: intake.reported,
    LinkLost: links.lost,
    Silent: links.silent,
    Orphaned: links.orphaned,
    SavesReported: ledger.saved,
    Stocked: ledger.stocked,
    FoldersUnwritable: folders.unwritable,
    Beaten: output_timeout.beaten,
    Planned: chaos.planned,
    OperatorAsked: operator_requests.asked,
    Missed: chaos.missed,
    StepWronged: chaos.wronged,
    TimesReported: learned_limits.reported,
    StragglersSought: stragglers.sought,
    ReplicasCompared: replica_mismatch.compared,
    StopAsked: stopping.asked,
    Tick: links.tick,
}
"""Who writes an event into the state."""

Rule = Callable[[JobState], bool]
"""Decides on the state of the job; returns whether it has moved anything."""

RULES: dict[JobPhase, tuple[tuple[Timer | None, Rule], ...]] = {
    JobPhase.FORMING: (
        (Timer.NEWCOMERS, links.tell_newcomers),
        (None, preview.announce),
        (None, preview.adopt_unmodified_script),
        (None, forming.some_are_missing),
        (None, forming.enough_are_there),
        (None, forming.everybody_is_there),
    ),
    JobPhase.PLANNING: ((None, replacing.renew), (None, planning.begin_the_next_round)),
    JobPhase.RUNNING: (
        (Timer.LOCATE, hangs.some_do_not_tell),
        (None, running.a_fault_ends_the_round),
        (None, running.all_have_entered),
        (Timer.ENTRY, running.some_do_not_enter),
        (None, running.the_first_returns),
        (None, reconfiguring.a_save_will_do),
        (Timer.GRACE, reconfiguring.some_do_not_leave),
        (None, output_timeout.nobody_prints),
        (None, straggler_actions.a_straggler_leaves),
    ),
    JobPhase.COMPLETING: (
        (Timer.LOCATE, hangs.some_do_not_tell),
        (None, running.a_fault_ends_the_round),
        (None, running.all_have_entered),
        (None, running.all_have_returned),
        (Timer.COMPLETION, running.some_do_not_return),
        (Timer.GRACE, reconfiguring.some_do_not_leave),
        (None, output_timeout.nobody_prints),
    ),
    JobPhase.RELEASED: (
        (None, released.all_have_exited),
        (None, released.all_call_another_function),
        (None, released.some_call_another_function),
    ),
    JobPhase.ABORTING: ((Timer.BARRIER, aborting.some_do_not_leave), (None, aborting.all_have_left)),
    JobPhase.STOPPING: ((None, links.tell_newcomers), (None, ending.all_have_ended)),
    JobPhase.ENDED: (),
}
"""The rules of each phase, in order. With a timer: only when that has fired."""

_SAVES = Timer.SAVES  # Python 3.11 is slow to find a member in its enum


class Job:
    """The state machine of one job."""

    def __init__(self) -> None:
        self.state = JobState()

    def on(self, event: Event, now: float) -> list[Command]:
        """Take in one event; return what is to be done. `now` is in seconds, and never goes back in an incarnation."""
        job = self.state
        job.before, job.now, job.commands = job.now, now, []
        HANDLERS[type(event)](job, event)
        moved = True
        while moved:  # what holds in every phase is asked only when there is something to decide
            moved = (
                (job.deaths and deaths.decide(job))
                or (job.links and links.shorten_grace(job))
                or ((job.round.checkpoints.awaited or _SAVES in job.timers) and passing.expire(job))
                or (job.settings.replication and copies.make_up(job))
                or ((job.stop.request or job.stop.planned) and stopping.agree(job))
            )
            for timer, rule in RULES[job.phase]:
                if not moved and (timer is None or (job.timers.get(timer, inf) <= now and job.is_due(timer))):
                    moved = rule(job)
            moved = moved or ((job.chaos.waiting or job.chaos.last) and chaos.strike(job))
        if job.touched:
            job.commands += directives.answer(job)
        return job.commands

    def deadline(self) -> float | None:
        """When the core wants a Tick, if nothing happens before; None: never."""
        return min((*self.state.timers.values(), *self.state.links.values()), default=None)

    @property
    def wants_beats(self) -> bool:
        """Whether it matters just now how far ranks have come."""
        job = self.state
        return passing.wants_beats(job) or output_timeout.wants_beats(job) or job.chaos.watched_step >= 0
