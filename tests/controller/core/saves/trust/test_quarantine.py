"""Whether a checkpoint, a slot or a node is blamed. `policies/retries/test_escalation.py` tests the order of remedies.

Each round has new processes, so those are no remedy that is tried first.
"""

import msgspec
import pytest

from perdure.controller.core.policies.retries.escalation import OUTAGE_S
from perdure.controller.core.saves import retention
from perdure.controller.core.saves.trust import quarantine
from perdure.controller.core.saves.trust.quarantine import MAX_EXCLUSIONS
from perdure.controller.core.state.events import OperatorAsked
from perdure.controller.core.state.saves import CheckpointKind
from perdure.protocol.checkpoints import SaveEvent
from perdure.protocol.control.operator_request import Action, OperatorRequest
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.faults import FaultKind

from .....mentions import Mentions
from ...harness_with_saves import BOTH, DURABLE, LOCAL, SavingHarness, SingleUseHarness
from ..states import fault_of


def saved() -> SavingHarness:
    """Return a job with steps 50 (durable) and 100 (both tiers), whose round 1 resumes from step 100."""
    core = SingleUseHarness().open()
    core.published(50)
    core.published(100)
    core.written(100, LOCAL)
    core.report("n0/0", step=103)
    core.restart()
    assert core.resumed == (100, "local")
    return core


def fail(core: SavingHarness, times: int, slot: str = "n0/1", error: str = "NaN", **fault: object) -> None:
    for _ in range(times):
        core.now += OUTAGE_S
        core.again(slot, error, **fault)


def test_equal_failures_fall_back_to_the_other_tier_then_to_an_older_step() -> None:
    core = saved()
    fail(core, 2)
    assert core.resumed == (100, "local")
    fail(core, 1)
    assert core.resumed == (100, "durable")
    assert core.logged("struck")[0] == Mentions("step 100 (round 0)", "local tier", "quarantined", "3 rounds")
    fail(core, 1)
    assert core.resumed == (50, "durable")
    assert core.pruned("n0", DURABLE) == []
    assert core.pruned("n0", LOCAL) == []


def test_the_successors_of_a_checkpoint_share_its_quarantine_until_that_is_lifted() -> None:
    core = saved()
    fail(core, 3)
    successor = core.state.saves.records[core.published(102)]
    successor.kind = CheckpointKind.STANDBY
    core.state.round.checkpoints.saved_step = -1  # as for a standby checkpoint, which is no progress
    quarantine.fall_back(core.state, fault_of(core.state))
    assert not successor.durable_is_good
    assert retention.may_leave_quarantine(core.state, successor)
    quarantine.lift(core.state, "it is not the cause")
    assert successor.durable_is_good


@pytest.mark.parametrize("is_same_failure", [False, True])
def test_a_standby_of_the_quarantined_step_is_committed_only_after_another_failure(is_same_failure: bool) -> None:
    core = saved()
    fail(core, 4)
    assert core.resumed == (50, "durable")
    standby = core.save(100)
    core.fault("n0/1", error="NaN" if is_same_failure else "AcceleratorError")
    for rank, slot in enumerate(core.assigned):
        report = core.save_report(standby, SaveEvent.WRITTEN, DURABLE, rank, is_standby=True)
        core.report_saves(slot.split("/")[0], report)
    assert not core.state.saves.commits
    core.settle()
    assert (standby in core.state.saves.commits) is not is_same_failure


def test_the_quarantine_stays_when_an_older_step_trains() -> None:
    core = saved()
    fail(core, 4)
    core.published(60)
    core.restart()
    assert core.resumed == (60, "durable"), "step 100 stays quarantined"


def test_a_job_that_starts_over_does_not_deny_its_quarantined_rescue() -> None:
    core = SingleUseHarness().open()
    core.state.saves.records[core.published(4)].kind = CheckpointKind.RESCUE
    core.report("n0/0", step=4)
    while not core.logged("struck"):
        fail(core, 1, error="RuntimeError")
    core.enter(*core.assigned)
    assert core.logged("recovered")[-1] == Mentions("no complete checkpoint outside the quarantine", "starts over")


@pytest.mark.parametrize("end", ["stop", "failure"])
def test_a_job_that_ends_before_it_has_confirmed_a_quarantine_keeps_the_step(end: str) -> None:
    core = SingleUseHarness().open()
    core.published(50)
    core.published(100)
    core.report("n0/0", step=101)
    while not core.logged("struck"):
        fail(core, 1, error="RuntimeError")
    core.published(60)
    if end == "stop":
        core.stop_at_once(75, "SIGTERM")
    else:
        core.state.end(75, "too few nodes are left")
    for slot in core.states:
        core.gone(slot, 75)
    assert core.logged("quarantine_lifted") == [Mentions("step 100")]
    assert core.finished is not None
    assert core.finished.safe_step == 100
    if end == "stop":
        assert core.logged("stopped") == [Mentions("step 100 is committed: a later attempt resumes from it")]
    assert 100 not in core.pruned("n0", DURABLE)


@pytest.mark.parametrize(
    "changes", [{"error": "Other"}, {"kind": FaultKind.SOFT_HANG}, {"peer_error": True}, {"place": "elsewhere.py:7"}]
)
def test_two_different_failures_quarantine_nothing(changes: dict[str, object]) -> None:
    core = saved()
    fail(core, 1)
    core.again("n0/1", **{"error": "NaN", **changes})
    fail(core, 1)
    assert core.logged("struck") == []


def test_progress_clears_the_checkpoint_of_suspicion() -> None:
    core = saved()
    for step in (110, 120, 130):
        core.report("n0/0", step=step)
        fail(core, 1)
    assert core.resumed == (100, "local")
    assert core.logged("struck") == []


@pytest.mark.parametrize(("code", "struck"), [(-9, False), (-11, True)])
def test_a_crash_counts_against_a_checkpoint_but_a_sigkill_does_not(code: int, struck: bool) -> None:
    core = SingleUseHarness((1, 1, 1, 1)).open()
    core.published(50)
    core.published(100)
    for slot in ("n3/0", "n2/0", "n1/0"):
        core.gone(slot, code)
        core.settle()
        if core.logged("struck"):
            break
    assert bool(core.logged("struck")) is struck


def test_a_restore_error_with_damage_on_every_tier_falls_back_at_once_and_is_not_counted() -> None:
    core = saved()
    save = core.save(100, 0)
    core.report_saves("n0", core.save_report(save, SaveEvent.BAD, LOCAL, 0, "host0", why="a flipped bit"))
    core.bad(save, DURABLE, 0)
    fail(core, 1, error="RestoreError")
    assert core.state.budget.restarts == 1
    assert core.resumed == (50, "durable")


def test_a_restore_error_together_with_a_lost_node_quarantines_nothing() -> None:
    core = saved()
    core.fault("n0/1", error="RestoreError")
    core.silent("n1")
    core.settle()
    assert core.logged("struck") == []
    assert core.resumed == (100, "durable"), "the local shards of n1 are gone with it"


@pytest.mark.parametrize("drained", [False, True])
def test_a_replaceable_slot_is_suspected_before_the_last_tier_of_a_checkpoint(drained: bool) -> None:
    core = SingleUseHarness((2, 2, 1), msgspec.structs.replace(BOTH, active_world_size=3)).open()
    if drained:  # no evidence against the other checkpoints
        core.do(OperatorAsked(OperatorRequest("1", Action.DRAIN, "ada", "host2")))
    core.published(50)
    core.published(100)
    core.report("n0/0", step=103)
    fail(core, 3)
    assert len(core.logged("suspect")) == 1
    assert core.logged("struck") == []
    assert core.resumed == (100, "durable")
    fail(core, 3, slot="n1/0")
    assert core.resumed == (50, "durable"), "another node fails in the same way"


# ---- a node that cannot read -------------------------------------------------------------------------------------


def test_a_spare_on_the_failing_node_does_not_prevent_the_quarantine() -> None:
    """The spare would be excluded together with its node, so no node is excluded and an older checkpoint is tried."""
    core = SingleUseHarness((3,), msgspec.structs.replace(BOTH, granularity="node", active_world_size=2))
    core.inventory["n0"] = [core.found(50), core.found(100)]
    core.open()
    for _ in range(3):  # the first round reaches a new step
        core.report("n0/1", step=101)
        fail(core, 1)
    assert core.resumed == (50, "durable")


def with_spare(*steps: int, layout: tuple[int, ...] = (2, 2, 2), active: int = 4) -> SavingHarness:
    """Return a job with the given steps committed, whose round 1 resumes from the last one."""
    core = SingleUseHarness(layout, msgspec.structs.replace(BOTH, active_world_size=active)).open()
    for step in steps:
        core.published(step)
    core.restart()
    assert core.resumed == (steps[-1], "durable")
    return core


def unreadable(core: SavingHarness, *slots: str) -> None:
    """Fail the restore on these slots, without reporting any damage, until the job does more than retry."""
    before = core.logged("struck"), core.logged("suspect")
    for _ in range(10):
        for slot in slots:
            core.fault(slot, error="RestoreError")
        core.settle()
        if (core.logged("struck"), core.logged("suspect")) != before:
            return
    raise AssertionError("the job only retries")


def test_a_node_that_reads_no_checkpoint_is_excluded_and_the_quarantine_lifted() -> None:
    core = with_spare(50, 100, 150)
    unreadable(core, "n1/0")
    assert core.resumed == (100, "durable"), "the checkpoint may be the cause"
    unreadable(core, "n1/1")
    assert core.resumed == (150, "durable")
    assert core.assigned == ["n0/0", "n0/1", "n2/0", "n2/1"]
    assert core.logged("suspect") == [
        Mentions("host1", "step 150 (round 0)", "step 100 (round 0)", "excluding n1/0, n1/1")
    ]
    assert len(core.logged("struck")) == 1


def test_a_node_that_cannot_read_the_only_checkpoint_is_excluded_immediately() -> None:
    core = with_spare(100)
    unreadable(core, "n1/0")
    assert core.resumed == (100, "durable")
    assert core.assigned == ["n0/0", "n0/1", "n2/0", "n2/1"]


def test_several_nodes_that_read_no_checkpoint_are_excluded_together() -> None:
    core = with_spare(50, 100, layout=(1,) * 6, active=4)
    for _ in range(2):
        unreadable(core, "n1/0", "n3/0")
    assert core.resumed == (100, "durable")
    assert sorted(core.assigned) == ["n0/0", "n2/0", "n4/0", "n5/0"]


def test_nodes_that_lose_their_mount_in_turn_are_each_excluded() -> None:
    core = with_spare(50, 100, layout=(1,) * 6, active=3)
    for slot in ("n0/0", "n1/0"):
        for _ in range(2):
            unreadable(core, slot)
        resume = core.resume("n2")
        assert resume is not None
        assert resume.step == 100
    assert len(core.logged("suspect")) == 2
    assert sorted(core.assigned) == ["n2/0", "n3/0", "n4/0"]


def test_checkpoints_that_no_node_can_read_do_not_use_up_the_spares() -> None:
    core = with_spare(50, 100, 150, layout=(1,) * 12, active=3)
    for _ in range(2 * MAX_EXCLUSIONS + 2):
        unreadable(core, core.assigned[1])
    assert core.resumed == (50, "durable")
    assert len(core.logged("suspect")) == MAX_EXCLUSIONS


def test_a_checkpoint_that_the_spare_cannot_read_either_is_quarantined() -> None:
    core = with_spare(50, 100, 150)
    unreadable(core, "n1/0")
    unreadable(core, "n1/0")
    for step in (150, 100):
        assert core.resumed == (step, "durable")
        unreadable(core, "n2/0")
    assert core.resumed == (50, "durable")
    assert len(core.logged("suspect")) == 1


def test_a_damaged_checkpoint_is_quarantined_regardless_of_its_reader() -> None:
    core = with_spare(50, 100, 150)
    for step in (150, 100):
        core.bad(core.save(step, 0), DURABLE, 2)
        unreadable(core, "n1/0")
    assert core.resumed == (50, "durable")
    assert core.logged("suspect") == []


def test_progress_resets_the_read_failures_of_a_node() -> None:
    core = with_spare(50, 100)
    unreadable(core, "n1/0")
    core.published(60)
    core.restart()
    unreadable(core, "n1/0")
    assert core.resumed == (50, "durable")
    assert core.logged("suspect") == []


@pytest.mark.parametrize("who", ["nobody is left", "all nodes fail"])
def test_without_a_replacement_node_the_job_ends_with_the_root_cause(who: str) -> None:
    core = with_spare(50, 100, layout=(2, 2) if who == "nobody is left" else (2, 2, 1), active=4)
    slots = ("n1/0",) if who == "nobody is left" else ("n1/0", "n0/0")
    unreadable(core, *slots)
    unreadable(core, *slots)
    code, reason = core.ending
    assert code == ExitCode.CHECKPOINTS_SPENT
    assert "failed: steps 50, 100; none was deleted" in reason
    assert "last: rank 2 (n1/0): exception" in reason
