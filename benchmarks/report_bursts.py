"""Measure the CPU time of the controller's core when all agents of a large job report at once.

A *storm* is such a burst of events, caused for example by a checkpoint, a hang or a switch failure. Its cost must be
linear in the number of ranks. It becomes quadratic if any rule scans all ranks after each event.
`tests/controller/core/test_job_scale.py` checks this for every storm.
"""

import gc
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

from agent_events import Crowd
from harness import Row, argument_parser, parse_options, progress, report
from msgspec.structs import replace

from perdure.cli.launch.controller_command import COLLECT_AFTER
from perdure.controller.core.state.durable_copy import CopyPhase
from perdure.controller.core.state.events import (
    Attached,
    Event,
    InventoryReceived,
    LinkLost,
    Opened,
    ProgressReported,
    Reported,
    SavesReported,
    StopAsked,
)
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import SaveEvent, SaveId, SaveReport, Tier
from perdure.protocol.faults import Fault, FaultKind
from perdure.protocol.messages.controller_agent import ExitRecord, RankBeat, SlotPhase
from perdure.protocol.reports.position import Operation, Position
from perdure.protocol.settings import Settings

PER_AGENT = 8
SAVING: dict[str, Any] = {"save": "/save", "non_persistent_local_ckpt_dir": "/local", "replication": 1}

Storm = Iterator[tuple[Crowd, list[Event]]]
"""Batches of events. The consumer passes each batch to `Crowd.take`, and may time that call."""


# ---- building blocks ----------------------------------------------------------------------------------


def running(agents: int, **settings: Any) -> Crowd:
    crowd = Crowd(agents, PER_AGENT, Settings(**{"min_world_size": 1} | settings))
    crowd.join()
    crowd.take([*inventories(crowd), *crowd.change(phase=SlotPhase.AT_BARRIER, port=9000)])
    crowd.take(crowd.enter())
    return crowd


def inventories(crowd: Crowd) -> list[Event]:
    return [InventoryReceived(name, f"tcp://{name}", ()) for name in crowd.agents]


def shards(crowd: Crowd, step: int, tier: Tier) -> list[SavesReported]:
    """Return each agent's report that its ranks have written their shards."""
    round = crowd.job.state.round
    one = SaveReport(SaveId(step, 0, round.index), SaveEvent.WRITTEN, tier, world_size=round.size, digest=b"x" * 16)
    return [
        SavesReported(name, tuple(replace(one, rank=s.rank, node=name if tier is Tier.LOCAL else "") for s in assigned))
        for name, assigned in round.assignments_of.items()
    ]


def daemons_finish(crowd: Crowd) -> list[Event]:
    """Return reports that the checkpoint daemons have completed all replication and pruning on the local tier."""
    events: list[Event] = []
    for name, directive in crowd.job.state.sent.items():
        done = [(each.save, SaveEvent.WRITTEN, each.place.rank) for each in directive.daemon_orders.replicate]
        done += [(each.save, SaveEvent.PRUNED, -1) for each in directive.daemon_orders.prune]
        events.append(SavesReported(name, tuple(SaveReport(s, what, Tier.LOCAL, rank, name) for s, what, rank in done)))
    return events


def final_copies(crowd: Crowd) -> list[Event]:
    """Return reports that the checkpoint daemons have copied their shards of the last local checkpoint to `save`."""
    events: list[Event] = []
    for name, orders in crowd.job.state.copy.orders.items():
        written = (SaveReport(order.save, SaveEvent.WRITTEN, Tier.DURABLE, rank) for rank, order in orders.items())
        events.append(SavesReported(name, tuple(replace(each, digest=b"x" * 16, is_copy=True) for each in written)))
    return events


def faults(crowd: Crowd, kind: FaultKind, *, peer_error: bool = False) -> list[Event]:
    """Return reports of a fault in every connected rank."""
    for name, states in crowd.states.items():
        crowd.states[name] = tuple(
            replace(each, fault=Fault(each.slot, 1, 0, kind, "it failed", peer_error=peer_error)) for each in states
        )
    return crowd.change()


# ---- the storms -----------------------------------------------------------------------------------------------


def start_with_slow_disks(agents: int) -> Storm:
    crowd = Crowd(agents, PER_AGENT, Settings(**SAVING))
    yield crowd, [*crowd.greet(), *crowd.change(phase=SlotPhase.AT_BARRIER, port=9000), *inventories(crowd)]
    assert crowd.decided(0)


def elastic_start(agents: int) -> Storm:
    crowd = Crowd(agents, PER_AGENT, Settings(elastic_wait=30.0, min_world_size=(agents - 1) * PER_AGENT))
    yield crowd, [*crowd.greet(), *crowd.change(phase=SlotPhase.AT_BARRIER, port=9000)]
    assert crowd.decided(0)


def stop_before_the_start(agents: int) -> Storm:
    crowd = Crowd(agents, PER_AGENT, Settings(**SAVING))
    crowd.join()
    yield (
        crowd,
        [StopAsked(143, "SIGTERM"), *crowd.change(phase=SlotPhase.GONE, exit=ExitRecord(-15, killed_by="the end"))],
    )
    assert crowd.job.state.phase is JobPhase.ENDED


def local_save_with_copies(agents: int) -> Storm:
    crowd = running(agents, **SAVING)
    for step in (1, 2):
        crowd.take([*shards(crowd, step, Tier.LOCAL)])
        crowd.take(daemons_finish(crowd))
    yield crowd, [*shards(crowd, 3, Tier.LOCAL)]
    assert len(crowd.job.state.saves.local_prunes) == len(crowd.job.state.saves.copy_orders) == agents
    yield crowd, daemons_finish(crowd)


def save_of_one_node_only(agents: int) -> Storm:
    crowd = running(agents, save="/save")
    crowd.take([shards(crowd, 1, Tier.DURABLE)[0]])
    beats = tuple(RankBeat(index, 0, 3, ((2, 2),)) for index in range(PER_AGENT))
    yield crowd, [ProgressReported(name, beats) for name in crowd.agents]
    assert crowd.job.state.saves.passed == 1


def heartbeats_of_a_plain_program(agents: int) -> Storm:
    crowd = running(agents, output_timeout=600.0)
    crowd.take([*crowd.change(plain=True), *crowd.fault(0), *crowd.settle()])
    crowd.take(crowd.enter())
    assert crowd.job.wants_beats
    yield crowd, [ProgressReported(name, (), 1.0) for name in 2 * crowd.agents]


def hang(agents: int) -> Storm:
    """A tenth of the ranks never enter a collective."""
    crowd = running(agents)
    late = crowd.lost = set(crowd.agents[::10])
    yield crowd, faults(crowd, FaultKind.SOFT_HANG)
    waits = Position(begun=(Operation("0", "", "all_reduce", 9, ((0, agents * PER_AGENT - 1, 1),)),))
    yield crowd, crowd.change(position=waits)
    crowd.lost = set()
    for name in sorted(late):
        crowd.states[name] = tuple(replace(each, fault=None, position=Position()) for each in crowd.states[name])
    yield crowd, [Reported(name, crowd.states[name]) for name in sorted(late)]
    assert "never entered" in crowd.job.state.round.hang.diagnosis
    yield crowd, [*faults(crowd, FaultKind.EXCEPTION, peer_error=True), *crowd.settle()]
    assert crowd.decided(1)


def all_ranks_die(agents: int) -> Storm:
    crowd = running(agents, respawn=True)
    yield crowd, [*crowd.fault(1), *crowd.change(phase=SlotPhase.DYING)]
    yield crowd, crowd.change(phase=SlotPhase.GONE, exit=ExitRecord(-9))
    yield crowd, crowd.change(generation=2, phase=SlotPhase.AT_BARRIER, round=-1, port=9000, exit=None, fault=None)
    assert crowd.decided(1)


def switch_fails_and_comes_back(agents: int) -> Storm:
    """A switch with a tenth of the nodes fails during replication, and recovers while the job is stopping."""
    crowd = running(agents, **SAVING, on_partial_checkpoint="start_over")
    crowd.take([*shards(crowd, 1, Tier.LOCAL)])
    behind = crowd.agents[::10]
    crowd.lost, crowd.directed = set(behind), []
    yield crowd, [*map(LinkLost, behind), *faults(crowd, FaultKind.EXCEPTION, peer_error=True)]
    yield crowd, [*crowd.wait(1.0), *crowd.settle()]
    assert crowd.decided(1)
    yield crowd, crowd.enter()
    yield crowd, [StopAsked(143, "SIGTERM"), *(Attached(each) for each in crowd.hellos() if each.agent in crowd.lost)]
    yield crowd, crowd.wait(20.0)
    assert crowd.job.state.saves.copied_for == crowd.job.state.roster.version


def controller_is_cut_off(agents: int) -> Storm:
    crowd = running(agents, **SAVING)
    yield crowd, [*map(LinkLost, crowd.agents)]
    yield crowd, crowd.wait(crowd.settings.last_call_wait)
    yield crowd, crowd.wait(crowd.settings.heartbeat_timeout)
    assert crowd.job.state.phase is JobPhase.ENDED


def another_controller(agents: int) -> Storm:
    """A new controller takes over, and the ranks wrote a checkpoint while no controller was running."""
    crowd = running(agents, **SAVING)
    saved = shards(crowd, 1, Tier.LOCAL)
    hellos = [replace(hello, saves=each.reports) for hello, each in zip(crowd.hellos(), saved, strict=True)]
    yield crowd, [Opened("job", 1, 2, agents, crowd.settings), *map(Attached, hellos)]
    yield crowd, crowd.wait(60.0)
    assert crowd.job.state.saves.copying.total() == agents * PER_AGENT


def end_with_a_last_save(agents: int) -> Storm:
    crowd = running(agents, **SAVING)
    yield crowd, [*shards(crowd, 1, Tier.LOCAL), *crowd.change(phase=SlotPhase.RETURNED)]
    yield (
        crowd,
        [*crowd.change(phase=SlotPhase.OUTSIDE, functions=1), *crowd.change(phase=SlotPhase.GONE, exit=ExitRecord(0))],
    )
    yield crowd, daemons_finish(crowd)
    yield crowd, final_copies(crowd)
    assert crowd.job.state.copy.phase is CopyPhase.COMMITTING


STORMS: tuple[Callable[[int], Storm], ...] = (
    start_with_slow_disks,
    elastic_start,
    stop_before_the_start,
    local_save_with_copies,
    save_of_one_node_only,
    heartbeats_of_a_plain_program,
    hang,
    all_ranks_die,
    switch_fails_and_comes_back,
    controller_is_cut_off,
    another_controller,
    end_with_a_last_save,
)


def spent_s(storm: Storm) -> float:
    gc.collect()
    total = 0.0
    for crowd, events in storm:
        began = time.process_time()
        crowd.take(events)
        total += time.process_time() - began
    return total


def main() -> int:
    parser = argument_parser(__doc__.partition("\n")[0])
    parser.add_argument("--ranks", type=int, default=102_400, help="job size; the baseline is a tenth of it, scaled up")
    options = parse_options(parser, ranks=10_240)
    agents = options.ranks // PER_AGENT
    gc.set_threshold(COLLECT_AFTER)  # as in a controller
    rows: list[Row] = []
    for storm in STORMS:
        progress(name := storm.__name__.replace("_", " "))
        large, small = spent_s(storm(agents)), spent_s(storm(agents // 10))
        rows.append(Row(name, f"CPU, {agents * PER_AGENT} ranks", "s", [large], [10 * small], "if linear"))
    report("report_bursts", rows, options.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
