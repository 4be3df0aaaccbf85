"""Each kind of evidence against a failed round's state is enough by itself to prevent its checkpoint."""

from signal import SIGKILL, SIGSEGV
from unittest.mock import sentinel

import pytest

from perdure.controller.core.saves.trust import trust
from perdure.controller.core.state.phase import Timer
from perdure.controller.core.state.replicas import ReplicaMismatch
from perdure.controller.core.state.roster import SlotStatus
from perdure.protocol.exactness import ResumeResult
from perdure.protocol.faults import DEVICE_FAULT, DeviceError, FaultKind
from perdure.protocol.reports.rescue import RescueOffer, RescueOrder

from ..states import ROUND, fail, running

FAILED_GPU = {"device_error": DeviceError.FAILED}


@pytest.mark.parametrize("evidence", ["faulty device", "mismatch", "unaccepted result", "refused resume", "retry"])
def test_evidence_of_wrong_results_forbids_rescues_and_standby_checkpoints(evidence):
    job = running()
    assert trust.objection_to_rescue(job, 7) is None
    match evidence:
        case "faulty device":
            job.saves.doubted = True
        case "mismatch":
            job.round.validation.dispute = ReplicaMismatch(ranks=(0, 1), peers=())
        case "unaccepted result":
            job.round.validation.unaccepted[sentinel.result] = "GPU-0"
        case "refused resume":
            job.round.resume.result = ResumeResult.REFUSED
        case "retry":
            fail(job, kind=FaultKind.RESUME_DIFFERS)
    assert trust.objection_to_rescue(job, 7) is not None
    assert trust.objection_to_standbys(job) is not None


def test_a_refusal_counts_unless_the_ranks_gpu_has_failed():
    job = running()
    job.round.rescue.offers[1] = RescueOffer(ROUND, refusal="has changed a weight")
    assert trust.objection_to_rescue(job, 7) == "rank 1 has changed a weight"
    fail(job, **FAILED_GPU)
    assert trust.objection_to_rescue(job, 7) is None


@pytest.mark.parametrize("fault", [FAILED_GPU, {"kind": FaultKind.HEALTH_CHECK}])
@pytest.mark.parametrize(("order", "is_read"), [({}, False), ({"attempt": 1}, True), ({"starts_over": True}, True)])
def test_an_unhealthy_rank_may_contribute_only_its_standby_checkpoint(fault, order, is_read):
    job = running()
    job.round.standbys.ranks[job.save_id(7)] = {1}
    job.round.rescue.attempts.append(RescueOrder(ROUND, 7, **order))
    fail(job, **fault)
    assert (trust.objection_to_rescue(job, 7) is not None) == is_read


def test_the_same_failure_one_step_later_is_not_rescued():
    job = running()
    job.saves.furthest_offer = (0, 7)
    fault = fail(job)
    assert trust.objection_to_rescue(job, 8) is None
    job.budget.streak.add(fault, 7, restored=None, ran_s=1.0)
    assert "same failure" in trust.objection_to_rescue(job, 8)
    assert trust.objection_to_rescue(job, 9) is None


@pytest.mark.parametrize(
    ("fault", "is_refused"),
    [
        ({}, True),
        ({"error": "NameError"}, False),
        ({"origin": sentinel.loader}, False),
        ({"error": DEVICE_FAULT}, False),
        ({"kind": FaultKind.SIGNAL, "code": SIGKILL}, False),
    ],
)
def test_a_recurring_failure_refuses_standby_checkpoints_if_the_state_may_cause_it(fault, is_refused):
    job = running()
    job.arm(Timer.BARRIER, 10)
    job.budget.streak.add(fail(job, step=7, **fault), 7, restored=None, ran_s=1.0)
    assert (trust.objection_to_standbys(job) is not None) == is_refused
    job.round.standbys.is_checked = True
    assert trust.objection_to_standbys(job) is None, "the decision of a closed round stands"


def test_that_refusal_waits_for_the_checks_of_the_nodes_until_the_deadline(monkeypatch):
    job = running()
    monkeypatch.setattr(trust.node_checks, "awaits_checks", lambda job: True)
    job.arm(Timer.BARRIER, 10)
    job.budget.streak.add(fail(job, step=7), 7, restored=None, ran_s=1.0)
    assert trust.objection_to_standbys(job) is None
    job.disarm(Timer.BARRIER)
    assert "recurred" in trust.objection_to_standbys(job)


@pytest.mark.parametrize("change", ["signal", "dead", "ordered", "stop", "deadline"])
def test_only_the_rescue_of_a_repeated_step_waits_for_the_signal_of_a_dying_rank(change):
    job = running()
    job.saves.furthest_offer = (0, 7)
    job.arm(Timer.BARRIER, 10)
    job.round.assignments[1].standing = SlotStatus.DYING
    assert not trust.depends_on_signal(job, 7)
    fail(job, kind=FaultKind.SIGNAL)
    assert [step for step in (-1, 0, 7, 8) if trust.depends_on_signal(job, step)] == [0, 7]
    match change:
        case "signal":
            fail(job, kind=FaultKind.SIGNAL, code=SIGSEGV)
        case "dead":
            job.round.assignments[1].standing = SlotStatus.DEAD
        case "ordered":
            job.round.rescue.attempts.append(RescueOrder(ROUND, 7))
        case "stop":
            job.stop.request = sentinel.stop
        case "deadline":
            job.disarm(Timer.BARRIER)
    assert not trust.depends_on_signal(job, 7)
