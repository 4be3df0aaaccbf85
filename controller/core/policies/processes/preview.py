"""Predicts the first round's ranks before any process starts, so that scripts get torchrun's variables at once.

Rules:
1. The preview is made when all agents have joined and checked their nodes, or when the job stops waiting for them
   (`elastic_wait`, `forming_timeout`). It uses the placement of a real round, so the first round equals it unless
   processes or agents join or leave in between. The processes then have `forming_timeout` to reach the restart
   barrier.
2. A script that opens the previewed store before any process has reached the restart barrier is an unmodified script.
   Its running processes become the first round.
3. All later processes start with the preview's world size too, because a script may derive its configuration from it.
   In a job without a preview, that is the first round's size.
"""

from math import inf

from msgspec.structs import replace

from .....protocol.exit_codes import ExitCode
from .....protocol.faults import ExpiredTimeout
from .....protocol.frameworks import advice_on_lost_adapter, way_in
from .....protocol.host.text import counted
from .....protocol.log_events.job import FormingLateEvent, ProgramEvent
from .....protocol.messages.controller_agent import SlotPhase
from .....protocol.names import NO_ROUND
from .....protocol.reports.node_health import checks_node
from .....protocol.settings import Settings
from ...agents import sizing
from ...saves import orders
from ...state import wording
from ...state.job_state import JobState
from ...state.phase import Timer
from ...state.roster import ALIVE, SlotRecord, SlotStatus
from ...state.round import RoundState
from ...state.round_records import Times
from ..nodes import bad_ports
from ..placement import spares
from ..placement.placement import CannotPlace, place, world_size
from ..placement.segments import avoid, count_usable, place_in_segments
from . import fixed_ranks, process_replacement


def announce(job: JobState) -> bool:
    """Predict the first round's rank assignment as soon as it is known which agents take part."""
    roster = job.roster
    settings = job.settings
    if job.preview is not None or not roster.wants_preview or job.awaits_reconnection:
        return False
    slots = roster.not_lost()
    is_late = job.now >= job.timers.get(Timer.FORMING, inf)
    if slots and not sizing.awaits_agents(job):
        job.disarm(Timer.PREVIEW)
        if not is_late and roster.has_any(_awaits_first_check, settings):
            return False
        return _announce(job)
    if is_late:
        if start_without_missing(job, slots, []):
            _announce(job)
        return True
    if settings.elastic_wait >= settings.forming_timeout or slots < sizing.smallest(job):
        job.disarm(Timer.PREVIEW)
    elif Timer.PREVIEW not in job.timers:
        job.arm(Timer.PREVIEW, settings.elastic_wait)
    elif job.is_due(Timer.PREVIEW):
        text = f"no more joined within {settings.elastic_wait:g} s (elastic_wait)"
        job.log(FormingLateEvent(f"starting with {counted(slots, 'rank')}: {text}", level="warning"))
        return _announce(job)
    return False


def start_without_missing(job: JobState, ready: int, late: list[SlotRecord]) -> bool:
    """Name who is missing after `forming_timeout`. End the job and return False if the `ready` ranks are too few."""
    settings = job.settings
    there = job.roster.agents_not_lost()
    who: list[str] = []
    if there < job.expected:
        who.append(f"{job.expected - there} of {counted(job.expected, 'agent')}")
    elif not there:
        who.append("every agent")
    if late:
        who.append(f"ranks {wording.missing(late)}")
    text = f"missing after {settings.forming_timeout:g} s (forming_timeout): {' and '.join(who)}"
    needed = max(sizing.smallest(job), settings.active_world_size or 1)
    if ready < needed:
        reason = f"{text}; ready: {counted(ready, 'rank')}, needed: at least {needed}"
        job.end(ExitCode.NOT_FORMED, reason, retry=True, timeout=ExpiredTimeout("forming_timeout"))
        return False
    job.log(FormingLateEvent(f"starting with {counted(ready, 'rank')}; {text}", level="warning"))
    return True


def _awaits_first_check(record: SlotRecord, settings: Settings) -> bool:
    agent = record.agent
    return not agent.lost and agent.health is None and checks_node(settings, has_nvml=agent.has_nvml)


def _announce(job: JobState) -> bool:
    settings = job.settings
    slots = [record for record in job.roster.slots() if not record.agent.lost]
    slots = avoid(job, slots, 1, {record for record in slots if record.is_excluded})
    usable = count_usable(slots, settings.segment_size)
    sizing.discount_partial_segments(job)
    try:
        size = world_size(usable, sizing.largest(job), sizing.smallest(job), *job.script.size_rules(settings))
    except CannotPlace:  # planning ends the job for that, unless more agents come
        assignments = place(slots, {}, len(slots))
    else:
        bad_ports.compare_nodes(job)
        slots = spares.prefer_healthy(job, slots, size)
        assignments = place_in_segments(slots, {}, size, settings.segment_size)
    generations = {rank: record.wanted for rank, record in assignments.items()}
    job.preview = RoundState(NO_ROUND, assignments, generations, Times(job.now), master_port=assignments[0].agent.port)
    job.script.first_world = job.preview.size, len(job.preview.groups)
    job.expected = min(job.expected, job.roster.agents_not_lost())  # do not wait for the others a second time
    job.disarm(Timer.PREVIEW)
    job.arm(Timer.FORMING, settings.forming_timeout)
    job.touch_all()
    return True


def announce_again(job: JobState) -> None:
    """Start all processes again if a rank's slot is excluded, because they may wait for it in their own rendezvous."""
    if job.preview is None or not any(record.is_excluded for record in job.preview.rank_of):
        return
    for record in job.roster.slots():
        if record.standing in ALIVE and not record.is_excluded:
            process_replacement.replace_process(job, record)
    _announce(job)
    fixed_ranks.begin_plan(job, job.preview.assignments, {})


def adopt_unmodified_script(job: JobState) -> bool:
    """Treat all starting processes as waiting at the restart barrier, so that they become the first round."""
    roster = job.roster
    if job.preview is None or not job.preview.assignments[0].state.port or job.awaits_reconnection:
        return False
    starting = roster.census.of[SlotStatus.STARTING]
    dead = roster.census.of[SlotStatus.DEAD]
    if len(starting) + len(dead) < roster.not_lost() or not job.preview.rank_of.keys().isdisjoint(dead):
        return False  # only a hot spare may be missing
    if job.preview.assignments[0] not in starting:
        return False
    if job.keeps_saves and (roster.without_inventory or orders.committers(job)):
        return False  # the round could not be planned at once
    for record in list(starting):
        state = record.state
        record.take(replace(state, phase=SlotPhase.AT_BARRIER, plain=True, change=state.change + 1))
    job.unmodified_script = True
    job.log(ProgramEvent("the script has opened its rendezvous outside perdure's control: it runs unmodified"))
    agent = job.preview.assignments[0].agent
    if agent.framework and not agent.is_framework_detected:
        text = f"{way_in(agent.framework)} has no effect on a script that runs unmodified"
        job.log(ProgramEvent(f"{text}; {advice_on_lost_adapter(agent.framework)}", level="warning"))
    return True
