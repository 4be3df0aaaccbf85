"""A fault's timeout reaches each line that quotes the fault, whatever the words of its message."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.state.commands import Log
from perdure.protocol.faults import ExpiredTimeout, FaultKind

from .harness import RANK, CoreHarness


def timeouts_by_event(core):
    return {log.event: log.timeout for log in core.commands if isinstance(log, Log) and log.timeout}


@pytest.mark.parametrize("limit", [{"num_in_job_restarts": 0}, {"num_in_job_restarts": 1}, {"max_rank_faults": 0}])
def test_a_hang_that_ends_the_job(limit):
    timeout = ExpiredTimeout("rank_section_timeouts", "eval")
    core = CoreHarness((2,), replace(RANK, **limit)).form()
    for attempt in range(3):
        if not core.logged("ending"):
            core.fault("n0/0", FaultKind.SOFT_HANG, message="too slow", place=f"train.py:{attempt}", timeout=timeout)
            core.locate()
            core.settle()
    assert timeouts_by_event(core) == dict.fromkeys(("fault", "hang", "ending"), timeout)


def test_an_exception_that_names_a_setting_is_no_timeout():
    core = CoreHarness((2,), replace(RANK, num_in_job_restarts=0)).form()
    core.fault("n0/0", message="RuntimeError: no optimizer step (soft_timeout=60)")
    core.settle()
    assert "(soft_timeout=60)" in core.logged("ending")[0]
    assert not timeouts_by_event(core)


def test_the_order_to_kill_a_late_rank_has_its_timeout():
    core = CoreHarness((1, 1), replace(RANK, respawn=True)).form()
    core.fault("n0/0")
    core.reach_barrier("n0/0")
    while not core.order("n1").kill:
        core.wait()
    (kill,) = core.order("n1").kill
    core.gone("n1/0", killed_by=kill.why, timeout=kill.timeout)
    assert timeouts_by_event(core) == dict.fromkeys(("fault", "killed"), ExpiredTimeout("barrier_timeout"))
