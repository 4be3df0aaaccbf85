"""Which steps a Megatron training skips."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.policies.results import skips
from perdure.controller.core.state.commands import Log
from perdure.protocol.faults import FaultKind
from perdure.protocol.reports.checked_step import Rejection
from perdure.protocol.skips import Experiment, Skip, SkipOptions, SkipRange
from perdure.protocol.training import TrainingRecord

from .....mentions import Mentions
from ...agents.rejections import STEP, TWO, check, job, reject
from ...agents.test_results import SAVING
from ...harness_with_operator import OperatedHarness
from ...harness_with_saves import SavingHarness, leave

BRIDGE = SkipOptions(resumed_step=0, last_step=100, own=(2,), is_bridge=True, has_tracker=False)


def megatron(limit=1, options=BRIDGE, layout=(1, 1, 1), past=None):
    core = job(layout, replace(TWO, skip_bad_batches=limit), past)
    core.do(options)
    return core


def reject_on_two_devices(core, step=STEP):
    for _ in range(2):
        reject(core, core.assigned[1], step=step)


def skipped(core):
    return [skip.step for skip in core.order("n0").skips if not skip.is_withdrawn]


def test_a_step_that_two_devices_reject_is_skipped_up_to_the_limit():
    core = megatron()
    reject(core, "n1/0")
    assert skipped(core) == []
    reject(core, "n2/0")
    assert skipped(core) == [STEP]
    assert core.logged("skip") == [Mentions("step 5", "train.iterations_to_skip=[2,5]")]
    assert core.state.training.remarks["skipped_steps"] == Mentions("step 5", "train.iterations_to_skip=[2,5]")
    reject_on_two_devices(core, step=20)
    assert core.ending == (17, Mentions("step 20", "train.iterations_to_skip=[2,5,20]", "raise skip_bad_batches"))


def test_megatrons_own_option_is_not_advised_for_a_pipeline_that_it_mishandles():
    core = megatron(options=replace(BRIDGE, works_alone=False))
    reject_on_two_devices(core)
    assert core.logged("skip") == [Mentions("step 5", "may not skip correctly with this pipeline")]
    reject_on_two_devices(core, step=20)
    assert core.ending == (17, Mentions("step 20", "raise skip_bad_batches"))
    assert "iterations_to_skip" not in core.ending[1]


@pytest.mark.parametrize(
    ("experiment", "is_new_start", "is_kept"),
    [
        (Experiment("other recipe", "later job"), True, False),
        (Experiment("other recipe", "later job"), False, True),
        (Experiment("recipe", "later job"), True, True),
        (Experiment("other recipe", "job"), True, True),
    ],
)
def test_only_another_experiment_that_starts_over_discards_the_skips(experiment, is_new_start, is_kept):
    core = megatron(options=replace(BRIDGE, experiment=Experiment("recipe", "job"), is_new_start=True))
    reject_on_two_devices(core)
    core.do(replace(BRIDGE, experiment=experiment, is_new_start=is_new_start))
    assert [skip.step for skip in core.state.training.skips] == [STEP] * is_kept
    assert ("skipped_steps" in core.state.training.remarks) == is_kept


@pytest.mark.parametrize(("resumed", "saved", "is_ahead"), [(10, 14, True), (10, 15, False), (20, 21, False)])
def test_a_range_is_a_warning_only_while_it_lies_ahead(resumed, saved, is_ahead):
    core = OperatedHarness(TrainingRecord(77, "/old", skip_ranges=(SkipRange(12, 15),))).open()
    core.do(replace(BRIDGE, resumed_step=resumed))
    levels = [each.level for each in core.commands if isinstance(each, Log) and each.event == "skip"]
    assert levels == ["warning" if resumed < 15 else "info"]
    assert bool(skips.remarks_after(core.state, -1)) == (resumed < 15)
    assert bool(skips.remarks_after(core.state, saved)) == is_ahead
    core.published(saved)
    core.stop()
    core.returns(*core.assigned, left=True)
    leave(core)
    assert ("skipped_steps" in core.finished.remarks) == is_ahead


def test_a_bad_batch_stays_a_warning():
    core = megatron()
    reject_on_two_devices(core)
    assert "skipped_steps" in skips.remarks_after(core.state, 99)


def test_another_trainer_gets_a_warning():
    core = job(settings=replace(TWO, skip_bad_batches=1))
    assert core.logged("settings").count(Mentions("skip_bad_batches has no effect")) == 1


def test_a_faulty_device_skips_nothing():
    core = megatron()
    reject(core, "n1/0")
    check(core, "n2/0")
    core.fault("n0/0")
    core.settle()
    assert skipped(core) == []


def test_other_values_on_the_second_device_prove_nothing():
    core = megatron()
    reject(core, "n1/0")
    reject(core, "n2/0", Rejection("loss", "inf", "inf", "inf"))
    assert core.ending[0] == 17


def test_the_last_step_is_not_skipped():
    core = megatron(options=replace(BRIDGE, last_step=STEP))
    reject_on_two_devices(core)
    assert core.ending[0] == 17


def test_without_a_spare_the_next_attempt_completes_the_proof_and_passes_the_skip_on():
    first = megatron(layout=(1, 1))
    reject_on_two_devices(first)
    assert first.ending[0] == 16
    second = megatron(layout=(1, 1), past=first.state.past)
    reject(second, "n1/0", device="gpu of another node")
    assert skipped(second) == [STEP]
    third = megatron(limit=None, past=second.state.past)
    assert (skipped(third), third.logged("skip")) == ([STEP], [Mentions("step 5")])
    assert skipped(megatron(limit=0, past=second.state.past)) == []


def test_the_tracker_file_allows_skips_too():
    core = megatron(limit=None, options=replace(BRIDGE, is_bridge=False, has_tracker=True))
    reject_on_two_devices(core)
    assert core.logged("skip") == [Mentions("--iterations-to-skip 2 5")]


def test_a_skip_is_withdrawn_for_good_if_the_next_step_is_rejected_too():
    core = SavingHarness((1, 1, 1), replace(SAVING, skip_bad_batches=3)).open()
    core.do(BRIDGE)
    core.published(2)
    core.published(4)
    reject_on_two_devices(core)
    assert (core.resumed, skipped(core)) == ((4, "durable"), [STEP])
    core.published(STEP)
    reject_on_two_devices(core, step=STEP + 1)
    assert core.order("n0").skips == (Skip(STEP, 1, is_withdrawn=True),)
    assert core.resumed[0] < STEP
    assert "skipped_steps" not in core.state.training.remarks
    while core.finished is None and not core.state.code:
        reject(core, core.assigned[1])
    assert core.ending[0] == 17
    assert len(core.logged("skip")) == 2


def test_without_the_option_the_end_names_both_remedies():
    core = megatron(limit=None)
    reject_on_two_devices(core)
    assert core.ending == (17, Mentions("train.iterations_to_skip=[2,5]", "--skip-bad-batches 1"))


@pytest.mark.parametrize(("finished", "bad"), [(9, "[2,10]"), (1, "[2,3]")])
def test_so_does_the_end_after_megatrons_own_exception(finished, bad):
    core = megatron(limit=None, layout=(1, 1))
    message = "RuntimeError: Rank 1, node n1, device 0, iteration 11: Unexpected result nan (message='found NaN')"
    while not core.state.code:
        core.fault("n1/0", FaultKind.EXCEPTION, error="RuntimeError", message=message, step=finished)
        core.fault("n0/0", peer_error=True, step=finished)
        core.settle()
    assert core.state.reason == Mentions(f"train.iterations_to_skip={bad}", "--skip-bad-batches 1")
