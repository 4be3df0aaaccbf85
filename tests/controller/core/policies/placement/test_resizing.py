"""A job whose ranks refuse another world size returns to the checkpoint's, unless the user has chosen the new one."""

import msgspec
import pytest

from perdure.controller.core.state.events import ScriptConfigured
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.control.script_requests import GROUP_SIZE, FrameworkCheckpoint
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.faults import WORLD_SIZE_MISMATCH
from perdure.protocol.messages.controller_agent import SlotPhase, SlotState
from perdure.protocol.settings import Settings

from ...harness import CoreHarness
from ...harness_with_saves import BOTH, SavingHarness
from ..forming_job import forming, start


def shrunk(**settings):
    core = SavingHarness((1, 1, 1), msgspec.structs.replace(BOTH, **settings)).open()
    core.state.sources = dict.fromkeys(settings, "command line")
    core.published(100)
    core.silent("n2")
    core.settle()
    assert len(core.assigned) == 2
    return core


def refuse(core):
    for slot in core.assigned:
        core.fault(slot, error=WORLD_SIZE_MISMATCH)
    core.settle()


def test_the_job_waits_for_a_replacement_and_spends_no_budget():
    core = shrunk(replacement_timeout=300.0, max_rank_faults=1)
    refuse(core)
    assert core.phase is JobPhase.PLANNING
    core.processes["n2"] += 100
    core.states["n2/0"] = SlotState("n2/0", 0, 1, SlotPhase.STARTING)
    core.attach("n2")
    core.report_inventory("n2")
    core.reach_barrier("n2/0")
    assert (len(core.assigned), core.resumed) == (3, (100, "durable"))


@pytest.mark.parametrize(("retries", "code"), [(0, ExitCode.WORLD_TOO_SMALL), (2, ExitCode.REQUEUE)])
def test_without_a_replacement_the_job_is_requeued(retries, code):
    core = shrunk(num_job_retries_on_failure=retries)
    refuse(core)
    assert core.ending[0] == code
    assert "has 2 of 3 ranks" in core.ending[1]


@pytest.mark.parametrize("saved", [1, 3])
def test_a_launch_with_a_refused_size_ends_with_97(saved):
    core = SavingHarness((1, 1))
    core.inventory["n0"] = [msgspec.structs.replace(core.found(100), world_size=saved)]
    refuse(core.open())
    assert core.ending[0] == ExitCode.STATE_MISMATCH


def test_the_ranks_learn_whether_the_job_is_elastic_and_keep_their_setting():
    order = shrunk(min_world_size=2).order("n0")
    assert order.is_elastic
    assert not order.from_script
    assert not shrunk().order("n0").is_elastic


def shrunk_with_own_checkpoints(*, has_saved, **settings):
    """Return a job of three ranks that has lost one, and whose framework writes the checkpoints."""
    core = CoreHarness((1, 1, 1), Settings(num_job_retries_on_failure=0, **{"min_world_size": 1} | settings)).form()
    core.state.sources = dict.fromkeys(settings, "command line")
    seconds = None
    if has_saved:
        seconds = 1.0
    core.do(FrameworkCheckpoint(100, round=0, seconds=seconds))
    core.silent("n2")
    core.settle()
    assert len(core.assigned) == 2
    return core


@pytest.mark.parametrize("has_saved", [True, False])
def test_a_frameworks_own_checkpoint_keeps_its_size_too(has_saved):
    core = shrunk_with_own_checkpoints(has_saved=has_saved)
    refuse(core)
    assert core.ending[0] == ExitCode.WORLD_TOO_SMALL
    assert "has 2 of 3 ranks" in core.ending[1]


def test_an_elastic_job_allows_inexact_data_for_a_frameworks_own_checkpoint():
    core = shrunk_with_own_checkpoints(has_saved=True, min_world_size=2)
    assert core.order("n0").is_elastic


def test_a_refusal_never_leads_to_a_size_that_the_global_batch_rules_out():
    core = forming((1, 1, 1))
    core.do(ScriptConfigured({"world_size_divisor_of": 4}))
    start(core)
    core.do(FrameworkCheckpoint(100, round=0, seconds=None))
    refuse(core)
    assert core.ending[0] == ExitCode.STATE_MISMATCH


def test_a_further_function_may_refuse_what_an_elastic_job_has_allowed():
    core = forming(min_world_size=2)
    core.do(ScriptConfigured({GROUP_SIZE: 1}))
    start(core)
    assert core.order("n0").is_elastic
    core.returns(*core.assigned)
    core.do(ScriptConfigured({"inexact_data": "refuse"}))
    core.reach_barrier(*core.states)
    assert core.order("n0").from_script["inexact_data"] == "refuse"
