"""A training keeps the fault rate and the cost of a copy for all automatic intervals, across rounds and attempts."""

import msgspec
import pytest
from msgspec.structs import replace

from perdure.controller.core.state.events import Opened
from perdure.protocol.faults import FaultKind
from perdure.protocol.reports.standby import FaultRate, StandbyCost, StandbyHistory
from perdure.protocol.training import TrainingRecord

from ...harness import RANK
from ...harness_with_saves import SavingHarness
from ..chains import Element

AUTO = replace(RANK, save="/save", save_interval="auto", most_recent_k=3)
LOCAL_AUTO = replace(
    AUTO, save_interval=1000, non_persistent_local_ckpt_dir="/local", non_persistent_save_interval="auto"
)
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
    assert history.rate.memory_losses == history.rate.faults - history.rate.needing
    assert job.record.standbys.rate.faults == history.rate.faults


def test_the_next_attempt_inherits_the_healthy_time_too():
    first = after_fault(FaultKind.SIGNAL)
    first.now += 3000.0
    stored = msgspec.json.decode(msgspec.json.encode(first.complete().record), type=TrainingRecord)
    order = Element("", stored, save_interval="auto").open().order("n0")
    history = order.standby_history
    assert (history.rate.faults, history.cost) == (1, COST)
    assert history.rate.worked_s == pytest.approx(4000, abs=2)


def test_the_fault_that_ends_an_attempt_counts_once():
    rate = after_fault(FaultKind.SIGNAL, {"num_in_job_restarts": 0}).record.standbys.rate
    assert (rate.faults, rate.worked_s) == (1, pytest.approx(1000, abs=1))


def test_twice_as_many_ranks_expect_twice_as_many_faults_and_measure_their_cost_again():
    history = StandbyHistory(8, FaultRate(3, 600.0), COST)
    assert history.for_world(16) == StandbyHistory(16, replace(history.rate, worked_s=300.0))


def test_a_recent_rate_outweighs_a_long_past():
    history = StandbyHistory(8)
    for between_s in [1e5] * 1000 + [100.0] * 1000:
        history = history.plus(FaultRate(1, between_s))
    assert history.rate.worked_s / history.rate.faults < 110


@pytest.mark.parametrize("settings", [AUTO, LOCAL_AUTO])
def test_an_automatic_interval_gets_the_history_without_any_standby_checkpoint(settings):
    core = SavingHarness((2, 2), settings).open()
    for worked_s in (1000.0, 3000.0):
        core.now += worked_s
        core.fault("n1/0", FaultKind.SIGNAL, code=9)
        core.settle()
    rate = core.order("n1").standby_history.rate
    assert (rate.faults, rate.worked_s) == (2, pytest.approx(4000.0, abs=1.0))


def test_an_automatic_interval_keeps_its_history_across_a_requeue():
    first = Element("", None, save_interval="auto").open()
    first.now += 1000.0
    first.fault("n1/0", FaultKind.SIGNAL, code=9)
    first.settle()
    stored = msgspec.json.decode(msgspec.json.encode(first.complete().record), type=TrainingRecord)
    rate = Element("", stored, save_interval="auto").open().order("n0").standby_history.rate
    assert (rate.without_rescued().faults, rate.worked_s) == (1, pytest.approx(1000, abs=2))


def test_the_history_survives_a_controller_restart():
    core = SavingHarness((2, 2), AUTO).open()
    core.now += 1000.0
    core.published(10)
    core.now = 5.0  # another clock
    core.do(Opened("job", 1, 2, 2, AUTO))
    core.attach()
    core.now += 500.0
    core.restart()
    assert core.order("n0").standby_history.rate.worked_s == pytest.approx(1500.0, abs=2.0)


def test_fixed_intervals_need_no_history():
    core = SavingHarness((2, 2), replace(AUTO, save_interval=10)).open()
    core.restart()
    assert core.order("n0").standby_history is None


def test_the_history_of_an_earlier_release_opens():
    stored = b'{"world_size":8,"rate":{"faults":3,"worked_s":600.0,"needing":2},"is_used":true}'
    assert msgspec.json.decode(stored, type=StandbyHistory).rate.without_rescued() == FaultRate(2, 600.0, 2)
