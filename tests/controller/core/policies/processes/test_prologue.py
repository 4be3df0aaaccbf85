"""The code before `pretrain()`, in a job whose launcher has detected Megatron."""

import msgspec
import pytest

from perdure.controller.core.state.events import Attached, RestartRestricted, ScriptConfigured, Tick
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.control.script_requests import PEER_WAIT
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.messages.controller_agent import SlotPhase

from ...harness import RANK, CoreHarness

HOURS = 3 * 3600.0


def started(ranks=2, **settings):
    core = CoreHarness((ranks,), msgspec.structs.replace(RANK, **settings))
    core.do(Attached(core.hello("n0", port=7000, framework="megatron", is_framework_detected=True)))
    return core


def pass_time(core, seconds):
    core.do(Tick(), after_s=seconds)


def test_no_timeout_applies_before_the_call_and_later_processes_get_as_long():
    core = started(3, active_world_size=2, elastic_wait=30.0)
    core.reach_barrier("n0/2")  # a hot spare skips what only the ranks do
    pass_time(core, HOURS)
    assert core.phase is JobPhase.FORMING
    core.reach_barrier("n0/0", "n0/1")
    assert core.assigned == ["n0/0", "n0/1"]
    assert core.order("n0").from_script["startup_timeout"] >= 3 * HOURS


def test_a_rank_that_has_made_the_call_waits_as_long_as_megatron_would():
    core = started(min_world_size=2)
    pass_time(core, HOURS)
    core.do(ScriptConfigured({PEER_WAIT: HOURS}))
    core.reach_barrier("n0/1")
    pass_time(core, HOURS - 60)
    assert core.phase is JobPhase.FORMING
    pass_time(core, 61)
    assert core.ending[0] == ExitCode.NOT_FORMED


def test_a_script_that_never_makes_the_call_completes_without_a_warning():
    core = started(3, active_world_size=2)
    core.gone("n0/2", 1, stderr="IndexError: a hot spare's rank")
    core.gone("n0/1", 0)
    pass_time(core, HOURS)
    core.gone("n0/0", 0)
    assert core.ending[0] == ExitCode.COMPLETED
    assert len(core.logged("slot_gone")) == 1


def test_all_ranks_start_again_after_a_failure_while_restarts_are_left():
    core = started(num_in_job_restarts=1)
    core.gone("n0/1", 1, stderr="ConnectionError: the hub is away")
    core.gone("n0/0", 1, stderr="RuntimeError: Connection closed by peer")
    assert core.order("n0").generations == {"n0/0": 2, "n0/1": 2}
    for slot in core.states:
        core.report(slot, generation=2, phase=SlotPhase.STARTING, exit=None)
    pass_time(core, HOURS)
    core.gone("n0/0", 3)
    assert core.ending[0] == 3


@pytest.mark.parametrize(("code", "stderr"), [(2, "usage: t.py"), (1, "NameError: x"), (1, "ImportError: x")])
def test_a_mistake_in_the_script_is_not_retried(code, stderr):
    core = started()
    core.gone("n0/1", code, stderr=stderr)
    assert core.ending[0] == code


@pytest.mark.parametrize("is_refusal", [True, False])
def test_a_refused_script_and_one_that_forbids_restarts_are_not_retried(is_refusal):
    core = started()
    core.do(RestartRestricted("n0", ends_job=True, reason="peft is a plain dict", is_refusal=is_refusal))
    core.gone("n0/1", 1, stderr="RuntimeError: peft is a plain dict")
    code, reason = core.ending
    assert code == ExitCode.FAILED
    assert "peft is a plain dict" in reason
    assert not core.logged("program")


NVRX = "RankMonitorClientError: FT_RANK_MONITOR_IPC_SOCKET env variable should be set in a process that is running ..."


def test_nvrxs_own_client_is_not_retried_unless_the_script_has_handled_its_error():
    core = started()
    core.gone("n0/1", 1, stderr=f"{NVRX}\n[W] destroy_process_group() was not called")
    assert core.ending[0] == ExitCode.USAGE
    core = started()
    core.gone("n0/1", 1, stderr=f"{NVRX}\nConnectionError: the hub is away")
    assert core.phase is JobPhase.FORMING


def test_a_script_that_trains_by_other_means_becomes_unmodified_without_a_warning():
    core = started()
    pass_time(core, HOURS)
    core.report("n0/0", port=7000)
    assert core.order("n0").plain
    assert "no effect" not in " ".join(core.logged("program"))
