"""A training keeps the fault rate and the cost of its standby checkpoints across rounds and attempts."""

import msgspec
import pytest
from msgspec.structs import replace

from perdure.protocol.checkpoints import NO_FAULTS
from perdure.protocol.faults import FaultKind
from perdure.protocol.reports.standby import StandbyCost, StandbyFaults, StandbyHistory
from perdure.protocol.training import TrainingRecord

from .chains import Element

COST = StandbyCost(0, 0.5, 10.0)


def after_fault(kind=FaultKind.EXCEPTION, knobs=None, **fault):
    job = Element("", None, **knobs or {}).open()
    job.do(COST)
    job.now += 1000.0
    job.fault("n1/0", kind, **fault)
    job.settle()
    return job


@pytest.mark.parametrize(
    ("fault", "counts"),
    [
        ({}, (0, 0)),
        ({"kind": FaultKind.EXIT, "code": 1}, (0, 0)),
        ({"kind": FaultKind.EXIT, "code": 137}, (1, 1)),
        ({"kind": FaultKind.SIGNAL, "code": 9}, (1, 1)),
        ({"message": "NCCL error: remote process exited"}, (1, 1)),
        ({"kind": FaultKind.WRONG_PARAMETERS}, (1, 0)),
    ],
    ids=str,
)
def test_all_faults_but_the_scripts_own_errors_count_and_are_stored_at_once(fault, counts):
    job = after_fault(**fault)
    history = job.order("n0").standby_history
    assert (history.rate.faults, history.rate.needing, history.cost) == (*counts, COST)
    assert history.rate.worked_s == pytest.approx(1000, abs=1)
    assert job.record.standbys.rate.faults == history.rate.faults


def test_the_next_attempt_inherits_the_healthy_time_too_and_the_other_intervals_inherit_nothing():
    first = after_fault(FaultKind.SIGNAL)
    first.now += 3000.0
    stored = msgspec.json.decode(msgspec.json.encode(first.complete().record), type=TrainingRecord)
    order = Element("", stored, save_interval="auto").open().order("n0")
    history = order.standby_history
    assert (history.rate.faults, history.cost, order.faults) == (1, COST, NO_FAULTS)
    assert history.rate.worked_s == pytest.approx(4000, abs=2)


def test_the_fault_that_ends_an_attempt_counts_once():
    rate = after_fault(FaultKind.SIGNAL, {"num_in_job_restarts": 0}).record.standbys.rate
    assert (rate.faults, rate.worked_s) == (1, pytest.approx(1000, abs=1))


def test_twice_as_many_ranks_expect_twice_as_many_faults_and_measure_their_cost_again():
    history = StandbyHistory(8, StandbyFaults(3, 600.0), COST)
    assert history.for_world(16) == StandbyHistory(16, replace(history.rate, worked_s=300.0))


def test_a_recent_rate_outweighs_a_long_past():
    history = StandbyHistory(8)
    for between_s in [1e5] * 1000 + [100.0] * 1000:
        history = history.plus(StandbyFaults(1, between_s))
    assert history.rate.worked_s / history.rate.faults < 110
