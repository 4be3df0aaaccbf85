"""`perdure.inprocess.Wrapper`: code written for nvidia-resiliency-ext restarts in process, or is refused by name."""

import re
from datetime import timedelta

import pytest

from perdure import inprocess

from ....faults.conftest import launch, pytest_runtest_makereport  # noqa: F401

TRAINER = """
from datetime import timedelta
from typing import Optional
import perdure.inprocess as inprocess
from perdure.inprocess.rank_assignment import MaxActiveWorldSize, ShiftRanks

class Record(inprocess.health_check.HealthCheck):
    def __call__(self, state):
        emit("checked", at_rank=state.rank, iteration=state.iteration, error=str(state.fn_exception))
        return state

@inprocess.Wrapper(
    store_kwargs={"port": 1},
    initialize=inprocess.initialize.RetryController(max_iterations=20),
    finalize=inprocess.finalize.ThreadedFinalize(timedelta(seconds=60), emit, ("finalized",)),
    health_check=inprocess.Compose(Record(), inprocess.health_check.CudaHealthCheck()),
    rank_assignment=inprocess.Compose(MaxActiveWorldSize(2), ShiftRanks()),
    last_call_wait=timedelta(seconds=0.25),
)
def main(word, call_wrapper: Optional[inprocess.CallWrapper] = None):
    rank, iteration = int(os.environ["RANK"]), call_wrapper.iteration
    if iteration < 12 and rank == 1:
        raise RuntimeError("on purpose")
    if iteration < 12:
        time.sleep(600)
    with call_wrapper.atomic(), call_wrapper.disable_hang_protection():
        call_wrapper.ping()
        emit("done", word=word, iteration=iteration, size=os.environ["WORLD_SIZE"])

main("hello")
"""


@pytest.mark.fault
def test_a_wrapped_function_restarts_with_its_hooks_and_spares(launch):  # noqa: F811
    job = launch(TRAINER, nproc=3)
    assert job.wait_end() == 0
    assert [each.more for each in job.events("done")] == [{"word": "hello", "iteration": 12, "size": "2"}] * 2
    first = {each.more["at_rank"]: each.more["error"] for each in job.events("checked") if not each.more["iteration"]}
    assert first == {0: "None", 1: "on purpose"}
    assert len(job.events("finalized")) == 2 * 12
    assert len({each.pid for each in job.events("checked") + job.events("done")}) == 2
    assert any("max_iterations = 20" in line["text"] for line in job.log("settings"))


@pytest.mark.parametrize(
    ("use", "name"),
    [
        (lambda: inprocess.Wrapper(terminate=print), "Wrapper(terminate=...)"),
        (lambda: inprocess.Wrapper(monitor_process_logfile="log"), "--monitor-process-logdir"),
        (lambda: inprocess.Wrapper(rank_assignment=lambda context: context), "rank_assignment"),
        (lambda: inprocess.rank_assignment.Tree, "rank_assignment.Tree"),
        (lambda: inprocess.nested_restarter, "nested_restarter"),
    ],
)
def test_what_is_not_supported_is_refused_by_name(use, name):
    with pytest.raises(inprocess.NotSupported, match=re.escape(name)):
        use()


def test_a_timeout_must_be_a_known_timedelta():
    for wrong in ({"soft_timeout": 5}, {"soft_timeuot": timedelta(seconds=5)}):
        with pytest.raises(TypeError, match="expected a timedelta"):
            inprocess.Wrapper(**wrong)
