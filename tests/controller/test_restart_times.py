"""The parts of a restart, from the ranks' marks through the monitor and the history to the views."""

import io
import json

import pytest

from perdure.cli.selftest.judging import CaseResult
from perdure.cli.selftest.report import _restarts
from perdure.controller.history.reader import HistoryReader
from perdure.controller.history.records import ResumedFrom, RoundBegan
from perdure.controller.history.restart_meter import REPORT_TIMEOUT_S
from perdure.controller.history.start_totals import StartTotals
from perdure.controller.model.types import LateRank
from perdure.controller.report.page import render_page
from perdure.controller.views.details import format_round
from perdure.controller.views.json_lines import encode_round
from perdure.controller.views.summary import summary
from perdure.controller.views.terminal import console_for, render
from perdure.protocol.messages.controller_agent import SlotPhase
from perdure.protocol.optional.switches import Handler, reset_switches
from perdure.protocol.reports.restart_times import RanksStarted, RankStart
from perdure.worker_runtime.shared import beat_page, start_times

from ..mentions import Mentions
from .test_monitor import watch as watch

SECOND = 10**9
USUAL = "groups 1, work 2, restore 3, steps 0, work 4"


def start_of(rank, timeline):
    """Run a timeline such as USUAL on a node with a clock of its own. `wait` is a measured wait for other ranks."""
    words = memoryview(bytearray(beat_page.PAGE_BYTES)).cast("q")
    now = words[beat_page.W_ENTERED] = (1 + 5000 * rank) * SECOND
    blocks = {"groups": start_times.timed_groups, "restore": start_times.timed_restore}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(start_times, "monotonic_ns", lambda: now)
        start_times.begin_round(words)
        for action, seconds in map(str.split, timeline.split(", ")):
            if action in blocks:
                with blocks[action](), start_times.timed_groups():  # the inner block must not count
                    now += int(seconds) * SECOND
                continue
            now += int(seconds) * SECOND
            if action == "wait":
                words[beat_page.W_WAITED] += int(seconds) * SECOND
            elif action == "compile":
                words[beat_page.W_COMPILED] = now
            elif action == "steps":
                start_times.note_steps_begin()
    beat_page.note_early_ping(words, now)
    return start_times.read_start(words, rank, now)


@pytest.fixture
def failed(watch):
    def start(**settings):
        job = watch(**settings)
        job.opened()
        job.attached()
        job.entered(0, 0, 1, 2)
        job.trained(0, range(1, 8))
        job.failed(0, 1)
        return job

    return start


def restarted(job):
    job.gathered(0, 0, 1, 2, after=0.5)
    job.entered(1, 0, 1, 2, after=0.25)
    return job


def report(job, *timelines, delay_s=0.0):
    starts = tuple(start_of(rank, timeline) for rank, timeline in enumerate(timelines))
    job.wait(starts[0].entered_age_s + delay_s)
    job.ping(RanksStarted(1, starts))


def restart_of(job):
    restart = job.model().restarts[0]
    assert sum(filter(None, restart.parts_s.values())) + restart.unknown_s == pytest.approx(restart.total_s, abs=1e-4)
    return restart


def parts_of(job):
    return list(restart_of(job).parts_s.values())


@pytest.mark.parametrize(
    ("slow", "others", "part", "parts"),
    [
        (f"work 9, {USUAL}", f"groups 9, {USUAL}", "setup", [1, 11, 3, 4]),
        (f"work 9, {USUAL}", f"{USUAL}, wait 9", "setup", [1, 11, 3, 4]),
        (USUAL.replace("3", "12"), f"{USUAL}, wait 9", "restore", [1, 2, 12, 4]),
        (USUAL.replace("3", "12"), USUAL.replace("3", "3, wait 9"), "restore", [1, 2, 12, 4]),
        (USUAL.replace("3", "12"), f"{USUAL}, work 9", "restore", [1, 2, 12, 4]),  # the wait is not measured
        (f"{USUAL}, work 9", f"{USUAL}, wait 9", "first_step", [1, 2, 3, 13]),
    ],
)
def test_a_delay_counts_once_and_for_the_rank_that_has_caused_it(failed, slow, others, part, parts):
    job = restarted(failed())
    report(job, others, others, slow, delay_s=7)
    assert parts_of(job) == [0.5, 0.25, *parts]
    assert restart_of(job).slowest == LateRank(2, "n0", part, 9)


def test_equal_ranks_have_no_slowest_and_get_no_advice(failed):
    job = restarted(failed(preload=None))
    report(job, USUAL, USUAL, USUAL)
    restart = restart_of(job)
    assert (restart.total_s, restart.slowest, restart.note, restart.advice) == (10.75, None, "", ())


def test_a_rank_that_holds_up_the_stop_is_named(failed):
    job = failed()
    job.gathered(0, 0, 1)
    for _ in range(9):
        job.wait(1)
        job.monitor.refresh()
    report(restarted(job), USUAL, USUAL, USUAL)
    assert restart_of(job).slowest == LateRank(2, "n0", "stop", 8)


@pytest.mark.parametrize(("preload", "advice"), [(None, (Mentions("preload=auto"),)), ("auto", ())])
def test_a_slow_new_process_is_named_with_the_setting_that_would_help(failed, preload, advice):
    job = failed(preload=preload)
    job.died(0, 1)
    job.gathered(0, 0, 2)
    job.reported(job.state("n0", 1, generation=2), after=20)
    job.entered(1, 0, 2)
    job.reported(job.state("n0", 1, SlotPhase.RUNNING, generation=2, round=1))
    report(job, USUAL, USUAL, USUAL)
    assert restart_of(job).slowest == LateRank(1, "n0", "processes", 20)
    assert restart_of(job).advice == advice


@pytest.mark.parametrize(("local", "advice"), [(False, (Mentions("non_persistent_local_ckpt_dir"),)), (True, ())])
def test_only_a_restore_from_the_durable_tier_gets_advice(failed, local, advice):
    job = restarted(failed())
    job.monitor._writer.append([RoundBegan(job.wall, 1, 3, resume=ResumedFrom(7, 1, 0, 3, local, True, ""))])
    report(job, USUAL, USUAL, USUAL)
    assert restart_of(job).advice == advice


@pytest.mark.parametrize(
    ("copies", "work", "advice"),
    [(False, "compile", (Mentions("copy_compiled_code"),)), (True, "compile", ()), (False, "work", ())],
)
def test_only_a_cold_spare_gets_the_advice_to_copy_compiled_code(failed, copies, work, advice):
    job = failed(copy_compiled_code=copies, active_world_size=3, respawn=False)
    job.attached("n1", slots=1, pid=200)
    job.died(0, 1)
    job.gathered(0, 0, 2)
    job.entered(1, 0, 2)
    job.entered(1, 0, agent="n1")
    report(job, f"{USUAL}, wait 9", f"{USUAL}, {work} 9", f"{USUAL}, wait 9")
    assert restart_of(job).slowest == LateRank(1, "n1", "first_step", 9)
    assert restart_of(job).advice == advice


def test_a_function_that_resumes_by_itself_has_a_slowest_rank_but_unknown_parts(failed):
    job = restarted(failed())
    report(job, "groups 1, work 9", "groups 1, wait 9", "groups 1, wait 9")
    assert parts_of(job) == [0.5, 0.25, 1, None, None, None]
    assert restart_of(job).slowest == LateRank(0, "n0", None, 9)


def test_an_unmodified_script_has_only_its_total(failed):
    job = restarted(failed())
    job.wait(10)
    job.ping(RanksStarted(1, tuple(RankStart(rank, 1.0) for rank in range(3))))
    assert parts_of(job) == [0.5, 0.25, None, None, None, None]
    assert restart_of(job).unknown_s == 9


def test_missing_reports_are_given_up(failed):
    job = restarted(failed())
    report(job, USUAL, USUAL)
    job.wait(REPORT_TIMEOUT_S)
    assert restart_of(job).note == Mentions("2 of 3")


def test_a_restart_that_fails_midway_ends_with_that_fault(failed):
    job = restarted(failed())
    assert restart_of(job).outcome == "open"
    job.failed(1, 1, step=-1, after=5)
    assert restart_of(job).outcome == "failed"
    assert restart_of(job).unknown_s == pytest.approx(5, abs=0.01)


@pytest.mark.switches_off
def test_an_error_in_the_timing_leaves_what_an_old_history_has(failed, monkeypatch):
    job = restarted(failed())
    failures = []
    reset_switches(Handler("the controller", failures.append))
    monkeypatch.setattr(StartTotals, "add", None)
    report(job, USUAL, USUAL, USUAL)
    job.trained(1, range(8, 10))
    assert [failure.part for failure in failures] == ["restart_timing"]
    assert parts_of(job) == [0.5, 0.25, None, None, None, None]
    assert restart_of(job).total_s == 11.75
    assert not job.model().gaps


def test_all_views_show_the_parts_and_the_node_as_text(failed):
    job = restarted(failed())
    job.job.state.round.assignments[0].node = "[red]<b>"
    report(job, f"{USUAL}, work 9", f"{USUAL}, wait 9", f"{USUAL}, wait 9")
    model = job.model()
    history = HistoryReader(job.path).read()[-1]
    for lines in (
        render(console_for(io.StringIO()), summary(model)),
        format_round(history, history.latest),
        _restarts([CaseResult("default-ddp-kill", "pass", restart=model.restarts[0])]),
    ):
        assert " ".join(lines) == Mentions("19.75", "13.00", "0 on [red]<b>: +9.00 s (first step)")
    assert render_page(model, "1.0") == Mentions("19.75", "13.00", "0 on [red]&lt;b&gt;")
    first, second = (json.loads(encode_round(history, round))["restart"] for round in history.rounds)
    assert first is None
    assert list(second["parts_s"]) == ["stop", "processes", "groups", "setup", "restore", "first_step"]
    assert second["slowest"] == {"rank": 0, "node": "[red]<b>", "part": "first_step", "late_s": 9}
