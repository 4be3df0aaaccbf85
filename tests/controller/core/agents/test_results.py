"""Rejected results: their diagnosis, the rank assignment that follows, and the job's exit code."""

from itertools import permutations

import msgspec
import pytest

from perdure.controller.core.saves.trust import trust
from perdure.controller.core.state.commands import Log
from perdure.controller.core.state.events import Attached, OperatorAsked
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.control.operator_request import Action, OperatorRequest
from perdure.protocol.reports.checked_step import OUTCOME, CheckedStep, Rejection

from ....mentions import Mentions
from ..harness import RANK
from ..harness_with_saves import SavingHarness
from .rejections import NAN, STEP, TWO, check, diagnoses, job, reject


def test_a_transient_fault_costs_no_round() -> None:
    core = job()
    check(core, "n1/0", msgspec.structs.replace(NAN, again=""))
    core.report("n1/0", step=STEP)  # the same state, reported again
    assert (core.phase, core.index, diagnoses(core)) == (JobPhase.RUNNING, 0, ["transient"])
    assert len(core.logged("result")) == 1


def test_the_console_has_one_line_for_the_checks_that_one_wrong_value_fails() -> None:
    core = job()
    loss = Rejection("found NaN in the loss", "nan", "nan", "")
    gradients = Rejection("found NaN in the gradients", "nan", "nan", "")
    check(core, "n1/0", loss, gradients)
    check(core, "n0/0", gradients)
    lines = [command for command in core.commands if isinstance(command, Log) and command.event == "result"]
    assert len(lines) == 3
    (shown,) = (line for line in lines if line.level != "debug" and line.brief != "")
    assert shown.rank == 1
    assert shown.text.startswith(f"step {STEP} failed a check (found NaN in the loss: nan), but passed")


def shown_results(core) -> list[tuple[str, str]]:
    lines = (command for command in core.commands if isinstance(command, Log) and command.event == "result")
    return [(line.fields["check"], line.fields["verdict"]) for line in lines if line.brief != ""]


def test_the_further_checks_stay_off_the_console_when_another_device_repeats_the_step() -> None:
    core = job()
    gradients = msgspec.structs.replace(NAN, check="norm")
    reject(core, "n1/0", NAN, gradients)
    check(core, "n2/0", NAN, gradients)
    assert shown_results(core) == [("loss", "needs another device"), ("loss", "correct")]


def test_a_check_that_ends_the_round_is_not_hidden_by_a_transient_error() -> None:
    core = job()
    check(core, "n1/0", msgspec.structs.replace(NAN, check="norm", again=""), NAN)
    assert shown_results(core) == [("norm", "transient"), ("loss", "needs another device")]


def test_a_check_that_only_one_rank_fails_is_not_hidden_by_one_that_all_fail() -> None:
    core = job()
    loss = Rejection("loss", "nan", "nan", "")
    check(core, "n0/0", loss)
    check(core, "n1/0", loss, Rejection("one parameter", "nan", "nan", ""))
    *_, last = (command for command in core.commands if isinstance(command, Log) and command.event == "result")
    assert (last.rank, last.level, last.brief) == (1, "warning", None)


def test_a_faulty_device_is_excluded() -> None:
    core = job()
    reject(core, "n1/0")
    assert core.assigned == ["n0/0", "n2/0"]
    assert core.order("n2").doubted == (STEP,)
    check(core, "n0/0")  # rank 0 had no open case
    assert diagnoses(core) == ["needs another device"]
    check(core, "n2/0")
    assert diagnoses(core) == ["persistent"]
    core.fault("n2/0")
    core.settle()
    assert (core.assigned, core.order("n2").doubted) == (["n0/0", "n2/0"], ()), (
        "n1/0 stays excluded although it is ready"
    )


def test_an_excluded_device_forbids_no_rescue_if_no_checkpoint_is_better() -> None:
    core = job()
    reject(core, "n1/0")
    check(core, "n2/0")
    assert diagnoses(core) == ["persistent"]
    assert trust.objection_to_rescue(core.state, STEP) is None


def test_a_valid_model_does_not_clear_another_model_in_the_same_step() -> None:
    core = job()
    reject(core, "n1/0")
    for checks, rejected in ((("other loss",), ()), (("loss",), (NAN,))):
        core.report("n2/0", checked=CheckedStep(core.index, STEP, "gpu of n2/0", rejected, checks))
    assert diagnoses(core) == ["correct"]


def test_a_cleared_slot_on_a_drained_node_stays_excluded() -> None:
    core = job((1, 1, 1, 1))
    reject(core, "n1/0")
    core.do(OperatorAsked(OperatorRequest("1", Action.DRAIN, "ada", "host1")))
    check(core, "n2/0", NAN)
    assert diagnoses(core) == ["correct"]
    assert [record.slot for record in core.state.roster.slots() if record.is_excluded] == ["n1/0"]


def test_a_result_that_all_devices_compute_ends_the_job_and_clears_the_first_device() -> None:
    core = job()
    reject(core, "n1/0")
    reject(core, "n2/0")
    assert diagnoses(core) == ["correct"]
    assert core.ending[0] == 17
    assert not any(record.is_excluded for record in core.state.roster.slots())


def test_training_continues_with_a_reproducible_result_if_the_trainer_allows_it() -> None:
    core = job()
    reject(core, "n1/0")
    assert core.order("n2").doubted == (STEP,), "so the rank knows that another device was asked"
    check(core, "n2/0", msgspec.structs.replace(NAN, let_pass=True))
    assert (core.phase, diagnoses(core)) == (JobPhase.RUNNING, ["correct"])
    core.fault("n0/0")
    core.settle()
    assert core.order("n2").doubted == (STEP,), "the step may run again, and is no case again"


def test_without_a_spare_the_step_is_rerun_from_the_checkpoint_then_on_other_nodes() -> None:
    core = job((1, 1))
    reject(core, "n1/0")
    assert (core.index, core.assigned) == (1, ["n0/0", "n1/0"])
    reject(core, "n1/0")
    code, reason = core.ending
    assert code == 16
    assert "other nodes" in reason
    past = core.state.past

    same_place = job((1, 1), past=past)
    reject(same_place, "n1/0")
    assert same_place.ending[0] == 17, "nobody is sent round in circles"

    elsewhere = job((1, 1), past=past)
    assert elsewhere.order("n1").doubted == (STEP,)
    check(elsewhere, "n1/0", device="gpu of another node")
    assert diagnoses(elsewhere) == ["persistent"]


def test_the_job_waits_for_a_spare_that_is_starting() -> None:
    core = job(settings=msgspec.structs.replace(TWO, respawn=True))
    core.gone("n2/0")
    reject(core, "n1/0")
    assert core.assigned == ["n0/0", "n1/0"], "the first device is retried first"
    reject(core, "n1/0")
    assert core.phase is JobPhase.PLANNING
    core.respawn("n2/0")
    core.enter(*core.assigned)
    assert core.assigned == ["n0/0", "n2/0"]
    check(core, "n2/0")
    assert diagnoses(core) == ["persistent"]


def test_a_result_that_was_wrong_in_memory_only_is_transient() -> None:
    core = job((1, 1))
    reject(core, "n1/0")
    check(core, "n1/0")
    assert (core.phase, diagnoses(core)) == (JobPhase.RUNNING, ["transient"])


def test_the_next_attempt_does_not_reopen_a_closed_case() -> None:
    core = job()
    reject(core, "n1/0")
    reject(core, "n2/0")
    again = job(past=core.state.past)
    reject(again, "n1/0")
    assert again.ending[0] == 17
    assert again.index == 0, "no further round is spent on it"


def test_a_result_of_an_earlier_attempt_is_not_reported_as_a_new_one() -> None:
    core = job(settings=msgspec.structs.replace(TWO, num_in_job_restarts=0))
    reject(core, "n1/0")
    again = job(past=core.state.past)
    check(again, "n1/0")
    assert diagnoses(again) == ["transient"]
    assert again.logged("result") == [Mentions(f"step {STEP}", "earlier job")]


def test_no_rerun_elsewhere_if_restarts_are_disabled() -> None:
    core = job(settings=msgspec.structs.replace(TWO, num_in_job_restarts=0))
    reject(core, "n1/0")
    assert core.ending[0] == 16


def test_nondeterministic_training_excludes_no_device() -> None:
    """The step also differs on the hot spare, which reports that and continues."""
    differs = Rejection(OUTCOME, "not the same twice (gradient of 0.weight)", "1", "3")
    core = job()
    reject(core, "n1/0", differs)
    check(core, "n2/0", msgspec.structs.replace(differs, value="5", again="6", harmless=True))
    assert (core.phase, core.index, diagnoses(core)) == (JobPhase.RUNNING, 1, ["inconclusive"])
    assert not any(record.is_excluded for record in core.state.roster.slots())


GRADIENTS = Rejection("gradients", "nan", "nan", "nan")


@pytest.mark.parametrize("order", list(permutations(("n0/0", "n1/0", "n2/0"))))
def test_the_rank_whose_wrong_loss_corrupts_all_gradients_is_found(order: tuple[str, ...]) -> None:
    core = job((1, 1, 1, 1), msgspec.structs.replace(RANK, active_world_size=3))
    for slot in order:
        check(core, slot, *([GRADIENTS, NAN] if slot == "n1/0" else [GRADIENTS]))
        core.fault(slot, error="ResultRejected", step=STEP)
    core.settle()
    assert core.assigned == ["n0/0", "n3/0", "n2/0"]
    assert [key.check for key in core.state.diagnoses.cases] == ["loss"]


SAVING = msgspec.structs.replace(TWO, save="/save")


def test_another_checkpoint_is_tried_before_the_data_is_blamed() -> None:
    core = SavingHarness((1, 1, 1), SAVING).open()
    core.published(2)
    core.published(4)
    reject(core, "n1/0")
    assert core.resumed == (4, "durable")
    reject(core, "n2/0")
    assert core.resumed == (2, "durable")
    reject(core, core.assigned[1])
    assert core.ending[0] == 17


def after_a_restart(layout: tuple[int, ...]) -> SavingHarness:
    """The next step is the first one after a checkpoint."""
    core = SavingHarness(layout, SAVING).open()
    core.published(2)
    core.published(STEP - 1)
    core.restart()
    assert core.resumed == (STEP - 1, "durable")
    return core


def test_the_checkpoint_is_suspected_first_if_all_ranks_fail_right_after_it() -> None:
    core = after_a_restart((1, 1, 1, 1))
    assigned = core.assigned
    for slot in assigned:
        check(core, slot, NAN)
        core.fault(slot, error="ResultRejected", step=STEP)
    core.settle()
    assert (core.resumed, core.assigned) == ((2, "durable"), assigned), "the two spares are not needed"
    for slot in assigned:
        check(core, slot)
    assert diagnoses(core) == ["correct", "correct"]
    assert "because of the previous checkpoint" in core.logged("result")[-1]
    assert not any(record.is_excluded for record in core.state.roster.slots())


def test_the_checkpoint_is_not_blamed_if_the_device_has_changed_too() -> None:
    core = after_a_restart((1, 1, 1, 1))
    for slot in core.assigned:
        check(core, slot, NAN)
        core.fault(slot, error="ResultRejected", step=STEP)
    core.settle()
    core.gone("n1/0")
    core.settle()
    assert (core.resumed, core.assigned) == ((2, "durable"), ["n0/0", "n2/0"])
    check(core, "n2/0")
    assert core.logged("result")[-1].endswith(
        "passed with another checkpoint on another device, so either may be the cause"
    )


def test_the_device_is_suspected_first_if_one_rank_fails_right_after_a_checkpoint() -> None:
    core = after_a_restart((1, 1, 1))
    reject(core, "n1/0")
    assert (core.resumed, core.assigned) == ((STEP - 1, "durable"), ["n0/0", "n2/0"])
    alone = after_a_restart((1, 1))
    reject(alone, "n1/0")
    assert (alone.resumed, alone.assigned) == ((2, "durable"), ["n0/0", "n1/0"]), "no other device is available"
    check(alone, "n1/0")
    assert diagnoses(alone) == ["correct"]


def test_a_faulty_device_that_rejoins_is_excluded_at_once() -> None:
    core = job()
    reject(core, "n1/0")
    check(core, "n2/0")
    assert diagnoses(core) == ["persistent"]
    again = job(past=core.state.past)
    reject(again, "n1/0")
    assert (again.assigned, again.logged("result")) == (["n0/0", "n2/0"], [])
    without_reserve = job((1, 1), past=core.state.past)
    reject(without_reserve, "n1/0")
    assert (without_reserve.ending[0], without_reserve.index) == (17, 0)


def test_a_result_at_another_world_size_does_not_diagnose_a_device() -> None:
    """A rank gets other data at another world size."""
    core = job((1, 1, 1, 1), msgspec.structs.replace(RANK, active_world_size=3))
    reject(core, "n1/0")
    assert core.assigned == ["n0/0", "n3/0", "n2/0"]
    core.gone("n2/0")
    core.settle()
    assert core.assigned == ["n0/0", "n3/0"]
    check(core, "n3/0")
    assert diagnoses(core) == ["needs another device"]


def test_the_same_rejection_on_many_ranks_is_logged_once() -> None:
    core = job((1,) * 8, RANK)
    for slot in core.assigned:
        check(core, slot, NAN)
    levels = [said.level for said in core.commands if isinstance(said, Log) and said.event == "result"]
    assert levels == ["warning", *["debug"] * 7]


def test_steps_checked_during_a_failover_are_diagnosed() -> None:
    core, once = job(), (msgspec.structs.replace(NAN, again=""),)
    state = core.states["n1/0"]
    pending = tuple(
        msgspec.structs.replace(state, change=state.change + step, checked=CheckedStep(0, step, "gpu", once))
        for step in (1, 2)
    )
    core.do(Attached(core.hello("n1", pending=pending, slots=pending[-1:])))
    assert diagnoses(core) == ["transient", "transient"]
