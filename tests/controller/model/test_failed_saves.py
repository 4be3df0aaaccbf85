"""A failing tier stays visible across restarts and attempts, with its whole reason, until it stores a checkpoint."""

import msgspec
from rich.console import Console

from perdure.controller.exporter.notifications import DEGRADED_S, NotificationFinder
from perdure.controller.history.records import LoggedLine
from perdure.controller.model.build import build_model
from perdure.controller.model.types import HealthState
from perdure.controller.views.status import status_screen
from perdure.controller.views.summary import summary
from perdure.controller.views.terminal import render

from ..exporter.metric_samples import samples
from ..synthetic_history import START, Past, running

REASON = f"rank 0 could not write its shard: {'/long' * 200}: EACCES"


def failing(directory):
    past = running(directory)
    for step, text in ((10, REASON), (10, REASON), (20, "skipped: both buffers are in use")):
        fields = {"step": step, "tier": "durable", "busy": text != REASON}
        past.store([LoggedLine(past.wall, "save_failed", text, round=0, fields=fields)])
    past.recover()
    return past


def test_the_views_show_the_whole_reason_after_a_restart(tmp_path):
    past = failing(tmp_path)
    for view in (status_screen, summary):
        lines = render(Console(width=80), view(past.model()))
        assert REASON.replace(" ", "") in "".join("".join(lines).split())
    assert samples(past.model())["perdure_checkpoint_failing", "durable"] == 1
    past.saved(5, round=1)
    found = samples(past.model())
    assert [found[f"perdure_checkpoint_{name}", "durable"] for name in ("failing", "failures_total")] == [0, 2]


def test_the_next_attempt_is_degraded_and_sends_the_reason(tmp_path):
    later = Past(tmp_path / "2", attempt=2)
    later.opened(START + 60)
    model = build_model([failing(tmp_path / "1").read(), later.read()], later.wall)
    assert model.health.state is HealthState.DEGRADED
    finder = NotificationFinder(later.wall, is_first=False)
    finder.news(model)
    (event,) = finder.news(msgspec.structs.replace(model, now=model.now + DEGRADED_S))
    assert REASON in event.text


def test_a_skipped_checkpoint_is_not_called_a_failure(tmp_path):
    past = running(tmp_path)
    text = "no buffer is free"
    past.store(
        [LoggedLine(past.wall, "save_failed", text, round=0, fields={"step": 10, "tier": "durable", "busy": True})]
    )
    past.recover()
    assert any(each.startswith("the latest checkpoint was skipped") for each in past.model().health.reasons)
