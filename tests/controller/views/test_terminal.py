"""How the cost and the cause of an incident are shown."""

import pytest
from msgspec.structs import replace

from perdure.controller.exporter.metrics import job_metrics
from perdure.controller.exporter.notifications import NotificationFinder
from perdure.controller.report.page import render_page
from perdure.controller.views.status import status_record
from perdure.controller.views.terminal import incident_cause
from perdure.controller.views.words import incident_cost

from ..synthetic_history import START, running


def test_the_restart_is_not_given_as_the_cost_of_a_job_without_steps(tmp_path):
    past = running(tmp_path)
    past.recover(step=-1, after=500.0)
    model = past.model()
    assert incident_cost(model.incidents[0]) == "not timed"
    assert [each.samples for each in job_metrics(model) if each.name == "perdure_lost_steps"] == [[]]


def test_the_cost_is_unknown_until_the_lost_steps_have_run_again(tmp_path):
    past = running(tmp_path)
    past.trained(0, range(1, 551))
    past.recover(0, step=550)
    past.tick(0.25)
    assert incident_cost(past.model().incidents[0]) == "not caught up"
    past.trained(1, range(1, 3))
    assert incident_cost(past.model().incidents[0]) == "not caught up, 550 steps"
    assert "</b>cost: unknown</dd>" in render_page(past.model(), "1")
    past.trained(1, range(3, 561))
    assert incident_cost(past.model().incidents[0]) == "9 min 10 s, 550 steps"
    past.recover(1, step=560)
    assert "</b>cost: 9 min 10 s, and 1 unknown</dd>" in render_page(past.model(), "1")


def test_a_second_fault_does_not_end_the_cost_of_the_first(tmp_path):
    past, finder = running(tmp_path), NotificationFinder(START, is_first=False)
    past.trained(0, range(1, 551))
    past.recover(0, step=550, after=0.0)
    past.tick(0.25)
    assert [each.samples for each in job_metrics(past.model()) if each.name == "perdure_lost_steps"] == [[]]
    past.trained(1, range(1, 11))
    past.recover(1, step=10, after=0.0, place="other.py:1")
    assert [incident_cost(each) for each in past.model().incidents] == ["not caught up, 550 steps", "not caught up"]
    assert "and the job lost 550 steps. " in finder.news(past.model())[0].text
    past.trained(2, range(1, 21))
    assert [incident_cost(each) for each in past.model().incidents] == ["not caught up, 550 steps", "10.0 s, 10 steps"]
    assert "</b>cost: 10.0 s, and 1 unknown</dd>" in render_page(past.model(), "1")
    past.trained(2, range(21, 561))
    assert [incident_cost(each) for each in past.model().incidents] == ["9 min 10 s, 550 steps", "10.0 s, 10 steps"]


def test_the_cost_stays_unknown_if_the_job_ends_before_the_lost_steps_have_run_again(tmp_path):
    past = running(tmp_path, num_in_job_restarts=1)
    past.trained(0, range(1, 551))
    past.recover(0, step=550)
    past.trained(1, range(1, 2), 0.25)
    past.failed(1, 1, step=1, after=0.0)
    past.gathered(1, 0, 1, 2)
    for index in range(3):
        past.died(1, index, code=-15)
    model = past.model()
    assert model.end is not None
    assert [incident_cost(each) for each in model.incidents] == ["not caught up, 550 steps", "not caught up"]
    assert [each["is_open"] for each in status_record(model)["incidents"]] == [True, True]


@pytest.mark.parametrize(
    "summary",
    [
        "DistBackendError: NCCL error in: /pytorch/torch/csrc/distributed/c10d/NCCLUtils.cpp:77, unhandled system "
        "error (run with NCCL_DEBUG=INFO for details), NCCL version 2.26.2: Error while creating shared memory "
        "segment /dev/shm/nccl-Ab12 (size 9637888), error: No space left on device (28)",
        "RuntimeError: Unexpected error from cudaGetDeviceCount(). Did you run some cuda functions before calling "
        "NumCudaDevices() that might have already set an error? Error 802: system not yet initialized",
    ],
    ids=["nccl", "cuda"],
)
def test_the_reason_at_the_end_of_a_long_error_is_shown(tmp_path, summary):
    past = running(tmp_path)
    past.recover(step=5)
    incident = replace(past.model().incidents[0], summary=summary)
    assert incident_cause(incident).endswith(summary[-60:].rpartition("? ")[2])
