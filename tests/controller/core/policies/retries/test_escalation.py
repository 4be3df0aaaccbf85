"""What a job tries when a failure repeats, when it blames a checkpoint, and that it always ends."""

import msgspec
import pytest

from perdure.controller.core.policies.retries.escalation import OUTAGE_S, SETUP_OUTAGE_S
from perdure.controller.core.saves.trust.quarantine import RESCUES_KEPT
from perdure.controller.core.state.budget import LONG_ROUND_S
from perdure.controller.core.state.events import Opened
from perdure.controller.core.state.phase import JobPhase
from perdure.controller.core.state.retries import AttemptCarryover
from perdure.protocol.errors import permanent
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.faults import DYING, FaultKind
from perdure.protocol.messages.controller_agent import SlotPhase, SlotState
from perdure.protocol.reports.node_health import HealthFinding, Problem
from perdure.worker_runtime.rank.failure import FaultFactory

from ...harness import RANK, CoreHarness
from ...harness_with_saves import DURABLE, LOCAL, SavingHarness
from ...saves.after_fault.rescues import offer
from ..repeated_failures import SETTINGS, fail, fail_to_the_end, recover, remedies, trained


class RestoreError(Exception):
    pass


def fail_until_quarantined(core, step):
    before = len(core.logged("struck"))
    while len(core.logged("struck")) == before:
        assert core.phase is JobPhase.RUNNING
        fail(core, step)


# ---- evidence -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("limit", [3, 10, None])
def test_the_remedies_come_in_order_and_the_program_is_blamed_last(limit):
    core = trained(40, 60, 80, num_in_job_restarts=limit)
    resumed = fail_to_the_end(core, 95)
    assert remedies(core) == ["restart_mode", "struck", "quarantine_lifted"]
    assert resumed[1:] == [(80, "durable")] * (len(resumed) - 2) + [(60, "durable")]
    assert core.state.budget.restarts == len(resumed)
    assert core.ending[0] == ExitCode.NO_PROGRESS, "an error in the script is not requeued"
    assert core.state.saves.records[core.save(80, 0)].durable_is_good


def test_new_processes_are_tried_again_if_a_lost_node_has_cut_their_round_short():
    core = SavingHarness((2, 1), msgspec.structs.replace(SETTINGS, replacement_timeout=0)).open()
    core.published(60)
    core.published(80)
    while not remedies(core):
        fail(core, 95)
    for kill in core.order("n1").kill:
        core.gone(kill.slot, killed_by="replaced")
        core.respawn(kill.slot)
    core.settle()
    assert core.phase is JobPhase.RUNNING
    core.silent("n1")
    recover(core)
    fail_until_quarantined(core, 95)
    assert remedies(core) == ["restart_mode", "restart_mode", "struck"]


def test_the_other_tier_is_tried_before_an_older_step():
    core = trained(60, 80)
    core.written(80, LOCAL)
    assert fail_to_the_end(core, 95)[-3:] == [(80, "local"), (80, "durable"), (60, "durable")]


def test_the_only_checkpoint_is_not_quarantined():
    core = trained(80)
    fail_to_the_end(core, 95, "ValueError")
    assert (remedies(core), core.ending[0]) == (["restart_mode"], ExitCode.NO_PROGRESS)


@pytest.mark.parametrize("error", ["RuntimeError", "RestoreError"])
def test_a_failure_before_the_restore_is_retried_for_long_and_blames_no_checkpoint(error):
    core = trained(60, 80)
    fail(core, 95, "Once")
    assert core.now < 0.1, "the first recovery does not wait"
    assert set(fail_to_the_end(core, -1, error, before_restore=True, reused=True)) == {(80, "durable")}
    assert core.now >= SETUP_OUTAGE_S
    assert remedies(core) == ["restart_mode"] * 2, "first the failing process is replaced, and then all"
    assert not core.state.budget.recovery.fell_back, "an outage does not turn off in-process restarts"


@pytest.mark.parametrize(("error", "step"), [("ConnectionError", 81), ("RestoreError", -1)])
def test_a_short_outage_after_the_restore_blames_no_checkpoint(error, step):
    core = trained(60, 80)
    fail(core, 95, "Once")
    while core.now < OUTAGE_S:
        fail(core, step, error)
    assert (core.resumed, core.logged("struck")) == ((80, "durable"), [])


@pytest.mark.parametrize(
    ("fault", "is_blamed"),
    [
        ({"kind": FaultKind.SIGNAL, "code": 11}, True),
        ({"kind": FaultKind.SIGNAL, "code": 9}, False),
        ({"kind": FaultKind.SOFT_HANG}, False),
        ({"peer_error": True}, False),
    ],
)
def test_only_failures_that_state_can_cause_count(fault, is_blamed):
    core = trained(60, 80)
    fail_to_the_end(core, 95, **fault)
    assert bool(core.logged("struck")) is is_blamed


def test_no_slot_is_excluded_for_a_failure_of_all_ranks():
    core = CoreHarness((3,), msgspec.structs.replace(RANK, active_world_size=2)).form()
    for _ in range(3):
        core.fault("n0/0", error="NaN", step=5)
        fail(core, 5)
    assert (remedies(core), core.ending[0]) == ([], ExitCode.NO_PROGRESS)


def test_a_quarantine_stays_once_the_job_gets_further():
    core = trained(60, 80)
    fail_until_quarantined(core, 82)
    fail(core, 90)
    assert (core.resumed, core.state.budget.restarts) == ((60, "durable"), 1)


@pytest.mark.parametrize(
    ("error", "step"),
    [
        (permanent(RestoreError("it is of no use")), 60),
        (RestoreError("Megatron cannot load this standby checkpoint"), 80),
    ],
)
def test_only_a_permanent_restore_error_skips_the_checkpoint_at_once(error, step):
    fault = FaultFactory("n0/1", 1).exception(error, 1, -1)
    core = trained(60, 80)
    fail(core, 95)
    fail(core, -1, fault.error, message=fault.message, is_permanent=fault.is_permanent)
    assert core.resumed == (step, "durable")


def test_the_quarantine_is_lifted_if_the_older_checkpoint_is_damaged():
    core = trained(60, 80)
    fail_until_quarantined(core, 95)
    core.bad(core.save(60, 0), DURABLE)
    fail(core, -1, "RestoreError")
    assert set(fail_to_the_end(core, 95)) == {(80, "durable")}
    assert core.ending[0] == ExitCode.NO_PROGRESS


def test_a_checkpoint_is_kept_until_its_quarantine_is_confirmed():
    core = trained(60, 80, most_recent_k=2)
    fail_until_quarantined(core, 95)
    for step in (65, 70, 75):
        core.published(step)
    assert 80 not in core.pruned("n0", DURABLE)
    core.published(100)
    assert 80 in core.pruned("n0", DURABLE)


@pytest.mark.parametrize(("saved", "deleted"), [((70,), []), ((70, 80), [80])])
def test_lifting_deletes_only_a_checkpoint_whose_step_was_saved_again(saved, deleted):
    core = trained(earlier=(60, 80))
    fail_until_quarantined(core, 95)
    saves = {step: core.published(step) for step in saved} | {80: core.found(80).save}
    fail(core, 95)
    assert [order.save for order in core.orders("n0").prune] == [saves[step] for step in deleted]


# ---- every failing job ends ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("round_s", [0.0, LONG_ROUND_S])
def test_reaching_and_saving_steps_again_is_no_progress_even_across_failovers(round_s):
    core = trained(60)
    fail(core, 95)
    core.bad(core.written(90, LOCAL), LOCAL)
    for restarts in range(1, 12):
        core.do(Opened("job", 1, restarts + 1, 0, core.settings))
        core.attach()
        core.report_inventory("n0")
        core.written(60 + restarts, LOCAL)
        core.now += round_s
        fail(core, 70 + restarts)
        assert core.state.budget.restarts == restarts
    assert core.phase is JobPhase.STOPPING


@pytest.mark.parametrize("function", [0, 1])
@pytest.mark.parametrize("gain", [0, 1])
def test_a_crash_loop_that_outlasts_each_time_limit_ends(function, gain):
    past, codes = AttemptCarryover(), []
    for number in range(4):
        core = CoreHarness((2,), msgspec.structs.replace(RANK, num_in_job_restarts=3), past=past).form()
        if function:
            core.report("n0/0", step=1000)
            SavingHarness.next_function(core)
        fail(core, 95 + gain * number)
        if core.phase is JobPhase.RUNNING:
            core.stop_at_once(ExitCode.REQUEUE, "the time limit")
        past = core.state.past
        codes.append(core.ending[0])
    assert codes == [ExitCode.REQUEUE] * 3 + [ExitCode.REQUEUE if gain else ExitCode.NO_PROGRESS]


def test_a_long_last_round_clears_the_restarts_of_a_trainer_without_pings():
    past = AttemptCarryover()
    for _ in range(3):
        core = CoreHarness((2,), msgspec.structs.replace(RANK, num_in_job_restarts=1), past=past).form()
        fail(core, -1)
        assert core.phase is JobPhase.RUNNING
        core.now += LONG_ROUND_S
        core.stop_at_once(ExitCode.REQUEUE, "the time limit")
        past = core.state.past


def test_long_rounds_are_progress_if_save_is_set_but_unused():
    core = trained(save_interval=None, non_persistent_save_interval=None, num_in_job_restarts=2)
    for step_in_attempt_id in (95, 40, 70, 10, 55):
        core.now += LONG_ROUND_S
        fail(core, step_in_attempt_id)
        assert core.phase is JobPhase.RUNNING


def test_a_step_of_an_earlier_attempt_is_no_progress():
    core = SavingHarness((2,), SETTINGS)
    core.state.budget.inherit(0, 0, (0, 95))
    core.inventory["n0"] = [core.found(80)]
    core.open()
    for step, restarts in ((85, 1), (90, 2), (96, 1)):
        fail(core, step)
        assert core.state.budget.restarts == restarts


def test_a_long_setup_that_fails_is_no_progress():
    core = trained(save=None, non_persistent_local_ckpt_dir=None)
    fail(core, 95)
    for _ in range(4):
        core.now += LONG_ROUND_S
        fail(core, -1, "TimeoutError")
    assert core.phase is JobPhase.STOPPING


def rescue(core, step):
    core.report("n0/1", step=step)
    core.fault("n0/1", error="NaN")
    offer(core, step=step)
    core.published(step)
    recover(core)


@pytest.mark.parametrize(("code", "rescued"), [(-11, -1), (-9, 24), (None, 24)])
def test_the_rescue_of_a_step_that_was_reached_before_waits_for_the_signal(code, rescued):
    core = trained(20, non_persistent_local_ckpt_dir=None)
    rescue(core, 24)
    fail_until_quarantined(core, 24)
    core.report("n0/1", phase=SlotPhase.DYING)
    core.fault("n0/1", FaultKind.SIGNAL, message=DYING, error="")
    offer(core, "n0/0", step=24, backups=((1, 24),))
    assert core.order("n0").rescue is None
    core.wait() if code is None else core.gone("n0/1", code)
    assert core.order("n0").rescue.step == rescued


def test_quarantined_rescues_are_bounded():
    core, steps = trained(20, non_persistent_local_ckpt_dir=None), [30, 40, 50, 60]
    for step in steps:
        rescue(core, step)
        fail_until_quarantined(core, step)
    assert core.pruned("n0", DURABLE) == steps[:-RESCUES_KEPT]


def test_a_rollback_lowers_the_highest_step_of_earlier_attempts_once():
    past, codes = AttemptCarryover(retries=2, step=1000), []
    for _ in range(3):
        core = SavingHarness((2,), msgspec.structs.replace(SETTINGS, ckpt_step=40, num_in_job_restarts=0))
        core.state.retries.follow(past)
        core.inventory["n0"] = [core.found(40), core.found(1000)]
        fail(core.open(), 45)
        past = core.state.past
        codes.append(core.ending[0])
    assert codes == [ExitCode.REQUEUE, ExitCode.REQUEUE, ExitCode.BUDGET_SPENT]


# ---- requeues -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("limit", [0, 1, 10])
@pytest.mark.parametrize("message", ["NameError: x", "RuntimeError: CUDA error: uncorrectable ECC error"])
def test_an_error_of_a_node_is_requeued_and_one_of_the_script_is_not(limit, message):
    core = trained(60, 80, num_in_job_restarts=limit)
    fail_to_the_end(core, 95, message.partition(":")[0], message=message)
    assert (core.ending[0] == ExitCode.REQUEUE) is ("CUDA" in message)


@pytest.mark.parametrize(
    ("slots", "error", "code"),
    [
        (("n0/0", "n0/1"), "ImportError", 1),
        (("n0/1",), "SyntaxError", 1),
        (("n0/1",), "ImportError", ExitCode.REQUEUE),
        (("n0/0", "n0/1"), "OSError", ExitCode.REQUEUE),
    ],
)
def test_a_script_that_no_longer_starts_is_not_requeued(slots, error, code):
    core = trained(80, min_world_size=2)
    for slot in slots:
        core.gone(slot)
    core.settle()
    for slot in slots * 3:
        state = core.states[slot]
        core.states[slot] = SlotState(slot, state.index, state.generation + 1, SlotPhase.STARTING)
        core.fault(slot, FaultKind.SIGNAL, message=DYING, error="")
        core.gone(slot, 1, stderr=f"Traceback\n{error}: the text")
    assert core.ending[0] == code
    assert (f"{error}: the text" in core.ending[1]) is (code == 1)


@pytest.mark.parametrize(("error", "code"), [("SyntaxError", 1), ("IndexError", ExitCode.REQUEUE)])
def test_only_a_syntax_error_is_the_scripts_in_the_slot_of_a_broken_gpu(error, code):
    core = SavingHarness((1,), msgspec.structs.replace(SETTINGS, replacement_timeout=0)).open()
    core.gone("n0/0")
    core.states["n0/0"] = SlotState("n0/0", 0, 2, SlotPhase.STARTING)
    core.report("n0/0")
    core.gone("n0/0", 1, stderr=f"Traceback\n{error}: the text")
    core.checked("n0", HealthFinding(Problem.BROKEN_GPU, "GPU 0 had Xid 79", 0))
    assert core.ending[0] == code
