"""Large jobs: no event scans all slots.

Costs are counted in executed lines, which are the same on every machine. `benchmarks/report_bursts.py` times them.
"""

import itertools
import sys
from collections.abc import Callable, Iterable
from typing import Any

import msgspec
import pytest

from perdure.controller.core.state.events import (
    Attached,
    InventoryReceived,
    LinkLost,
    Opened,
    OperatorAsked,
    Reported,
    SavesReported,
    StragglersSearched,
)
from perdure.controller.core.state.phase import JobPhase
from perdure.controller.core.state.stragglers import Straggler
from perdure.protocol.checkpoints import SaveEvent, SaveId, SaveReport, ShardFailure, Tier
from perdure.protocol.control.operator_request import Action, OperatorRequest
from perdure.protocol.faults import Fault, FaultKind
from perdure.protocol.messages.controller_agent import ExitRecord, SlotPhase
from perdure.protocol.names import NO_ROUND
from perdure.protocol.reports.resume_check import Comparison, ResumeCheck
from perdure.protocol.reports.reuse import Reuse
from perdure.protocol.settings import Settings

from ...suites import in_release
from .scale_benchmark import benchmark

pytestmark = pytest.mark.slow

AGENTS = 150
"""Enough agents, with 8 ranks each, to be past the thresholds at which the core begins to batch its work."""


def lines_run(storm: Iterable[tuple[Any, list[Any]]]) -> int:
    """Count the lines of Python that the core executes for the batches of events in `storm`."""
    lines, former = itertools.count(), sys.gettrace()

    def count(*_: object) -> Any:
        next(lines)
        return count

    for crowd, events in storm:
        sys.settrace(count)
        try:
            crowd.take(events)
        finally:
            sys.settrace(former)
    return next(lines)


def one_round(agents: int) -> Any:
    crowd = benchmark("agent_events").Crowd(agents, 8)
    crowd.form()
    yield crowd, crowd.fault(3)
    yield crowd, crowd.settle()
    assert crowd.decided(1)


def one_by_one(crowd: Any, **changes: object) -> Any:
    for name in crowd.agents:
        changed = [msgspec.structs.replace(s, change=s.change + 1, **changes) for s in crowd.states[name]]
        crowd.states[name] = tuple(changed)
        yield crowd, [Reported(name, (state,)) for state in changed]


def saving_crowd(agents: int, **knobs: Any) -> Any:
    """A running job with both tiers."""
    settings = Settings(save="/save", non_persistent_local_ckpt_dir="/local", **knobs)
    crowd = benchmark("agent_events").Crowd(agents, 8, settings)
    crowd.join()
    crowd.take([InventoryReceived(name, f"tcp://{name}", ()) for name in crowd.agents])
    crowd.take(crowd.change(phase=SlotPhase.AT_BARRIER, port=9000))
    crowd.take(crowd.enter())
    assert crowd.job.state.phase is JobPhase.RUNNING
    return crowd


def resume_checked_one_by_one(agents: int) -> Any:
    crowd = saving_crowd(agents)
    yield from one_by_one(crowd, resume_check=ResumeCheck(0, 10, Comparison.OTHER_BATCH, 11, 1, doubt="a hook"))
    assert crowd.job.state.resumes.counts == {"not_exact": 1}


def all_ranks_raise(agents: int) -> Any:
    crowd = benchmark("agent_events").Crowd(agents, 8)
    crowd.form()
    for name, states in crowd.states.items():
        crowd.states[name] = [
            msgspec.structs.replace(
                state, step=5, fault=Fault(state.slot, 1, 0, FaultKind.EXCEPTION, "the loss is NaN")
            )
            for state in states
        ]
    yield crowd, crowd.settle()
    assert crowd.decided(1)


def forming_and_leaving_one_by_one(agents: int) -> Any:
    """Single reports, in the order in which a walk over all slots is longest."""
    crowd = benchmark("agent_events").Crowd(agents, 8)
    crowd.join()
    yield from one_by_one(crowd, phase=SlotPhase.AT_BARRIER, port=9000)
    yield crowd, crowd.enter()
    assert crowd.job.state.phase is JobPhase.RUNNING
    yield from one_by_one(crowd, phase=SlotPhase.RETURNED)
    assert crowd.job.state.phase is JobPhase.RELEASED
    yield from one_by_one(crowd, phase=SlotPhase.OUTSIDE, functions=1)
    yield from one_by_one(crowd, phase=SlotPhase.GONE, exit=ExitRecord(0))
    assert crowd.job.state.phase is JobPhase.ENDED


def planned_restart_with_stragglers(agents: int) -> Any:
    crowd = saving_crowd(agents, active_world_size=agents * 8 - 64, on_straggler="swap")
    job = crowd.job.state
    slow = tuple(Straggler(rank, 2.0, by_past=False, lost_s=1.0, slow_s=60.0) for rank in range(64))
    yield crowd, [StragglersSearched(0, slow, start_s=20.0)]
    yield crowd, [OperatorAsked(OperatorRequest("1", Action.DRAIN, "ada", "5"))]
    yield from one_by_one(crowd, passed=7)
    yield from one_by_one(crowd, phase=SlotPhase.RETURNED, left=True)
    assert job.phase is JobPhase.PLANNING
    yield from one_by_one(crowd, phase=SlotPhase.AT_BARRIER, port=9000)
    assert (job.phase, job.round.index) == (JobPhase.RUNNING, 1)


def new_processes_one_by_one(agents: int) -> Any:
    """A planned restart in which every process is spent, and an eighth of the slots is drained."""
    crowd = saving_crowd(agents, min_world_size=1)
    job = crowd.job.state
    drained = crowd.agents[: agents // 8]
    crowd.take([OperatorAsked(OperatorRequest(name, Action.DRAIN, "ada", name)) for name in drained])
    crowd.take([*crowd.change(passed=7), *crowd.change(phase=SlotPhase.RETURNED, left=True)])
    yield from one_by_one(crowd, phase=SlotPhase.AT_BARRIER, port=9000, reuse=Reuse.SPENT)
    assert job.phase is JobPhase.PLANNING
    crowd.agents = crowd.agents[len(drained) :]
    yield from one_by_one(crowd, generation=2, round=NO_ROUND, reuse=Reuse.SINGLE_USE)
    assert (job.phase, job.round.index, job.round.size) == (JobPhase.RUNNING, 1, 8 * len(crowd.agents))


def replicated_checkpoint_and_a_fault(agents: int) -> Any:
    """Each rank reports its shard separately on both tiers, and every shard is replicated to another node."""
    crowd = saving_crowd(agents, replication=1)
    save, size, events = SaveId(100, 0, 0), agents * 8, list[SavesReported]()
    for rank in range(size):
        agent = crowd.job.state.round.assignments[rank].agent
        for tier, node in ((Tier.LOCAL, agent.node), (Tier.DURABLE, "")):
            events.append(
                SavesReported(agent.name, (SaveReport(save, SaveEvent.WRITTEN, tier, rank, node, size, 1, b"x" * 16),))
            )
    crowd.directed.clear()
    yield crowd, events
    assert len(crowd.job.state.saves.commits) == 1
    confirmations = len(crowd.agents)  # only for a job's first local checkpoint
    assert len(crowd.directed) <= size + confirmations, "one for each copy; the order to commit shares a directive"
    yield crowd, crowd.fault(3)
    yield crowd, crowd.settle()
    assert crowd.decided(1)


def checkpoint_that_one_rank_skips(agents: int) -> Any:
    """Half of the other ranks have written the checkpoint by then, and the rest abandon it."""
    crowd = saving_crowd(agents)
    save, size, events = SaveId(100, 0, 0), agents * 8, list[SavesReported]()
    for rank in [77, *range(77), *range(78, size)]:
        agent = crowd.job.state.round.assignments[rank].agent
        what = SaveEvent.FAILED if rank % 2 else SaveEvent.WRITTEN
        failure = ShardFailure.NOT_STAGED if rank == 77 else ShardFailure.GIVEN_UP
        for tier, node in ((Tier.LOCAL, agent.node), (Tier.DURABLE, "")):
            events.append(
                SavesReported(
                    agent.name, (SaveReport(save, what, tier, rank, node, size, 1, b"x" * 16, failure=failure),)
                )
            )
    crowd.directed.clear()
    yield crowd, events
    assert all(each.directive.cancelled == (save,) for each in crowd.directed)
    assert len(crowd.directed) == 2 * agents + 1, "two per agent to cancel and delete, and one to delete the rest"


STORMS = (
    *benchmark("report_bursts").STORMS,
    one_round,
    all_ranks_raise,
    resume_checked_one_by_one,
    forming_and_leaving_one_by_one,
    planned_restart_with_stragglers,
    new_processes_one_by_one,
    replicated_checkpoint_and_a_fault,
    checkpoint_that_one_rank_skips,
)


IN_RELEASE = {
    "another_controller",
    "end_with_a_last_save",
    "forming_and_leaving_one_by_one",
    "local_save_with_copies",
    "new_processes_one_by_one",
    "planned_restart_with_stragglers",
    "switch_fails_and_comes_back",
}
"""Expensive variants of the other storms."""


@pytest.mark.parametrize("storm", [in_release(storm) if storm.__name__ in IN_RELEASE else storm for storm in STORMS])
def test_twice_as_many_ranks_cost_twice_as_much(storm: Callable[[int], Any]) -> None:
    assert lines_run(storm(2 * AGENTS)) < 2.1 * lines_run(storm(AGENTS))


def test_a_lost_node_of_10240_ranks_shrinks_the_world() -> None:
    crowd = benchmark("agent_events").Crowd(1_280, 8)
    crowd.form()
    crowd.take(crowd.lose_node())
    crowd.take(crowd.settle())
    assert crowd.decided(1)


def test_the_end_waits_for_delayed_replacement_of_a_lost_spares_replicas() -> None:
    storms = benchmark("report_bursts")
    crowd = storms.running(126, active_world_size=1_000, **storms.SAVING)
    crowd.take(storms.shards(crowd, 1, Tier.LOCAL))
    crowd.take([*storms.daemons_finish(crowd), LinkLost(crowd.agents[-1], dead=True)])
    crowd.take([*crowd.change(phase=SlotPhase.RETURNED), *crowd.change(phase=SlotPhase.GONE, exit=ExitRecord(0))])
    assert (crowd.job.state.phase, crowd.job.state.saves.copying.total()) == (JobPhase.RELEASED, 0)
    crowd.take(crowd.wait(1.0))
    assert crowd.job.state.saves.copying.total() == 8
    crowd.take(storms.daemons_finish(crowd))
    assert crowd.job.state.phase is JobPhase.STOPPING
    assert [len(shards) for shards in crowd.job.state.copy.orders.values()] == [8] * 125


@pytest.mark.parametrize("away", [1, 70])
def test_a_drain_waits_for_delayed_replicas_even_if_an_agent_stays_disconnected(away: int) -> None:
    storms = benchmark("report_bursts")
    crowd = storms.running(100 + away, active_world_size=800, **storms.SAVING)
    job = crowd.job.state
    crowd.take([OperatorAsked(OperatorRequest("1", Action.DRAIN, "ada", "n0003")), *crowd.change(passed=0)])
    crowd.change(phase=SlotPhase.RETURNED, left=True)
    saved = zip(crowd.hellos(), storms.shards(crowd, 1, Tier.LOCAL), strict=False)
    crowd.take([Opened("job", 1, 2, 100 + away, crowd.settings)])
    crowd.take([Attached(msgspec.structs.replace(hello, saves=each.reports)) for hello, each in saved])
    crowd.take(storms.daemons_finish(crowd))
    assert job.phase is JobPhase.COMPLETING
    crowd.take(crowd.wait(1.0))
    crowd.take(storms.daemons_finish(crowd))
    assert job.phase is JobPhase.PLANNING
    assert all(len(set(nodes) - {"n0003"}) >= 2 for nodes in job.saves.last_local.local.holders.values())
