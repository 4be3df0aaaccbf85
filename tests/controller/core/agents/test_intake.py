"""The order of two simultaneous reports does not change how the job continues or ends."""

from collections.abc import Callable
from itertools import combinations_with_replacement

import msgspec
import pytest

from perdure.controller.core.state.blame import find_root_cause
from perdure.controller.core.state.events import Reported
from perdure.controller.core.state.phase import ENDING, JobPhase
from perdure.protocol.faults import FaultKind
from perdure.protocol.messages.controller_agent import ExitRecord, SlotPhase, SlotState
from perdure.protocol.names import AgentName

from ..harness import RANK, CoreHarness

REPORTS: dict[str, Callable[[CoreHarness, str], object]] = {
    "raises": lambda core, slot: core.fault(slot),
    "sees a peer gone": lambda core, slot: core.fault(slot, peer_error=True),
    "hangs": lambda core, slot: core.fault(slot, FaultKind.SOFT_HANG, stale_s=60.0),
    "is unfit": lambda core, slot: core.fault(slot, FaultKind.HEALTH_CHECK),
    "is killed": lambda core, slot: core.gone(slot, -9),
    "exits with 0": lambda core, slot: core.gone(slot, 0),
    "exits with 1": lambda core, slot: core.gone(slot, 1),
    "exits with 16": lambda core, slot: core.gone(slot, 16),
    "exits with 17": lambda core, slot: core.gone(slot, 17),
    "exits with 75": lambda core, slot: core.gone(slot, 75),
    "returns": lambda core, slot: core.returns(slot),
}
POLICY = ("exits with 16", "exits with 17", "exits with 75")
PAIRS = list(combinations_with_replacement(REPORTS, 2))


def play(*reports: tuple[str, str]) -> CoreHarness:
    core = CoreHarness((2, 2, 1), msgspec.structs.replace(RANK, active_world_size=4)).form()
    core.pause_s = 0.0
    for slot, name in reports:
        REPORTS[name](core, slot)
    return core


def outcome(core: CoreHarness) -> dict[str, object]:
    """Return the job's state after the reports, including the next round if there is one."""
    job = core.state
    verdict = find_root_cause(list(job.round.faults.reports.values())) if job.round.faults.reports else None
    seen: dict[str, object] = {
        "phase": job.phase,
        "code": job.code,
        "reason": job.reason,
        "findings": {key: finding.fault for key, finding in job.round.faults.reports.items()},
        "cause": verdict and verdict.cause.rank,
        "companions": verdict and {finding.rank for finding in verdict.companions},
    }
    if job.phase is JobPhase.ABORTING:
        core.settle()
        seen["next"] = (job.phase, core.assigned, job.budget.rank_faults, job.budget.streak.count)
    return seen


@pytest.mark.parametrize(("one", "other"), PAIRS)
def test_two_reports_end_the_same_in_both_orders(one: str, other: str) -> None:
    reports = ("n0/1", one), ("n1/0", other)
    first, second = outcome(play(*reports)), outcome(play(*reversed(reports)))
    if one == other and one in POLICY:
        # A process that exits with the job's code was told to, so either of the two may be named.
        assert first.pop("code") == second.pop("code") != 0
        del first["reason"], second["reason"]
    assert first == second


@pytest.mark.parametrize(("codes", "expected"), [((16, 75), 16), ((75, 17), 17), ((17, 16), 17)])
def test_policy_exit_codes_have_a_fixed_precedence(codes: tuple[int, int], expected: int) -> None:
    core = CoreHarness((1, 1, 1)).form()
    for slot, code in zip(core.states, codes, strict=False):
        core.gone(slot, code)
    assert core.phase in ENDING
    assert core.ending[0] == expected
    assert core.order("n2").code == expected, "agents get the final exit code"
    core.gone("n2/0", expected)
    assert core.finished is not None
    assert core.finished.code == expected


def test_a_process_that_exits_on_request_does_not_change_the_exit_code() -> None:
    """Agents end their ranks with the job's exit code, and kill those that do not exit."""
    core = CoreHarness((1, 1, 1)).form()
    core.gone("n1/0", 75)
    reason = core.ending[1]
    core.gone("n0/0", 75)
    core.gone("n2/0", 17, killed_by="it did not end")
    assert core.ending == (75, reason)


def test_the_first_slot_decides_if_two_programs_cannot_start() -> None:
    for order in (("n0/0", "n1/0"), ("n1/0", "n0/0")):
        core = CoreHarness((1, 1, 1))
        core.attach()
        for slot in order:
            core.gone(slot, 3 if slot == "n0/0" else 4)
        assert core.ending[0] == 3
        assert "n0/0: exited with code 3" in core.ending[1]


def test_a_death_during_a_stop_does_not_change_the_exit_code() -> None:
    core = CoreHarness((1, 1))
    core.attach()
    core.stop(130, "Ctrl-C")
    core.gone("n0/0", 1)
    assert core.ending == (130, "Ctrl-C")


def test_a_policy_exit_between_the_two_reports_of_a_death() -> None:
    """A death is reported twice. In between, another rank may exit with a policy code."""
    core = CoreHarness((1, 1, 1)).form()
    core.report("n0/0", phase=SlotPhase.DYING)
    core.gone("n1/0", 75)
    core.gone("n0/0", 17)
    assert core.ending[0] == 17


def test_a_death_before_entering_a_round_is_not_the_previous_exception() -> None:
    core = CoreHarness((2,)).form()
    core.fault("n0/0")
    core.reach_barrier("n0/0", "n0/1")
    assert (core.index, core.phase) == (1, JobPhase.RUNNING)
    core.report("n0/0", phase=SlotPhase.DYING)
    assert core.phase is JobPhase.ABORTING
    core.gone("n0/0")
    assert core.state.round.faults.attribute().cause.fault.message == "killed by SIGKILL"


def test_one_report_may_contain_a_death_and_the_next_process() -> None:
    """The new process is the requested one, so the job does not wait for a third."""
    core = CoreHarness((2,), msgspec.structs.replace(RANK, respawn=True)).form()
    old = core.states["n0/1"]
    dead = msgspec.structs.replace(old, phase=SlotPhase.GONE, exit=ExitRecord(-9), change=old.change + 1)
    new = SlotState(old.slot, old.index, old.generation + 1, SlotPhase.STARTING)
    core.do(Reported(AgentName("n0"), (dead, new)))
    core.reach_barrier("n0/0")
    core.states["n0/1"] = new
    core.report("n0/1", phase=SlotPhase.AT_BARRIER, port=9000)
    assert (core.phase, core.assigned) == (JobPhase.RUNNING, ["n0/0", "n0/1"])
    assert core.order("n0").generations == {}
