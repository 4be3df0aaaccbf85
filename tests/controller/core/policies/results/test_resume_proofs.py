"""A resume that is proven wrong ends the job before it harms a checkpoint, and a sound one is never refused."""

import msgspec
import pytest

from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.exactness import Exactness
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.faults import DeviceError
from perdure.protocol.reports.rescue import RescueOffer
from perdure.protocol.training import Rollback, TrainingRecord

from .....mentions import Mentions
from ...harness_with_operator import OperatedHarness
from ...harness_with_saves import DURABLE, LOCAL
from .test_resume_checks import LOST_HOOK, Resumed

EDIT = {"changed_files": ("/project/options.json",)}
FAR = {"is_far": True, "loss": 7.0}
RATE = {"other_rate": "0.2 instead of 0.1"}


def resumed(**knobs):
    return Resumed(restart_mode="process", **knobs)


def is_accepted(core):
    orders = core.order("n0").orders
    return orders is not None and orders.accepts_resume


def kept_steps(core, tier=DURABLE):
    return sorted(record.step for record in core.state.saves.records.values() if record.on[tier].is_present)


@pytest.mark.parametrize(
    ("first", "second", "words"),
    [
        (("other_rates", {}), ("other_rates", {}), "scheduler"),
        (("same_inputs", {}), ("other_rates", {}), "0.2 instead of 0.1 on rank 1"),
        (("other_loss", EDIT), ("other_loss", EDIT), "/project/options.json"),
        (("same_inputs", EDIT), ("other_loss", {}), "/project/options.json"),
        (("other_batch", {"found": RATE, **EDIT}), ("other_batch", {}), "/project/options.json"),
        (("other_loss", {}), ("same_loss", LOST_HOOK), LOST_HOOK["refusal"]),
        (("dropped_state", {"found": FAR, "detail": "momentum"}), ("same_loss", {}), "momentum"),
        (("other_state", {"detail": "FP8 scales"}), ("other_loss", {}), "FP8 scales"),
    ],
)
@pytest.mark.parametrize("setting", ["auto", "allow"])
def test_a_proof_ends_the_job_and_names_its_cause_unless_the_user_allows_it(first, second, words, setting):
    core = resumed(inexact_data=setting)
    for rank, (comparison, fields) in enumerate([first, second]):
        core.compare(rank, comparison, **fields)
    if setting == "allow":
        assert (core.results, core.phase, is_accepted(core)) == (["not_exact"], JobPhase.RUNNING, True)
        return
    assert (core.results, is_accepted(core)) == (["refused"], False)
    assert core.ending == (ExitCode.STATE_MISMATCH, Mentions("step 10", words))


@pytest.mark.parametrize(
    ("first", "second"),
    [
        pytest.param(("other_loss", {}), ("other_loss", {}), id="no known cause"),
        pytest.param(("other_loss", {"found": {"is_far": False}, **EDIT}), ("same_loss", LOST_HOOK), id="last bits"),
        pytest.param(("other_batch", {"found": FAR, **EDIT}), ("other_loss", EDIT), id="another augmentation"),
        pytest.param(("other_loss", EDIT), ("other_random", EDIT), id="other random numbers"),
        pytest.param(("other_rates", {}), ("other_batch", {}), id="a rate that adapts to other data"),
        pytest.param(("other_loss", {"found": RATE}), ("other_rates", {}), id="a rate that adapts to a sampler"),
        pytest.param(
            ("other_loss", {"volatile_files": EDIT["changed_files"]}), ("other_loss", EDIT), id="rank 0 writes the file"
        ),
    ],
)
def test_a_training_that_may_be_sound_continues(first, second):
    core = resumed()
    for rank, (comparison, fields) in enumerate([first, second]):
        assert not is_accepted(core)
        core.compare(rank, comparison, **fields)
    assert (core.results, core.phase) == (["not_exact"], JobPhase.RUNNING)
    assert is_accepted(core) == any(check.evidence.is_adverse for check in core.state.round.resume.checks.values())


def test_a_report_from_before_the_first_step_does_not_stand_for_its_inputs():
    core = resumed()
    core.all_compare("dropped_state", 0, found={"is_final": False}, detail="momentum")
    core.compare(0, "dropped_state", found=FAR, detail="momentum")
    assert (core.phase, is_accepted(core)) == (JobPhase.RUNNING, False)
    core.compare(1, "dropped_state", found={"has_other_inputs": True}, detail="momentum")
    assert (core.phase, is_accepted(core)) == (JobPhase.RUNNING, True)


def test_the_second_step_can_prove_it_after_last_bits_in_the_first():
    core = resumed()
    core.all_compare("other_loss", found={"is_far": False, "is_final": False}, **EDIT)
    core.all_compare("other_loss", found={"count": 2, "step": 12}, **EDIT)
    assert core.results == ["not_exact", "refused"]
    assert core.orders("n0").training.exactness == Exactness(), "the checkpoints are still right"


def test_nothing_is_refused_after_a_rollback():
    core = resumed()
    core.state.training.rollbacks = (Rollback(10, core.state.attempt_id, core.state.attempt_id + 1),)
    core.all_compare("other_rates", **EDIT)
    assert (core.results, is_accepted(core)) == (["not_exact"], True)


def test_a_fault_during_the_comparison_does_not_get_the_wrong_step_rescued():
    core = resumed()
    core.fault(core.assigned[1])
    core.compare(0, "other_loss", **EDIT)
    core.report(core.assigned[0], rescue=RescueOffer(core.index, 11))
    assert core.ending[0] == ExitCode.STATE_MISMATCH
    assert core.order("n0").rescue is None or not core.order("n0").rescue.tiers


# ---- a device that has failed since -------------------------------------------------------------------------------


def after_failed_device():
    core = resumed()
    core.all_compare("same_loss", 2)
    core.again(core.assigned[1], device_error=DeviceError.FAILED, step=12)
    return core


@pytest.mark.parametrize(
    ("first", "second", "is_refused"),
    [
        pytest.param(("same_loss", 1, {}), ("other_loss", 1, {}), False, id="its own loss"),
        pytest.param(("other_loss", 2, {}), ("same_loss", 2, {}), False, id="a loss after its gradients"),
        pytest.param(("other_loss", 1, {}), ("same_inputs", 1, {"recorded_loss": None}), False, id="a later stage"),
        pytest.param(("other_loss", 1, {}), ("other_loss", 1, {"recorded_loss": 2.5}), False, id="a shared loss"),
        pytest.param(("other_loss", 1, {}), ("other_loss", 1, {}), True, id="the loss of a healthy replica"),
    ],
)
def test_no_loss_that_depends_on_a_failed_device_is_evidence(first, second, is_refused):
    core = after_failed_device()
    for rank, (comparison, count, found) in enumerate([first, second]):
        core.compare(rank, comparison, count, found=found, **EDIT)
    assert (core.results[-1] == "refused") == is_refused
    assert is_accepted(core) != is_refused


def test_a_requeued_job_knows_of_the_failed_device():
    core = after_failed_device()
    stored = msgspec.json.decode(msgspec.json.encode(core.orders("n0").training), type=TrainingRecord)
    assert OperatedHarness(stored).open().state.resumes.suspect_losses.ranks == (1,)


# ---- the checkpoints ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("second", "kept"), [("same_loss", [11]), ("other_loss", [10])])
def test_a_checkpoint_between_the_two_steps_displaces_none_and_goes_with_a_refusal(second, kept):
    core = resumed(most_recent_k=1)
    core.all_compare("same_loss", is_final=False, **EDIT)
    core.published(11)
    assert kept_steps(core) == [10, 11]
    core.all_compare(second, 2, **EDIT)
    assert kept_steps(core) == kept


def test_only_the_checkpoint_before_the_latest_inexact_resume_is_spared():
    core = resumed(most_recent_k=1)
    core.all_compare("other_loss")
    for step in (20, 30):
        core.published(step)
    assert kept_steps(core) == [10, 30]
    core.restart()
    core.all_compare("other_batch", resumed_step=30)
    core.published(40)
    core.restart()
    core.all_compare("same_loss", 2, resumed_step=40)
    core.published(50)
    assert kept_steps(core) == [30, 50]
    stored = msgspec.json.decode(msgspec.json.encode(core.orders("n0").training), type=TrainingRecord)
    assert OperatedHarness(stored).open().state.resumes.before_inexact.step == 30


def test_last_bits_spare_no_checkpoint():
    core = resumed(most_recent_k=1)
    core.all_compare("other_loss", found={"is_far": False}, loss=2.5001)
    core.published(20)
    assert kept_steps(core) == [20]


def from_local_tier(**knobs):
    """A job with step 10 in `save`, which has resumed from the second of two local checkpoints."""
    core = resumed(non_persistent_local_ckpt_dir="/local", **knobs)
    core.all_compare("same_loss", 2)
    for step in (13, 16):
        core.written(step, LOCAL)
    core.restart()
    assert core.resume().step == 16
    return core


def test_for_a_local_checkpoint_the_one_in_save_is_spared():
    core = from_local_tier(most_recent_k=1)
    core.all_compare("other_loss", resumed_step=16)
    core.published(20)
    assert kept_steps(core) == [10, 20]


@pytest.mark.parametrize(("then", "result"), [("same_loss", "verified"), ("other_loss", "refused")])
def test_the_checkpoint_in_save_is_tried_before_a_refusal(then, result):
    core = from_local_tier()
    core.all_compare("other_loss", resumed_step=16, found={"recorded_steps": (10,)}, **LOST_HOOK)
    core.settle()
    assert core.resume().step == 10
    core.all_compare(then, 2, **LOST_HOOK)
    assert core.results[1:] == ["retried", result]
    assert bool(core.logged("quarantine_lifted")) == (result == "refused")


@pytest.mark.parametrize(("recorded_steps", "cause"), [((), LOST_HOOK), ((5,), LOST_HOOK), ((10,), EDIT)])
def test_save_is_not_tried_without_a_record_or_for_a_changed_file(recorded_steps, cause):
    core = from_local_tier()
    core.all_compare("other_loss", resumed_step=16, found={"recorded_steps": recorded_steps}, **cause)
    assert core.results[1:] == ["refused"]
