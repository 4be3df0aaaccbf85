"""Every kind of event in every phase: only legal transitions occur, and stale events change nothing."""

import copy
from collections.abc import Callable

import msgspec
import pytest

from perdure.controller.core.job import Job
from perdure.controller.core.state.events import (
    Attached,
    DirectoriesUnwritable,
    Event,
    InventoryReceived,
    LinkLost,
    Opened,
    Orphaned,
    ProgressReported,
    Reported,
    SavesReported,
    Silent,
    StopAsked,
    StragglersSearched,
    Tick,
)
from perdure.controller.core.state.job_state import JobState
from perdure.controller.core.state.phase import TRANSITIONS, IllegalTransition, JobPhase, Timer
from perdure.controller.core.state.stragglers import Score, Scores, Straggler
from perdure.protocol.checkpoints import SaveEvent, SaveId, SaveReport, Tier, UnusableDirectory
from perdure.protocol.messages.controller_agent import RankBeat, SlotPhase, SlotState
from perdure.protocol.names import AgentName, Slot

from .harness import RANK, CoreHarness
from .phases.completion import complete

SETTINGS = msgspec.structs.replace(RANK, respawn=True, active_world_size=3)


def core_in(phase: JobPhase) -> CoreHarness:
    """A job of 2 x 2 ranks, 3 of them active, brought into `phase`."""
    core = CoreHarness((2, 2), SETTINGS)
    if phase is JobPhase.FORMING:
        core.attach()
        return core
    core.form()
    match phase:
        case JobPhase.COMPLETING:
            core.returns("n0/0")
        case JobPhase.RELEASED:
            complete(core)
        case JobPhase.ABORTING:
            core.fault("n0/0")
        case JobPhase.PLANNING:
            core.gone("n0/0")
            core.gone("n1/1")
            core.reach_barrier("n0/1", "n1/0")
        case JobPhase.STOPPING | JobPhase.ENDED:
            core.stop_at_once(1, "asked")
            for slot in core.states if phase is JobPhase.ENDED else ():
                core.gone(slot, 1)
        case _:
            pass
    assert core.phase is phase
    return core


def stale_report(core: CoreHarness) -> Event:
    """Return a report about a process that was replaced long ago."""
    return Reported(AgentName("n0"), (SlotState(Slot("n0/0"), 0, 0, SlotPhase.AT_BARRIER, 7, port=1),))


def reports_of_everything() -> tuple[SaveReport, ...]:
    """Return every kind of report on both tiers, for the current round, an earlier one and another job."""
    return tuple(
        SaveReport(SaveId(7, attempt_id, round), what, tier, rank, "host0", 3)
        for attempt_id in (0, 9)
        for round in (0, 1)
        for tier in Tier
        for what in SaveEvent
        for rank in (-1, 0, 5)
    )


EVENTS: dict[str, Callable[[CoreHarness], Event]] = {
    "opened": lambda core: Opened("job", 1, core.state.incarnation + 1, 2, SETTINGS),
    "attached again": lambda core: Attached(core.hello("n0")),
    "attached anew": lambda core: Attached(core.hello("n0", agent=AgentName("n7"), slots=())),
    "reported again": lambda core: Reported(AgentName("n0"), core.hello("n0").slots),
    "reported of a stranger": lambda core: Reported(AgentName("n9"), tuple(core.states.values())),
    "reported late": stale_report,
    "link lost": lambda core: LinkLost(AgentName("n1")),
    "link of a stranger lost": lambda core: LinkLost(AgentName("n9")),
    "silent": lambda core: Silent(AgentName("n1"), 60.0),
    "a stranger silent": lambda core: Silent(AgentName("n9"), 60.0),
    "orphaned": lambda core: Orphaned(1),
    "stop asked": lambda core: StopAsked(143, "SIGTERM"),
    "saved": lambda core: SavesReported(AgentName("n0"), reports_of_everything()),
    "saved by a stranger": lambda core: SavesReported(AgentName("n9"), reports_of_everything()),
    "stocked": lambda core: InventoryReceived(AgentName("n1"), "tcp://n1", reports_of_everything()),
    "unwritable": lambda core: DirectoriesUnwritable(
        AgentName("n0"), (UnusableDirectory(Tier.LOCAL, "no"), UnusableDirectory(Tier.DURABLE, "no"))
    ),
    "beaten": lambda core: ProgressReported(
        AgentName("n0"), (RankBeat(0, 0, 900), RankBeat(1, 0, 900, ((7, 7), (8, 8))))
    ),
    "stragglers": lambda core: StragglersSearched(
        0,
        (Straggler(0, 2.0, by_past=False, lost_s=9.0, slow_s=60.0),),
        Scores((Score(0, 0.5, None),), (), 1, 9.0, 60.0),
    ),
    "stragglers of another round": lambda core: StragglersSearched(7, ()),
    "tick": lambda core: Tick(),
}
WITHOUT_EFFECT = (
    "attached again",
    "reported again",
    "reported of a stranger",
    "reported late",
    "link of a stranger lost",
    "a stranger silent",
    "saved",
    "saved by a stranger",
    "stocked",
    "beaten",
    "stragglers",
    "stragglers of another round",
    "tick",
)


def sight(job: JobState) -> tuple[object, ...]:
    """Return the relevant parts of a job's state. The timer of an incomplete checkpoint is not relevant."""
    round = job.round
    timers = {name: at for name, at in job.timers.items() if name != Timer.SAVES}
    return (
        job.phase, job.code, job.reason, timers, job.completed, job.budget.rank_faults, job.stop.request,
        round and (round.index, dict(round.faults.reports)),
        round and (set(round.to_enter), set(round.to_return), set(round.to_settle)),
        [(record.state, record.wanted, record.condemned) for record in job.roster.slots()],
    )  # fmt: skip


@pytest.mark.parametrize("phase", JobPhase)
@pytest.mark.parametrize("name", EVENTS)
def test_every_event_in_every_phase(phase: JobPhase, name: str) -> None:
    core = core_in(phase)
    before = sight(core.state)
    core.do(EVENTS[name](core), 0.0)
    if name in WITHOUT_EFFECT:
        assert sight(core.state) == before
    seen = core.phase
    assert seen is phase or reachable(phase, seen)
    deadline = core.job.deadline()
    assert deadline is None or deadline > core.now


@pytest.mark.parametrize("phase", JobPhase)
def test_without_its_only_agent_a_job_ends_in_every_phase(phase: JobPhase) -> None:
    """The agent started this controller for itself, so no other agent can join."""
    core = core_in(phase)
    reported = (core.state.code, core.state.reason)
    core.do(Orphaned(4711), 0.0)
    assert core.phase is JobPhase.ENDED
    assert core.ending == reported if phase in (JobPhase.STOPPING, JobPhase.ENDED) else core.ending[0] == 91
    assert phase is JobPhase.ENDED or "4711" in " ".join(core.logged("node_lost"))


def reachable(start: JobPhase, end: JobPhase) -> bool:
    """Return the phases reachable by legal transitions. One event may cause several."""
    seen, todo = {start}, [start]
    while todo:
        for following in TRANSITIONS[todo.pop()] - seen:
            seen.add(following)
            todo.append(following)
    return end in seen


@pytest.mark.parametrize("old", JobPhase)
@pytest.mark.parametrize("new", JobPhase)
def test_an_illegal_transition_changes_nothing(old: JobPhase, new: JobPhase) -> None:
    core = core_in(old)
    if new in TRANSITIONS[old]:
        core.state.move(new)
        assert core.phase is new
        return
    before = copy.copy(sight(core.state))
    with pytest.raises(IllegalTransition, match=f"{old.value} -> {new.value}"):
        core.state.move(new)
    assert sight(core.state) == before


def test_every_phase_can_end() -> None:
    assert all(reachable(phase, JobPhase.ENDED) for phase in JobPhase)


@pytest.mark.parametrize("phase", JobPhase)
def test_a_journal_replays_to_the_bit_from_every_phase(phase: JobPhase) -> None:
    """The same events give a new state machine the same commands and the same state."""
    core = core_in(phase)
    again = Job()
    assert [msgspec.msgpack.encode(again.on(event, now)) for now, event in core.journal] == core.answers
    assert sight(again.state) == sight(core.state)
