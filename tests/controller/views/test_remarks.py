"""A remark about the job's result reaches the last line, the views and the notifications."""

from rich.console import Console

from perdure.controller.core.state import wording
from perdure.controller.exporter.notifications import DEGRADED_S, NotificationFinder
from perdure.controller.history.records import LiveStatus
from perdure.controller.model.build import build_model
from perdure.controller.report.page import render_page
from perdure.controller.views.status import status_record, status_screen
from perdure.controller.views.summary import summary
from perdure.protocol.remarks import Topic

from ..core.harness import CoreHarness
from ..synthetic_history import START, running

REMARK = "[red]state was dropped"


def test_a_remark_makes_the_last_line_a_warning_and_leaves_the_exit_code():
    core = CoreHarness().form()
    core.job.state.training.remarks[Topic.DROPPED_STATE] = REMARK
    core.returns(*core.assigned)
    for slot in core.states:
        core.gone(slot, 0)
    assert (core.finished.code, core.finished.level) == (0, "warning")
    assert REMARK in wording.ended(core.finished)


def test_the_views_and_the_last_notification_show_the_remarks_of_an_ended_job(tmp_path):
    past = running(tmp_path)
    past.job.state.training.remarks[Topic.DROPPED_STATE] = REMARK
    past.complete(0)
    model = past.model()
    for view in (status_screen, summary):
        console = Console(width=200)
        with console.capture() as captured:
            console.print(view(model))
        assert REMARK in captured.get()
    assert REMARK in render_page(model, "1")
    assert status_record(model)["remarks"] == {"dropped_state": REMARK}
    (end,) = NotificationFinder(START - 1, is_first=False).news(model)
    assert REMARK in end.text


def test_a_running_job_that_has_diverged_is_reported_as_degraded(tmp_path):
    past = running(tmp_path)
    attempt = past.read()
    attempt.live = LiveStatus(at=past.wall, controller=("", 0, 0), phase="running", remarks={"diverged": "step 12"})
    finder = NotificationFinder(START - 1, is_first=False)
    finder.news(build_model([attempt], past.wall))
    (news,) = finder.news(build_model([attempt], past.wall + DEGRADED_S + 1))
    assert news.event == "degraded"
    assert "step 12" in news.text
