"""Fault injection plans: each fault is injected once, when it is due and the job has recovered from the last one."""

from __future__ import annotations

import msgspec
import pytest

from perdure.controller.core.job import Job
from perdure.controller.core.state.commands import Answer, SendFault
from perdure.controller.core.state.events import Opened, Planned, ProgressReported
from perdure.controller.core.state.retries import AttemptCarryover
from perdure.protocol.control.chaos import ChaosKind, ChaosPlan, PlannedFault, Recurrence, StepFaultReport
from perdure.protocol.faults import FaultKind
from perdure.protocol.messages.controller_agent import InjectionFailed, RankBeat
from perdure.protocol.names import AgentName

from ...harness import RANK, CoreHarness


def fault(number: int = 1, kind: ChaosKind = ChaosKind.SIGKILL, **rest: object) -> PlannedFault:
    return msgspec.structs.replace(PlannedFault(number, kind), **rest)


def plan(core: CoreHarness, *faults: PlannedFault, name: str = "a") -> str:
    """Submit a plan. Return the refusal, or an empty string."""
    core.do(Planned(ChaosPlan(name, faults)))
    return [said.refusal for said in core.commands if isinstance(said, Answer)][-1]


def struck(core: CoreHarness) -> list[tuple[int, str]]:
    return [(each.fault.number, each.slot) for each in core.commands if isinstance(each, SendFault)]


def reach(core: CoreHarness, step: int) -> None:
    core.do(ProgressReported(AgentName("n0"), (RankBeat(0, core.index, step),)))


def get_over(core: CoreHarness, slot: str) -> None:
    """Detect the fault and start the next round."""
    core.fault(slot, FaultKind.EXCEPTION, place=f"{core.index}")
    core.settle()


def test_a_fault_is_injected_once_at_its_step() -> None:
    core = CoreHarness().form()
    assert plan(core, fault(rank=2, step=30)) == ""
    assert core.order("n0").watched_step == 30, "the agents must report"
    reach(core, 29)
    assert struck(core) == []
    reach(core, 31)
    reach(core, 32)
    assert struck(core) == [(1, "n1/0")]
    assert core.order("n0").watched_step == -1
    get_over(core, "n1/0")
    reach(core, 33)
    assert len(struck(core)) == 1
    assert core.logged("chaos_over") == ["all faults of the plan have been injected"]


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


def test_the_next_fault_waits_until_the_job_has_recovered() -> None:
    core = CoreHarness().form()
    plan(core, fault(1, rank=0), fault(2, rank=1))
    assert struck(core) == [(1, "n0/0")]
    reach(core, 5)
    assert len(struck(core)) == 1, "the first fault is undetected"
    get_over(core, "n0/0")
    assert struck(core) == [(1, "n0/0"), (2, "n0/1")]


def test_a_replay_or_failover_does_not_inject_again() -> None:
    core = CoreHarness().form()
    plan(core, fault(1, step=30), fault(2, step=60))
    reach(core, 30)
    replayed = Job()
    for now, event in core.journal:
        replayed.on(event, now)  # its commands are not executed
    assert [each.number for each in replayed.state.chaos.waiting] == [2]
    core.do(Opened("job", 1, 2, 0, core.settings))
    core.attach()
    core.now += 1000.0
    reach(core, 31)
    assert [number for number, _ in struck(core)] == [1]
    get_over(core, "n0/0")
    reach(core, 60)
    assert [number for number, _ in struck(core)] == [1, 2]


def test_a_resent_plan_is_accepted_once() -> None:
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
def test_an_impossible_plan_is_refused(each: PlannedFault, why: str) -> None:
    core = CoreHarness((2, 2), per_node=2).form()
    assert plan(core, each) == why
    assert core.state.chaos.is_over


def test_faults_inside_the_trainer_are_refused_for_an_unmodified_script() -> None:
    core = CoreHarness((1,)).form()
    core.report("n0/0", plain=True)
    assert plan(core, fault(kind=ChaosKind.EXCEPTION)).startswith("exception: this fault needs perdure's loop")
    assert plan(core, fault(kind=ChaosKind.SIGKILL), name="b") == ""


def test_a_plan_sent_before_the_ranks_joined_is_checked_at_injection() -> None:
    core = CoreHarness((1,))
    assert plan(core, fault(kind=ChaosKind.EXCEPTION)) == ""
    core.states["n0/0"] = msgspec.structs.replace(core.states["n0/0"], plain=True)
    core.form()
    assert struck(core) == []
    assert core.logged("chaos") == ["fault injection: exception did not strike: rank 0 runs an unmodified script"]


def test_a_node_loss_is_injected_into_all_agents_of_the_node() -> None:
    core = CoreHarness((1, 1, 1), per_node=2).form()
    plan(core, fault(kind=ChaosKind.NODE_LOSS, rank=1))
    core.wait()
    assert [each.agent for each in core.commands if isinstance(each, SendFault)] == ["n0", "n1"]


def test_a_missed_fault_is_logged_and_does_not_block_the_plan() -> None:
    core = CoreHarness().form()
    plan(core, fault(1), fault(2))
    core.do(InjectionFailed(1, "it is another process by now"))
    assert "did not strike: it is another process by now" in core.logged("chaos")[1]
    assert [number for number, _ in struck(core)] == [1, 2]


def told_with_the_round(core: CoreHarness) -> list[tuple[int, str]]:
    """Return the step faults sent with the round, each with the device that it was injected on before."""
    return [(each.number, each.device) for each in core.order("n0").chaos]


def test_ranks_receive_a_step_fault_before_they_reach_the_step() -> None:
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
    assert late.logged("chaos") == [], "nothing is wrong yet"


def test_a_step_fault_recurs_only_as_planned() -> None:
    core = CoreHarness()
    often = [fault(number, ChaosKind.WRONG_VALUE, step=5, verdict=each) for number, each in enumerate(Recurrence, 1)]
    plan(core, *often)
    core.form()
    for number in (1, 2, 3, 3):
        core.do(StepFaultReport(number, "gpu-a"))
    assert len(core.logged("chaos")) == 3
    get_over(core, "n0/0")
    assert told_with_the_round(core) == [(2, "gpu-a"), (3, "gpu-a")]
    replayed = Job()
    for now, event in core.journal:
        replayed.on(event, now)
    assert replayed.state.chaos == core.state.chaos, "the next controller sends the same"
    assert core.logged("chaos_over") == [], "what the last one is found to be is not known yet"
    reach(core, 6)
    assert len(core.logged("chaos_over")) == 1


def test_a_missed_step_fault_does_not_block_the_plan() -> None:
    core = CoreHarness().form()
    plan(core, fault(1, ChaosKind.WRONG_VALUE, step=5), fault(2, step=1))
    core.do(InjectionFailed(1, "step 5 is past"))
    reach(core, 6)
    assert "did not strike: step 5 is past" in core.logged("chaos")[0]
    assert [number for number, _ in struck(core)] == [1, 2]


def test_simulate_fault_is_injected_once_across_attempts() -> None:
    knobs = msgspec.structs.replace(
        RANK,
        simulate_fault=True,
        simulated_fault_type="rank_hung",
        simulated_fault_rank=1,
        simulated_fault_base_delay=5.0,
    )
    core = CoreHarness(settings=knobs).form()
    core.wait()
    (order,) = (each for each in core.commands if isinstance(each, SendFault))
    assert (order.fault.kind, order.slot) == (ChaosKind.SIGSTOP, "n0/1")
    assert core.now > 5.0
    assert core.state.past.simulated
    assert CoreHarness(settings=knobs, past=AttemptCarryover(simulated=True)).form().state.chaos.is_over
