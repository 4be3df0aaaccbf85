"""Every view shows the results of the resumes, and what they say about the training."""

import json

from rich.console import Console

from perdure.controller.history.records import LoggedLine, ResumedFrom, RoundBegan
from perdure.controller.report.page import render_page
from perdure.controller.views.details import format_round
from perdure.controller.views.json_lines import encode_round
from perdure.controller.views.status import status_record, status_screen
from perdure.controller.views.summary import summary

from ..exporter.metric_samples import samples
from ..synthetic_history import running


def test_all_views_show_the_counts_and_the_doubt_as_text(tmp_path):
    past = running(tmp_path)
    exactness = {"inexact_step": None, "doubted_step": 10, "doubt": "[red]<lambda>"}
    for round, result in ((0, "verified"), (1, "verified"), (2, "verified"), (2, "unverified")):
        fields = {"result": result, "exactness": exactness}
        past.store([LoggedLine(past.wall, "resume_check", "the line", round=round, fields=fields)])
    model = past.model()

    for view in (status_screen, summary):
        console = Console(width=200)
        with console.capture() as captured:
            console.print(view(model))
        for words in ("2 verified, 1 unverified", "may not be exact", "[red]<lambda>"):
            assert words in captured.get()
    page = render_page(model, "1.0")
    assert "2 verified" in page
    assert "&lt;lambda&gt;" in page

    record = status_record(model)
    assert (record["resumes"]["verified"], record["exactness"]) == (2, exactness)
    history = past.read()
    assert json.loads(encode_round(history, history.rounds[2]))["resume_check"] == fields
    found = samples(model)
    assert [found["perdure_resumes_total", result] for result in ("verified", "not_exact")] == [2, 0]
    assert [found[(f"perdure_training_{name}",)] for name in ("may_not_be_exact", "not_exact")] == [1, 0]


def test_a_round_that_fails_in_its_restore_is_no_unverified_resume(tmp_path):
    past = running(tmp_path)
    past.recover(0)
    for round, step in ((1, -1), (2, 9)):
        past.failed(round, 1, step=step, after=60)
        fields = {"result": "unverified", "exactness": {}}
        past.store([LoggedLine(past.wall, "resume_check", f"round {round}", round=round, fields=fields)])
        past.gathered(round, 0, 1, 2)
        past.entered(round + 1, 0, 1, 2)
    assert [resume.text for resume in past.model().resumes] == ["round 2"]


def test_inspect_names_the_source_that_the_ranks_have_read(tmp_path):
    past = running(tmp_path)
    past.store([RoundBegan(past.wall, 1, 2, resume=ResumedFrom(80, 1, 0, 2, local=False, durable=True, digest=""))])
    past.store([LoggedLine(past.wall, "restored", "the line", round=1, fields={"sources": {"memory": 2000}})])
    history = past.read()
    (row,) = (line for line in format_round(history, history.rounds[1]) if "step 80" in line)
    assert "memory (2.0 kB)" in row
    assert "durable" not in row
    assert json.loads(encode_round(history, history.rounds[1]))["resume_sources"] == {"memory": 2000}
