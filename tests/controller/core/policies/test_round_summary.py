"""The console describes the root cause of a recovery exactly once."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.state.commands import Log
from perdure.protocol.control.script_requests import CommandLimits
from perdure.protocol.faults import FaultKind
from perdure.protocol.reports.risk import Gap, Protection, RiskReport

from ..agents import rejections
from ..harness import RANK, CoreHarness

OWN = {"message": "boom"}
OF_VICTIM = {"message": "reset", "peer_error": True}


def console_of(core):
    lines = [line for line in core.commands if isinstance(line, Log) and line.level != "debug"]
    return "\n".join(line.text if line.brief is None else line.brief for line in lines)


@pytest.mark.parametrize(
    ("faults", "cause"),
    [([OWN], "boom"), ([OWN, OWN], "boom"), ([OF_VICTIM, OWN], "boom"), ([OF_VICTIM, OF_VICTIM], "reset")],
)
def test_the_console_has_the_root_cause_once_and_the_files_have_every_fault(faults, cause):
    core = CoreHarness(settings=RANK).form()
    for slot, fault in zip(core.assigned, faults, strict=False):
        core.fault(slot, **fault)
    core.settle()
    console = console_of(core)
    assert "ranks restarted for round 1 in" in console
    assert console.count(cause) == console.count("boom") + console.count("reset") == 1
    assert len(core.logged("fault")) == len(faults)


@pytest.mark.parametrize(("first", "cause"), [(OWN, "boom"), (OF_VICTIM, "no progress")])
def test_a_timeout_after_another_ranks_fault_is_on_the_console_only_as_the_root_cause(first, cause):
    core = CoreHarness(settings=RANK).form()
    failed, waiting, *_ = core.assigned
    core.fault(failed, **first)
    core.fault(waiting, FaultKind.SOFT_HANG, message="no progress")
    core.settle()
    console = console_of(core)
    assert console.count(cause) == console.count("boom") + console.count("no progress") == 1
    assert len(core.logged("fault")) == 2


def test_no_rank_is_the_root_cause_if_all_processes_were_lost():
    core = CoreHarness((2,), RANK).form()
    core.link_lost("n0")
    core.processes["n0"] += 100
    core.states = dict(CoreHarness((2,), RANK).states)
    core.attach("n0")
    core.reach_barrier(*core.states)
    core.settle()
    assert console_of(core).endswith("all processes were lost")


def test_a_restart_for_a_rejected_result_names_its_cause():
    core = rejections.job((1, 1))
    rejections.reject(core, "n1/0")
    assert console_of(core).endswith("a rejected result of rank 1")


def test_a_result_that_all_ranks_reject_is_named_too():
    core = rejections.job((1, 1))
    for slot in core.assigned:
        rejections.check(core, slot, rejections.NAN)
        core.fault(slot, error="ResultRejected", step=rejections.STEP)
    core.settle()
    assert console_of(core).endswith("a rejected result of rank 0; also failed: rank 1")


@pytest.mark.parametrize(("mode", "is_in_process"), [("auto", True), ("process", False)])
def test_the_console_says_if_a_survivor_has_kept_its_process(mode, is_in_process):
    core = CoreHarness((1, 1), replace(RANK, restart_mode=mode)).form()
    core.gone("n0/0")
    core.reach_barrier("n1/0")
    core.respawn("n0/0")
    core.renew()
    core.enter(*core.assigned)
    assert len(core.logged("recovered")) == 1
    assert ("in-process restart" in console_of(core)) == is_in_process


@pytest.mark.parametrize(("is_single_use", "is_in_process"), [(False, True), (True, False)])
def test_the_kind_of_restart_is_right_after_a_fault_before_the_survivor_has_entered(is_single_use, is_in_process):
    core = CoreHarness((1, 1), replace(RANK, min_world_size=2, respawn=True))
    core.is_single_use = is_single_use
    core.form()
    core.gone("n0/0")
    core.reach_barrier("n1/0")
    core.respawn("n0/0")
    core.renew()
    core.enter("n0/0")
    core.gone("n0/0")
    core.reach_barrier("n1/0")
    core.respawn("n0/0")
    core.settle()
    last_line = console_of(core).splitlines()[-1]
    assert "restarted for round 2" in last_line
    assert ("in-process restart" in last_line) == is_in_process


def test_the_console_has_an_error_that_ends_a_stop():
    core = CoreHarness(settings=RANK).form()
    core.stop()
    core.fault(core.assigned[0], **OF_VICTIM)
    assert console_of(core).count("reset") == 1


@pytest.mark.parametrize(
    ("save", "report", "outcome"),
    [
        ("/save", RiskReport(0, 0, protection=Protection()), "starts over"),
        (None, RiskReport(0, 0, protection=Protection()), "starts over"),
        ("/save", RiskReport(0, 0, protection=Protection(is_hand_written=True)), "loads one itself"),
        ("/save", RiskReport(0, 0, {Gap.OWN_CHECKPOINTS: "Megatron"}, protection=Protection()), "loads one itself"),
        (None, RiskReport(0, 0, protection=Protection(is_hand_written=True)), "(in-process restart)"),
    ],
)
def test_a_recovery_without_a_checkpoint_starts_over_unless_the_script_may_have_its_own(save, report, outcome):
    core = CoreHarness(settings=RANK).form()
    core.state.settings = replace(RANK, save=save)
    core.do(report)
    core.fault(core.assigned[0])
    core.settle()
    while not core.logged("recovered"):
        core.wait()
        core.enter(*core.assigned)
    assert console_of(core).endswith(outcome)


def test_a_recovery_does_not_say_that_a_trainer_with_its_own_checkpoints_starts_over():
    core = CoreHarness(settings=RANK).form()
    core.state.settings = replace(RANK, save="/save", trainer_save_dir="/save")
    core.do(CommandLimits(0, saves_itself=True))
    core.fault(core.assigned[0])
    core.settle()
    while not core.logged("recovered"):
        core.wait()
        core.enter(*core.assigned)
    assert console_of(core).endswith("; the trainer writes its own checkpoints, and chooses the one to resume from")
    assert "no complete checkpoint" not in core.logged("recovered")[0]
