"""The cost of an incident is shown only if it is known."""

from perdure.controller.exporter.metrics import job_metrics
from perdure.controller.report.page import render_page
from perdure.controller.views.terminal import incident_cost

from ..synthetic_history import running


def test_the_restart_is_not_given_as_the_cost_of_a_job_without_steps(tmp_path):
    past = running(tmp_path)
    past.recover(step=-1, after=500.0)
    model = past.model()
    assert incident_cost(model.incidents[0]) == "unknown"
    assert [each.samples for each in job_metrics(model) if each.name == "perdure_lost_steps"] == [[]]


def test_the_cost_is_unknown_until_the_lost_steps_have_run_again(tmp_path):
    past = running(tmp_path)
    past.trained(0, range(1, 551))
    past.recover(0, step=550)
    past.tick(0.25)
    assert incident_cost(past.model().incidents[0]) == "unknown"
    past.trained(1, range(1, 3))
    assert incident_cost(past.model().incidents[0]) == "unknown, 550 steps"
    assert "</b>cost: unknown</dd>" in render_page(past.model(), "1")
    past.trained(1, range(3, 561))
    assert incident_cost(past.model().incidents[0]) == "9 min 10 s, 550 steps"
    past.recover(1, step=560)
    assert "</b>cost: 9 min 10 s, and 1 unknown</dd>" in render_page(past.model(), "1")
