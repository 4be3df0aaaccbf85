"""The live status that the controller publishes, and the health and the screens that follow from it."""

import io
import json
import os
import pty
import re
import subprocess
import sys
import time
from pathlib import Path

import msgspec
import pytest
import trio

from perdure.cli.main import main
from perdure.controller.core.policies.placement.spares import hot_spares
from perdure.controller.core.state.events import InventoryReceived, SavesReported, StopAsked
from perdure.controller.core.state.phase import JobPhase, Timer
from perdure.controller.exporter.notifications import NotificationFinder
from perdure.controller.history.reader import HistoryReader
from perdure.controller.log.logbook import Logbook
from perdure.controller.model.build import build_model
from perdure.controller.model.types import Health, Reason
from perdure.controller.monitor import SPARES_INTERVAL_S, JobMonitor
from perdure.controller.report.page import render_page
from perdure.controller.views.status import status_record, status_screen
from perdure.controller.views.summary import summary
from perdure.controller.views.terminal import console_for, render
from perdure.controller.views.words import incident_cost
from perdure.protocol.checkpoints import SaveEvent, SaveId, SaveReport, Tier
from perdure.protocol.control.script_requests import TrainingPhase
from perdure.protocol.messages.controller_agent import SlotPhase
from perdure.protocol.reports.round_progress import LongPass, Pass, RanksStopped, RoundProgress
from perdure.protocol.reports.step_times import StepTimes

from ..mentions import Mentions
from .synthetic_history import START, Past, running

FIRST_STEP = "waiting for the ranks to report their first step"


class Watched(Past):
    """A job whose records go through a real monitor and its thread."""

    def __init__(self, folder, **settings):
        super().__init__(folder, **settings)
        self.log = io.StringIO()
        self.logbook = Logbook(None, "llama", "here", self.log)
        self.monitor = JobMonitor(self.job, folder, self.logbook)
        self.monitor.now = lambda: self.wall
        self.monitor._began = self.monitor._rank_times_at = self.wall

    def write(self, event, after=0.0):
        self.wait(after)
        self.monitor.decided([event], self.job.on(event, self.now), self.wall)

    def ping(self, report):
        self.monitor.progressed("n0", report)

    def model(self, later=0.0):
        self.monitor.refresh()
        deadline = time.monotonic() + 20
        while True:
            assert self.monitor._writer.wait(20)
            attempts = HistoryReader(self.path).read()
            if attempts[-1].live and attempts[-1].live.at == self.wall:
                model = build_model(attempts, self.wall + later)
                self.wait(0.001)
                return model
            assert time.monotonic() < deadline

    def console(self, event):
        """Close the log, and return the messages of `event`."""
        self.logbook.close(20)
        return re.findall(rf" {event} +(.*)", self.log.getvalue())

    def health(self, later=0.0):
        health = self.model(later).health
        return health.state.value, "; ".join(health.reasons)


@pytest.fixture
def watch(tmp_path, monkeypatch):
    monkeypatch.setattr("perdure.controller.monitor.FLUSH_TIMEOUT_S", 60.0)  # a sync of a busy disk takes seconds
    jobs = []

    def start(**settings):
        jobs.append(Watched(tmp_path, **settings))
        return jobs[-1]

    yield start
    for job in jobs:
        job.monitor.close(is_replaced=False)
        job.logbook.close(20)


def screen(content, width=None):
    console = console_for(io.StringIO())
    console.width = width or console.width
    return render(console, content)


@pytest.mark.parametrize(("is_excluded", "spares"), [(False, 1), (True, 0)])
def test_an_excluded_process_is_not_a_hot_spare(watch, is_excluded, spares):
    job = watch(active_world_size=2)
    job.opened()
    job.attached()
    if is_excluded:
        job.job.state.exclude(hot_spares(job.job.state), "it keeps failing")
    job.entered(0, 0, 1)
    assert job.model().spares == spares


def test_a_spare_that_is_excluded_during_a_round_leaves_the_status(watch):
    job = watch(active_world_size=2)
    job.opened()
    job.attached()
    job.entered(0, 0, 1)
    assert job.model().spares == 1
    job.job.state.exclude(hot_spares(job.job.state), "it keeps failing")
    job.wait(SPARES_INTERVAL_S)
    assert job.model().spares == 0


def test_health_follows_the_job_and_names_what_it_waits_for(watch):
    job = watch(save="/saves")
    job.opened()
    assert job.health() == ("starting", "waiting for 1 of 1 agent to join (0.0 s so far)")
    job.attached()
    job.wait(16.0)
    assert job.health()[1] == "waiting for the checkpoint inventory of n0 (17 s so far)"
    job.write(InventoryReceived("n0", "tcp://n0", ()))
    job.entered(0, 0, 2)
    assert job.health()[1].startswith("waiting for rank 1 to enter the training code")
    job.entered(0, 1)
    assert job.health() == ("running", "the ranks have reported no step, so their progress is unknown")
    job.trained(0, range(1, 11), 0.5)
    job.saved(10, 0)
    record = status_record(job.model())
    assert (record["health"], record["step"], record["steps_per_s"], record["world_size"]) == ("healthy", 10, 2.0, 3)
    assert record["checkpoints"] == {"durable": {"step": 10, "age_s": 0.0}}
    assert job.health(later=105.0)[0] == "unresponsive"
    job.wait(105.0)
    assert job.health() == ("stalled", "no progress for 2 min after step 10")
    job.trained(0, range(11, 12), activity="evaluation")
    job.wait(105.0)
    assert job.health()[0] == "stalled", "no agent confirms the section"
    job.ping(RoundProgress(0, 11, 1, job.wall - 105.0 - job._first_pings[0][0], 105.0, 1, activity="evaluation"))
    assert job.health() == ("healthy", "no progress for 2 min after step 11, in a declared `evaluation`")
    job.trained(0, range(12, 21))
    failed = SaveReport(SaveId(20, int(START), 0), SaveEvent.FAILED, Tier.DURABLE, 1, "", 3, why="disk full")
    job.write(SavesReported("n0", (failed,)))
    assert job.health()[0] == "degraded"
    job.saved(21, 0)
    assert job.health()[0] == "healthy"
    job.failed(0, 1, step=20)
    job.gathered(0, 1)
    assert job.health() == ("recovering", "waiting for ranks 0, 2 to leave the training code (0.0 s so far)")
    job.gathered(0, 0, 2)
    job.entered(1, 0, 1, 2)
    assert job.health()[1].startswith(f"{FIRST_STEP} after resuming from step 21")
    job.wait(1000.0)
    assert job.health()[0] == "stalled"
    assert [each[:35] for each in job.console("STILL_WAITING")] == [
        "waiting for the checkpoint inventor",
        "no step has finished for 2 min, in ",
        FIRST_STEP[:35],
    ]


@pytest.fixture
def training(watch):
    """A job of three ranks that has finished and saved ten steps of a second."""
    job = watch(save="/saves")
    job.opened()
    job.attached()
    job.write(InventoryReceived("n0", "tcp://n0", ()))
    job.entered(0, 0, 1, 2)
    job.trained(0, range(1, 11))
    job.saved(10, 0)
    return job


def test_each_stall_is_logged_and_again_when_it_has_doubled(training):
    for step, waits in ((11, [20]), (12, [20, 15, 30, 12]), (13, [35])):
        training.trained(0, range(step, step + 1))
        for seconds in waits:
            training.wait(seconds)
            training.monitor.refresh()
    stalls = [line.partition(";")[0] for line in training.console("STALL")]
    assert stalls == [f"no step has finished for {seconds} s" for seconds in (35, 77, 35)]


def test_a_recurring_evaluation_is_logged_only_if_it_takes_much_longer_than_before(training):
    for step, seconds in ((11, 40), (12, 40), (13, 90)):
        training.trained(0, range(step, step + 1))
        since_first_s = training.wall - training._first_pings[0][0]
        training.wait(seconds)
        training.ping(RoundProgress(0, step, 1, since_first_s, seconds, 1, activity="evaluation"))
        training.monitor.refresh()
    assert training.console("STILL_WAITING") == [Mentions("40 s", "`evaluation`"), Mentions("90 s", "`evaluation`")]
    assert training.console("STALL") == []


@pytest.mark.parametrize("is_restart", [False, True])
@pytest.mark.parametrize("phase", [None, TrainingPhase(0, may_be_training=True)], ids=["loop", "megatron"])
def test_the_setup_of_a_new_training_is_logged_whenever_it_has_doubled(watch, is_restart, phase):
    job = watch()
    job.opened()
    job.attached()
    job.entered(0, 0, 1, 2)
    if phase is not None:
        job.write(phase)
    if is_restart:
        job.recover(step=-1)
    job.monitor.refresh()
    for seconds in (10, 10, 10, 20, 3550):
        job.wait(seconds)
        job.monitor.refresh()
    assert job.health()[0] == "running", "a long preparation of the data raises no alert"
    waits = [Mentions(FIRST_STEP, waited, "perdure stacks") for waited in ("20 s", "50 s", "60 min")]
    assert job.console("STILL_WAITING") == waits


def test_a_long_first_step_names_each_stage_that_is_at_work(watch):
    job = watch()
    job.opened()
    job.attached()
    job.entered(0, 0, 1, 2)
    job.monitor.refresh()
    for stage, kind in [(0, Pass.FORWARD), (1, Pass.FORWARD), (1, Pass.BACKWARD), (0, Pass.BACKWARD)]:
        for seconds in range(5, 30, 5):
            job.wait(5)
            job.ping(LongPass(0, f"n0/{stage}", stage, kind, seconds))
            job.monitor.refresh()
    job.wait(100)
    job.monitor.refresh()
    *at_work, last = job.console("STILL_WAITING")
    assert list(dict.fromkeys(re.search(r"stage (\d).* (\w+) pass", line).groups() for line in at_work)) == [
        ("0", "forward"),
        ("1", "forward"),
        ("1", "backward"),
        ("0", "backward"),
    ]
    assert len(at_work) <= 6
    assert "stage" not in last


def test_the_wait_after_the_training_is_not_called_a_declared_pause(training):
    training.write(TrainingPhase(0, has_ended=True, step=10))
    since_first_s = training.wall - training._first_pings[0][0]
    training.wait(40.0)
    training.ping(RoundProgress(0, 10, 1, since_first_s, 40.0, 1, activity="pause"))
    assert training.health() == ("healthy", Mentions("training has ended"))
    [line] = training.console("STILL_WAITING")
    assert line == Mentions("after its training", "perdure stacks")
    assert "declared" not in line


@pytest.mark.parametrize(("first_ping", "seconds"), [(11, 31), (10, 32)])
def test_the_first_new_step_after_a_fault_is_logged(training, monkeypatch, first_ping, seconds):
    lines = []
    write = training.logbook.write
    monkeypatch.setattr(training.logbook, "write", lambda line: (lines.append(line), write(line)))
    training.failed(0, 1, step=10)
    training.trained(0, range(11, 12), 0.0)  # a late report of the failed round
    training.gathered(0, 0, 1, 2)
    training.entered(1, 0, 1, 2)
    training.wait(30.0)
    training.trained(1, range(first_ping, 15))
    assert training.console("CONTINUED") == ["step 11 has finished"]
    assert [line.fields["seconds"] for line in lines if line.event == "continued"] == [pytest.approx(seconds, abs=0.5)]


def log_costs(job):
    job.model()
    trio.run(job.monitor.log_costs)


def test_a_fault_has_one_cost_on_the_console_and_in_all_views(training):
    training.recover(step=10)
    training.wait(30.0)
    training.trained(1, range(6, 10))
    log_costs(training)
    assert training.model().incidents[0].is_open
    training.trained(1, range(10, 11))
    log_costs(training)
    training.trained(1, range(11, 200), 4.0)  # these would change the estimate
    log_costs(training)
    trio.run(training.monitor.goodput)
    model = training.model()
    assert training.console("COST") == ["the fault after step 10 cost 35.0 s, 5 steps"]
    assert "after step 10, round 0, node n0; cost: 35.0 s, 5 steps" in "\n".join(screen(summary(model)))
    assert screen(status_screen(model))[-1] == Mentions("10", "n0", "35.0 s, 5 steps")
    assert "cost: 35.0 s, 5 steps" in render_page(model, "1")


def test_a_cost_without_a_repeated_step_stays_as_it_was_logged(training):
    training.recover(step=10)
    training.wait(30.0)
    training.trained(1, range(11, 12))
    log_costs(training)
    training.trained(1, range(12, 200), 4.0)
    (incident,) = training.model().incidents
    assert training.console("COST") == [f"the fault after step 10 cost {incident_cost(incident)}"]


def test_each_of_two_overlapping_faults_gets_its_cost_when_it_is_known(training):
    training.recover(0, step=10)
    training.trained(1, range(1, 4))
    training.recover(1, step=3)
    training.trained(2, range(1, 5))
    log_costs(training)
    training.trained(2, range(5, 11))
    log_costs(training)
    assert training.console("COST") == [Mentions("after step 3", "3 steps"), Mentions("after step 10", "10 steps")]


def test_the_end_of_a_job_logs_the_cost_of_its_last_fault(training):
    training.recover(step=10)
    training.trained(1, range(11, 13))
    training.complete(1, step=12)
    (incident,) = training.model().incidents
    trio.run(training.monitor.goodput)
    assert training.console("COST") == [Mentions("after step 10", incident_cost(incident))]


def test_a_job_without_a_running_rank_is_not_healthy(training):
    assert training.health()[0] == "healthy"
    training.job.state.move(JobPhase.PLANNING)  # as for `perdure reload`
    record = status_record(training.model())
    assert (record["health"], record["severity"], record["steps_per_s"]) == ("starting", 0, None)


def test_a_job_whose_ranks_have_returned_is_finishing(training):
    training.reported(*(training.state("n0", i, SlotPhase.RETURNED, round=0, step=10) for i in range(3)))
    assert (training.health()[0], training.model().severity) == ("finishing", 0)


def test_a_long_wait_after_the_error_of_a_victim_names_that_error(training):
    training.failed(0, 1, message="Connection reset", peer_error=True)
    for _ in range(2):
        training.monitor.refresh()
        training.wait(16.0)
    assert training.console("STILL_WAITING") == [Mentions("to leave", "rank 1 (n0/1): Connection reset")]


def test_ten_thousand_ranks_and_a_straggler_fit_on_one_screen(watch):
    job, ranks = watch(heartbeat_interval=10.0), range(10_000)
    job.opened()
    job.attached(slots=len(ranks))
    job.entered(0, *ranks)
    for step in range(1, 9):
        job.trained(0, range(step, step + 1), 10.0)
        times = [StepTimes(rank, 0, step, step * 10**7, 0 if rank == 7777 else step * 5 * 10**6) for rank in ranks]
        if event := job.monitor.stragglers.receive(job.job.state, "n0", times, job.now):
            job.write(event)
        job.monitor.refresh()
    job.trained(0, range(9, 10), 10.0)
    model = job.model()
    assert (model.health.state.value, model.health.reasons) == ("degraded", ("slow rank 7777",))
    assert 20 < status_record(model)["goodput"]["seconds"]["straggler"] <= 40
    lines = screen(status_screen(model), 80)
    assert len(lines) <= 24
    assert "7777 (n0/7777) 2.00x" in "".join(lines)
    column = model.heat_map[-1]
    assert len(column.work_s) <= 128
    assert (column.work_s[0], column.work_s[7777 // column.width]) == (5.0, 10.0)


def test_a_trainer_that_restores_and_never_pings_is_not_stalled(watch):
    job = watch(save="/saves")
    job.opened()
    job.attached()
    job.write(InventoryReceived("n0", "tcp://n0", ()))
    job.entered(0, 0, 1, 2)
    job.saved(10, 0)
    job.recover(step=-1)
    assert job.health()[1].startswith(f"{FIRST_STEP} after resuming from step 10")
    job.wait(1000.0)
    assert job.health() == ("running", "the ranks have reported no step, so their progress is unknown")


def test_a_lost_attempt_counts_until_its_last_live_status(watch):
    job = watch()
    job.opened()
    job.attached()
    job.entered(0, 0, 1, 2)
    job.trained(0, range(1, 1001))
    job.model()
    job.monitor.close(is_replaced=False)
    assert HistoryReader(job.path).read()[0].rounds[0].progress[-1].step < 1000
    (job.path / "attempt-1").mkdir()
    (job.path / "history").rename(job.path / "attempt-1" / "history")
    second = running(job.path, job.wall + 100, attempt=2)
    second.trained(0, range(901, 1100))
    record = status_record(second.model())
    assert (record["incidents"][0]["lost_steps"], record["goodput"]["seconds"]["unknown"]) == (100, pytest.approx(1.0))


@pytest.fixture
def job(watch):
    job = watch()
    job.opened()
    job.attached()
    job.entered(0, 0, 1, 2)
    return job


def test_the_step_after_a_long_evaluation_is_no_stall(job):
    job.trained(0, range(1, 11), 20.0)
    job.wait(600.0)
    job.ping(RoundProgress(0, 10, 1, 180.0, 600.0, 1, activity="evaluation"))
    job.wait(19.0)
    job.ping(RoundProgress(0, 10, 1, 180.0, 619.0, 1))
    assert job.health()[0] == "healthy"
    job.wait(90.0)
    assert job.health()[0] == "stalled"


def test_sections_and_heartbeats_show_progress_but_no_step(job):
    job.ping(RoundProgress(0, 1, 1, 5000.0, 0.0, is_count=True))
    job.wait(200.0)
    assert job.health()[0] == "running", "one heartbeat during the setup"
    for count in range(2, 6):
        job.ping(RoundProgress(0, count, count, 5198.0 + count, 0.0, is_count=True))
        job.wait(1.0)
    record = status_record(job.model())
    assert (record["health"], record["step"], record["goodput"]["ratio"]) == ("healthy", None, None)
    assert record["since_progress_s"] == pytest.approx(1.0, abs=0.01)
    job.wait(40.0)
    assert job.health() == ("stalled", "no progress for 41 s")


def test_stopped_ranks_stall_a_job_that_makes_no_progress(job):
    job.ping(RanksStopped(("n0/1",)))
    assert job.health() == ("stalled", "stopped by a signal such as SIGSTOP: n0/1")
    job.trained(0, range(1, 3))
    assert job.health()[0] == "healthy"
    job.wait(5.0)
    assert job.health()[0] == "stalled"
    job.ping(RanksStopped(()))
    assert job.health()[0] == "healthy"


def test_a_frozen_job_gains_no_productive_time_and_has_no_step_rate(job):
    job.trained(0, range(1, 11))
    job.wait(20.0)
    seconds = status_record(job.model())["goodput"]["seconds"]
    assert (seconds["productive"], seconds["unknown"]) == pytest.approx((10.0, 20.0))
    job.wait(20.0)
    model = job.model()
    assert status_record(model)["steps_per_s"] is None
    assert "steps/s" not in "".join(screen(status_screen(model)))


def test_progress_clears_the_used_restart_budget(job):
    job.trained(0, range(1, 11))
    job.recover(step=10)
    job.trained(1, range(6, 11))
    assert status_record(job.model())["budget"]["num_in_job_restarts"]["used"] == 1
    job.trained(1, range(11, 12))
    assert status_record(job.model())["budget"]["num_in_job_restarts"]["used"] == 0


def test_a_job_that_advances_between_frequent_faults_is_degraded_until_they_stop(job, tmp_path):
    for round in range(6):
        job.trained(round, range(5 * round + 1, 5 * round + 6))
        assert job.health()[0] == ("healthy" if round < 3 else "degraded")
        job.recover(round, step=5 * round + 5)
    job.trained(6, range(31, 81))
    assert job.health() == ("degraded", f"6 faults in the last 80 s; see perdure inspect {tmp_path}")
    job.trained(6, range(81, 101))
    assert job.health()[0] == "healthy"


def test_rare_faults_do_not_degrade_a_job(job):
    for round in range(4):
        job.trained(round, range(50 * round + 1, 50 * round + 51), 20.0)
        job.recover(round, step=50 * round + 50)
    job.trained(4, range(201, 203), 20.0)
    assert job.health()[0] == "healthy"


def test_a_job_that_has_lost_ranks_is_degraded_and_still_notifies_of_other_problems(watch):
    job = watch(respawn=False, min_world_size=1)
    job.opened()
    job.attached(slots=4)
    job.entered(0, 0, 1, 2, 3)
    job.trained(0, range(1, 11))
    job.died(0, 2)
    job.died(0, 3, after=0.0)
    job.gathered(0, 0, 1)
    job.tick(1.0)
    job.entered(1, 0, 1)
    job.trained(1, range(11, 21))
    assert job.health() == ("degraded", "the job has shrunk from 4 ranks to 2")
    model, finder = job.model(), NotificationFinder(job.wall, is_first=False)
    slow = Health(model.health.state, (Reason("slow rank 1"),), (*model.health.problems, "stragglers"))
    healths = [model.health] * 3 + [slow] * 3
    models = [msgspec.structs.replace(model, now=model.now + 11 * n, health=each) for n, each in enumerate(healths)]
    assert [len(finder.news(each)) for each in models] == [0, 1, 0, 0, 1, 0]


@pytest.mark.parametrize(("is_writing", "wait"), [(False, "the exit status"), (True, "a checkpoint that is being")])
def test_the_wait_after_all_ranks_have_left_is_named(job, is_writing, wait):
    job.failed(0, 1)
    job.job.state.round.to_settle.clear()
    job.job.state.round.faults.are_nodes_checked = True
    if is_writing:
        job.job.state.arm(Timer.WRITE, 9.0)
    assert job.health()[1].startswith(f"waiting for {wait}")


def test_a_fault_that_is_newer_than_the_live_status_is_shown(job):
    job.trained(0, range(1, 11))
    job.model()
    job.failed(0, 1, step=10, after=0.2)
    job.monitor.close(is_replaced=False)
    assert build_model(HistoryReader(job.path).read(), job.wall).health.state.value == "recovering"


def test_a_job_that_is_killed_and_started_again_counts_from_its_last_live_status(job):
    job.trained(0, range(1, 1001))
    job.model()
    job.monitor.close(is_replaced=False)
    killed_at = job.wall
    job.wait(100.0)
    job.monitor = JobMonitor(job.job, job.path, job.logbook)
    job.monitor.now = lambda: job.wall
    job.opened()
    job.attached(pid=500, after=0.0)
    job.tick(1.0)
    job.entered(1, 0, 1, 2)
    job.trained(1, range(901, 1100))
    record = status_record(job.model())
    (incident,) = record["incidents"]
    assert (incident["summary"], incident["node"]) == ("all processes were lost, and the job was started again", "")
    assert (incident["lost_steps"], incident["began"]) == (100, pytest.approx(killed_at, abs=0.01))
    assert incident_cost(job.model().incidents[0]).endswith("at least 100 steps")
    assert "scheduler" not in incident["action"]
    assert record["goodput"]["seconds"]["waiting"] == pytest.approx(0.5 + 100.0, abs=0.01)


def test_a_bug_in_the_monitor_does_not_end_the_job(watch, monkeypatch):
    job = watch()
    job.opened()
    monkeypatch.setattr(job.monitor._recorder, "decided", lambda *_: 1 / 0)
    job.attached()
    job.entered(0, 0, 1, 2)
    assert [gap.why for gap in job.model().gaps] == ["a bug in perdure made records go missing from here on"]


def test_many_incidents_with_markup_and_control_characters_stay_text_on_one_screen(tmp_path):
    past = Past(tmp_path)
    past.opened(expected=2)
    past.attached()
    past.attached("n1", slots=1)
    for round in range(50):
        past.entered(round, 0, 1, 2)
        past.entered(round, 0, agent="n1")
        past.trained(round, range(round + 1, round + 2))
        message = "[bold red]:smile: \x1b[2J CUDA error: uncorrectable ECC error " + "long " * 100
        past.failed(round, 1, step=round + 1, place="", message=message)
        past.gathered(round, 0, 1, 2)
        past.gathered(round, 0, agent="n1")
    model = past.model()
    lines = screen(status_screen(model), 80)
    assert len(lines) <= 24
    assert all(len(line) <= 80 and line.isprintable() for line in lines)
    assert sum(" 1 step" in line or " 0 steps" in line or " not caught up" in line for line in lines) == 3
    text = "\n".join(screen(summary(model)))
    assert text.count(r"rank 1: [bold red]:smile: \x1b[2J") == 40
    assert "50 incidents, the last 40 shown" in text
    assert "nodes that failed repeatedly: n0 (50 times)" in text
    assert "have the node checked, which failed 50 times" in text


def test_the_commands_find_the_newest_job_and_status_exits_with_its_severity(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for name in ("PERDURE_RUN_DIR", "PERDURE_JOB", "SLURM_JOB_ID"):
        monkeypatch.delenv(name, raising=False)
    assert (main(["status"]), main(["inspect"])) == (3, 1)
    assert capsys.readouterr().err.count("found no job in") == 2
    for age_s, name in ((200, "dead"), (100, "done")):
        past = running(tmp_path / "perdure-runs" / name, time.time() - age_s, job=name)
        (past.path / "endpoint.json").touch()
        os.utime(past.path / "endpoint.json", (past.wall, past.wall))
    past.complete(0)
    assert (main(["status", "--json", "--watch"]), main(["status", "dead", "--json"])) == (0, 2)
    records = map(json.loads, capsys.readouterr().out.splitlines())
    assert [(each["job"], each["health"]) for each in records] == [("done", "completed"), ("dead", "unresponsive")]
    assert main(["inspect"]) == 0
    assert capsys.readouterr().out.startswith("job done, attempt 1: ended with code 0 (COMPLETED)")


@pytest.mark.parametrize("no_color", ["", "1"])
def test_a_terminal_gets_colour_unless_no_color_is_set(tmp_path, no_color):
    running(tmp_path).complete(0)
    ours, theirs = pty.openpty()
    with open(ours, "rb", buffering=0) as terminal, open(theirs, "wb") as stdout:
        command = [Path(sys.executable).with_name("perdure"), "status", tmp_path]
        subprocess.run(command, stdout=stdout, env={"TERM": "xterm", "NO_COLOR": no_color}, timeout=60, check=True)
        shown = terminal.read(65536)
    assert b"COMPLETED" in shown
    assert (b"\x1b[" in shown) is not bool(no_color)


def test_a_stop_that_waits_for_its_checkpoint_is_shown(job):
    job.trained(0, range(1, 51), 1.0)
    job.write(StopAsked(143, "SIGTERM to agent n0"))
    assert "stopping once the last step is saved: SIGTERM to agent n0" in job.health()[1]
    attempts = HistoryReader(job.path).read()
    attempts[-1].is_controller_gone = True
    assert build_model(attempts, job.wall).health.reasons == (Mentions("died"), Mentions("SIGTERM to agent n0"))


def test_the_latest_step_is_known_for_the_line_about_a_lost_node(job):
    job.trained(0, range(1, 51), 1.0)
    assert job.monitor.step == 50


def test_inspect_calls_no_job_healthy_whose_status_is_overdue(training):
    assert "healthy" in screen(summary(training.model(later=1.0)))[0]
    model = training.model(later=5.0)
    assert screen(summary(model))[0] == Mentions("last seen running 5.0 s ago")
    assert model.severity == 0  # a file system's cache must not raise an alert


def test_inspect_shows_a_dead_controller_at_once_but_the_health_waits_for_a_failover(training, monkeypatch):
    monkeypatch.setattr("perdure.controller.history.reader.is_alive", lambda process: False)
    monkeypatch.setattr(time, "time", lambda: training.wall)
    model = training.model()
    assert "last seen running" in screen(summary(model))[0]
    assert model.severity == 0
    monkeypatch.setattr(time, "time", lambda: training.wall + 4)
    assert training.health(later=4)[0] == "unresponsive"
