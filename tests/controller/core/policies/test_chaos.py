"""A chaos plan: each fault strikes once, when it is due and the job has got over the one before."""

from __future__ import annotations

import msgspec
import pytest

from perdure.controller.core.job import Job
from perdure.controller.core.state.commands import Answer, Strike
from perdure.controller.core.state.events import Beaten, Missed, Opened, Planned, StepWronged
from perdure.controller.core.state.retries import Past
from perdure.protocol.control.chaos import ChaosKind, ChaosPlan, PlannedFault, Recurrence
from perdure.protocol.faults import FaultKind
from perdure.protocol.messages.controller_agent import RankBeat
from perdure.protocol.names import AgentName

from ..harness import RANK, CoreHarness


def fault(number: int = 1, kind: ChaosKind = ChaosKind.SIGKILL, **rest: object) -> PlannedFault:
    return msgspec.structs.replace(PlannedFault(number, kind), **rest)


def plan(core: CoreHarness, *faults: PlannedFault, name: str = "a") -> str:
    """Why the job refuses the plan; empty if it does not."""
    core.do(Planned(ChaosPlan(name, faults)))
    return [said.refusal for said in core.commands if isinstance(said, Answer)][-1]


def struck(core: CoreHarness) -> list[tuple[int, str]]:
    return [(each.fault.number, each.slot) for each in core.commands if isinstance(each, Strike)]


def reach(core: CoreHarness, step: int) -> None:
    core.do(Beaten(AgentName("n0"), (RankBeat(0, core.index, step),)))


def get_over(core: CoreHarness, slot: str) -> None:
    """The fault is found, and the next round runs."""
    core.fault(slot, FaultKind.EXCEPTION, place=f"{core.index}")
    core.settle()


def test_it_strikes_at_its_step_once() -> None:
    core = CoreHarness().form()
    assert plan(core, fault(rank=2, step=30)) == ""
    assert core.order("n0").watched_step == 30, "the agents are to tell"
    reach(core, 29)
    assert struck(core) == []
    reach(core, 31)
    reach(core, 32)
    assert struck(core) == [(1, "n1/0")]
    assert core.order("n0").watched_step == -1
    get_over(core, "n1/0")
    reach(core, 33)
    assert len(struck(core)) == 1
    assert core.told("chaos_over") == ["all faults of the plan have been injected"]


def test_time_counts_only_while_all_ranks_run() -> None:
    core = CoreHarness().form()
    plan(core, fault(after_s=10.0))
    core.now += 4.0
    core.fault("n0/0")
    core.now += 100.0
    core.settle()
    began = core.now
    assert struck(core) == []
    core.wait()
    assert len(struck(core)) == 1
    assert core.now - began == pytest.approx(6.0, abs=0.1)


def test_the_next_one_waits_until_the_job_has_got_over_the_last() -> None:
    core = CoreHarness().form()
    plan(core, fault(1, rank=0), fault(2, rank=1))
    assert struck(core) == [(1, "n0/0")]
    reach(core, 5)
    assert len(struck(core)) == 1, "nobody has found the first one yet"
    get_over(core, "n0/0")
    assert struck(core) == [(1, "n0/0"), (2, "n0/1")]


def test_no_replay_and_no_further_controller_strikes_again() -> None:
    core = CoreHarness().form()
    plan(core, fault(1, step=30), fault(2, step=60))
    reach(core, 30)
    replayed = Job()
    for now, event in core.journal:
        replayed.on(event, now)  # what it orders is not carried out
    assert [each.number for each in replayed.state.chaos.waiting] == [2]
    core.do(Opened("job", 1, 2, 0, core.settings))
    core.attach()
    core.now += 1000.0
    reach(core, 31)
    assert [number for number, _ in struck(core)] == [1]
    get_over(core, "n0/0")
    reach(core, 60)
    assert [number for number, _ in struck(core)] == [1, 2]


def test_the_same_plan_is_taken_once_however_often_it_comes() -> None:
    core = CoreHarness().form()
    assert plan(core, fault(step=1)) == ""
    assert plan(core, fault(step=1)) == ""
    assert len(core.state.chaos.waiting) == 1
    assert "running another plan" in plan(core, fault(step=1), name="b")


@pytest.mark.parametrize(
    ("each", "why"),
    [
        (fault(rank=4), "there is no rank 4: the job has 4"),
        (fault(kind=ChaosKind.BIT_FLIP), "bit_flip: the job has no checkpoint directory"),
        (fault(kind=ChaosKind.NODE_LOSS), "node_loss: the job has one node, and would end with it"),
    ],
)
def test_what_cannot_be_done_is_refused_at_the_start(each: PlannedFault, why: str) -> None:
    core = CoreHarness((2, 2), per_node=2).form()
    assert plan(core, each) == why
    assert core.state.chaos.is_over


def test_a_plain_program_does_nothing_to_itself() -> None:
    core = CoreHarness((1,)).form()
    core.report("n0/0", plain=True)
    assert plan(core, fault(kind=ChaosKind.EXCEPTION)).startswith("exception: this fault needs a resilient function")
    assert plan(core, fault(kind=ChaosKind.SIGKILL), name="b") == ""


def test_a_plan_that_came_before_the_ranks_is_found_out_when_it_strikes() -> None:
    core = CoreHarness((1,))
    assert plan(core, fault(kind=ChaosKind.EXCEPTION)) == ""
    core.states["n0/0"] = msgspec.structs.replace(core.states["n0/0"], plain=True)
    core.form()
    assert struck(core) == []
    assert core.told("chaos") == ["fault injection: exception did not strike: rank 0 has no resilient function"]


def test_a_lost_node_is_struck_through_all_its_agents() -> None:
    core = CoreHarness((1, 1, 1), per_node=2).form()
    plan(core, fault(kind=ChaosKind.NODE_LOSS, rank=1))
    core.wait()
    assert [each.agent for each in core.commands if isinstance(each, Strike)] == ["n0", "n1"]


def test_what_could_not_be_carried_out_is_told_and_holds_up_nobody() -> None:
    core = CoreHarness().form()
    plan(core, fault(1), fault(2))
    core.do(Missed(1, "it is another process by now"))
    assert "did not strike: it is another process by now" in core.told("chaos")[1]
    assert [number for number, _ in struck(core)] == [1, 2]


def told_with_the_round(core: CoreHarness) -> list[tuple[int, str]]:
    """Faults of steps, each with the device that it struck before."""
    return [(each.number, each.device) for each in core.order("n0").chaos]


def test_ranks_are_told_of_a_wrong_step_before_they_come_to_it() -> None:
    core = CoreHarness()
    wrong = fault(kind=ChaosKind.WRONG_VALUE, rank=2, step=30)
    assert plan(core, wrong) == ""
    core.form()
    assert (told_with_the_round(core), struck(core)) == ([(1, "")], [])
    get_over(core, "n0/0")
    assert told_with_the_round(core) == [(1, "")], "the step has not come yet"

    late = CoreHarness().form()
    plan(late, wrong)
    reach(late, 29)
    assert struck(late) == [(1, "n1/0")]
    assert late.told("chaos") == [], "nothing is wrong yet"


def test_a_wrong_step_is_wrong_again_only_where_it_is_meant_to() -> None:
    core = CoreHarness()
    often = [fault(number, ChaosKind.WRONG_VALUE, step=5, verdict=each) for number, each in enumerate(Recurrence, 1)]
    plan(core, *often)
    core.form()
    for number in (1, 2, 3, 3):
        core.do(StepWronged(number, "gpu-a"))
    assert len(core.told("chaos")) == 3
    get_over(core, "n0/0")
    assert told_with_the_round(core) == [(2, "gpu-a"), (3, "gpu-a")]
    replayed = Job()
    for now, event in core.journal:
        replayed.on(event, now)
    assert replayed.state.chaos == core.state.chaos, "the next controller tells its ranks the same"
    assert core.told("chaos_over") == [], "what the last one is found to be is not known yet"
    reach(core, 6)
    assert len(core.told("chaos_over")) == 1


def test_a_step_that_cannot_be_made_wrong_holds_up_nobody() -> None:
    core = CoreHarness().form()
    plan(core, fault(1, ChaosKind.WRONG_VALUE, step=5), fault(2, step=1))
    core.do(Missed(1, "step 5 is past"))
    reach(core, 6)
    assert "did not strike: step 5 is past" in core.told("chaos")[0]
    assert [number for number, _ in struck(core)] == [1, 2]


def test_simulate_fault_strikes_once_in_all_attempts() -> None:
    knobs = msgspec.structs.replace(
        RANK,
        simulate_fault=True,
        simulated_fault_type="rank_hung",
        simulated_fault_rank=1,
        simulated_fault_base_delay=5.0,
    )
    core = CoreHarness(settings=knobs).form()
    core.wait()
    (order,) = (each for each in core.commands if isinstance(each, Strike))
    assert (order.fault.kind, order.slot) == (ChaosKind.SIGSTOP, "n0/1")
    assert core.now > 5.0
    assert core.state.past.simulated
    assert CoreHarness(settings=knobs, past=Past(simulated=True)).form().state.chaos.is_over
