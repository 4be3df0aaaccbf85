"""The search for a checkpoint from which a rejected step passes, and what becomes of those that it has left."""

from msgspec.structs import replace

from perdure.controller.core.state.events import ScriptConfigured
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import SaveEvent
from perdure.protocol.control.script_requests import CommandLimits, FrameworkCheckpoint

from .....mentions import Mentions
from ...agents.rejections import NAN, check
from ...harness_with_saves import BOTH, DURABLE, SavingHarness
from ...saves.after_fault.test_carried_writes import SERVED
from ...saves.tiers.test_untracked import OFFER

ONE_RANK = replace(BOTH, active_world_size=1)
BAD_STEP = 15


def reject(core: SavingHarness) -> None:
    (slot,) = core.assigned
    check(core, slot, NAN, step=BAD_STEP)
    core.fault(slot, error="ResultRejected", step=BAD_STEP)
    core.settle()


def diagnosed(core: SavingHarness, *local_steps: int) -> SavingHarness:
    """Save locally, and let both devices of the node reject the step. The job then makes its first try."""
    for step in local_steps:
        core.only_local(step)
    reject(core)
    reject(core)
    return core


def saved(*durable_steps: int) -> SavingHarness:
    core = SavingHarness((2,), ONE_RANK).open()
    for step in durable_steps:
        core.published(step)
    return core


def test_a_checkpoint_is_quarantined_together_with_those_that_its_round_has_written():
    core = diagnosed(saved(4), 10, 11)
    assert core.resumed == (10, "local")
    core.published(12)
    core.only_local(14)
    reject(core)
    assert core.resumed == (4, "durable")
    assert core.logged("struck")[-2:] == [Mentions("step 12", "step 10"), Mentions("step 14", "step 10")]
    assert core.pruned("n0", DURABLE) == []


def test_the_last_try_goes_to_the_newest_regular_checkpoint_in_save():
    core = saved(2, 4)
    core.only_local(8)
    core.published(9)
    core.state.saves.of_step(9)[0].is_marked_extra = True
    diagnosed(core, 10, 11)
    assert core.resumed == (10, "local")
    reject(core)
    assert core.resumed == (4, "durable")
    reject(core)
    assert core.ending[0] == 17


def test_the_last_try_does_not_return_to_what_the_first_has_written():
    core = SavingHarness((2,), ONE_RANK).open()
    core.published(8)
    core.only_local(12)
    core.only_local(14)
    core.restart("n0/0")
    reject(core)
    assert core.resumed == (12, "local")
    core.published(13)
    core.only_local(14)
    reject(core)
    assert core.resumed == (14, "local"), "a hot spare repeats the step"
    reject(core)
    assert core.resumed == (8, "durable")


def test_a_rounds_own_checkpoints_are_nothing_else_to_try():
    core = diagnosed(saved(), 10, 11)
    newest = core.only_local(14)
    reject(core)
    assert (core.ending[0], len(core.logged("struck"))) == (17, 1)
    assert core.state.copy.record.save == newest, "the work before a bad batch is kept"


def test_the_last_try_goes_to_the_checkpoint_that_megatron_has_written():
    core = SavingHarness((2,), replace(ONE_RANK, non_persistent_save_interval=2))
    core.attach()
    core.do(ScriptConfigured({key: value for key, value in OFFER.items() if key != "save"}))
    core.report_inventory("n0")
    core.reach_barrier(*core.states)
    core.enter(*core.assigned)
    core.do(CommandLimits(0, saves_itself=True))
    core.do(FrameworkCheckpoint(8, round=0, seconds=1.0))
    diagnosed(core, 10, 11)
    assert core.resumed == (10, "local")
    core.only_local(14)
    reject(core)
    assert (core.phase, core.resumed) == (JobPhase.RUNNING, None)
    reject(core)
    assert (core.ending[0], core.state.copy.record) == (17, None)


def test_a_write_that_ends_after_its_quarantine_is_deleted_instead_of_committed():
    core = diagnosed(saved(4), 10, 11)
    late = core.save(14)
    core.report_saves("n0", core.save_report(late, SaveEvent.PROGRESS, DURABLE, 0, staged=SERVED))
    reject(core)
    assert core.resumed == (4, "durable")
    core.report_saves("n0", core.save_report(late, SaveEvent.WRITTEN, DURABLE, 0))
    assert (core.orders("n0").commit, core.pruned("n0", DURABLE)) == ((), [14])
