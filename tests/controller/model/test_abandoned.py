"""After a rollback, the abandoned checkpoints are not shown as usable, and the abandoned steps not as productive."""

from pathlib import Path

import pytest

from perdure.controller.history.attempt import AttemptHistory
from perdure.controller.history.records import (
    VERSION,
    AttemptEnded,
    HistoryHeader,
    LoggedLine,
    ProgressSample,
    ResumedFrom,
    RoundBegan,
    RoundEntered,
)
from perdure.controller.model.build import build_model
from perdure.controller.model.types import Part
from perdure.controller.views.words import incident_cost

from ..synthetic_history import START, running


class Branches:
    """A job whose steps take 1 s. It saves every tenth step on the durable tier, and every fourth on the local one."""

    def __init__(self):
        self.at, self.attempts = START, []
        self.requeue()

    def requeue(self):
        if self.attempts:
            self.attempts[-1].add(AttemptEnded(self.at, 75, "requeue"))
        header = HistoryHeader(self.at, VERSION, "job", len(self.attempts) + 1, 1, {})
        self.attempts.append(AttemptHistory(Path(), header))
        self.round = None

    def log(self, event, **fields):
        self.attempts[-1].add(LoggedLine(self.at, event, "", round=self.round, fields=fields))

    def train(self, after, until):
        add, index = self.attempts[-1].add, 0 if self.round is None else self.round + 1
        resume = ResumedFrom(after, 0, 0, 1, after % 4 == 0, after % 10 == 0, "") if after else None
        self.round, first_at = index, self.at + 1
        add(RoundBegan(self.at, index, 1, resume=resume))
        add(RoundEntered(self.at, index, 0))
        for step in range(after + 1, until + 1):
            self.at += 1
            add(ProgressSample(self.at, index, step, first_at, after + 1, 1))
            if step % 10 == 0:
                self.log("checkpoint", step=step, save_round=index)
            if step % 4 == 0:
                self.log("local_save", step=step)

    def model(self):
        return build_model(self.attempts, self.at)

    def shown(self):
        """Return the newest checkpoints, the productive seconds, and those of the steps that were run in vain."""
        model = self.model()
        newest = {tier: each.step for tier, each in model.newest_checkpoints.items()}
        seconds = model.goodput.seconds
        return newest, round(seconds[Part.PRODUCTIVE], 3), round(seconds[Part.RECOMPUTED] + seconds[Part.ABANDONED], 3)


@pytest.fixture
def job():
    job = Branches()
    job.train(0, 55)
    assert job.shown() == ({"local": 52, "durable": 50}, 55, 0)
    return job


def test_a_commit_that_was_overtaken_is_not_the_newest(job):
    job.log("checkpoint", step=45, save_round=0)
    assert job.model().newest_checkpoints["durable"].step == 50


def test_a_rollback_abandons_checkpoints_and_steps_at_once(job):
    job.log("rollback", step=20)
    assert job.shown() == ({"durable": 20}, 20, 35)
    assert job.model().step == 20
    job.train(20, 23)
    job.log("checkpoint", step=55, save_round=0)  # a commit of the abandoned branch that was under way
    assert job.shown() == ({"local": 20, "durable": 20}, 23, 35)
    assert job.model().newest_checkpoints["durable"].at == START + 20
    job.requeue()
    job.train(20, 61)
    assert job.shown() == ({"local": 60, "durable": 60}, 61, 38)


def test_the_restart_of_a_rollback_counts_as_a_restart(job):
    job.at += 8  # the step that is under way, and its checkpoint
    job.log("rollback", step=20)
    job.at += 15
    assert job.model().goodput.seconds[Part.UNKNOWN] == 0
    job.train(20, 23)
    seconds = {part: round(each, 3) for part, each in job.model().goodput.seconds.items() if each}
    assert seconds == {Part.PRODUCTIVE: 23, Part.ABANDONED: 35 + 8, Part.RESTART: 15}


def test_a_second_rollback_within_the_new_branch(job):
    job.log("rollback", step=20)
    job.train(20, 45)
    job.log("rollback", step=30)
    job.train(30, 31)
    assert job.shown() == ({"durable": 30}, 31, 50)


def test_a_rollback_to_an_abandoned_step_abandons_the_other_branch(job):
    job.log("rollback", step=20)
    job.train(20, 35)
    job.log("rollback", step=50)
    job.train(50, 51)
    assert job.shown() == ({"durable": 50}, 51, 20)


def test_ckpt_step_abandons_steps_once(job):
    job.requeue()
    job.log("rollback", step=20)
    job.train(20, 32)
    assert job.shown() == ({"local": 32, "durable": 30}, 32, 35)
    job.requeue()
    job.log("rollback", step=20)  # "an earlier job has rolled back to that step"
    job.train(32, 33)
    assert job.shown() == ({"local": 32, "durable": 30}, 33, 35)


def test_ckpt_step_abandons_nothing_if_its_attempt_saves_nothing(job):
    job.requeue()
    job.log("rollback", step=20)
    job.train(20, 22)
    job.requeue()
    job.train(50, 58)
    assert job.shown() == ({"local": 56, "durable": 50}, 58, 7)


def test_the_cost_of_a_fault_stays_unknown_if_its_lost_steps_are_abandoned(tmp_path):
    past = running(tmp_path)
    past.trained(0, range(1, 51))
    past.recover(0, step=50)
    past.trained(1, range(21, 31))
    past.store([LoggedLine(past.wall, "rollback", "", round=1, fields={"step": 10})])
    past.recover(1, step=30)
    past.trained(2, range(11, 61))
    assert past.model().incidents[0].is_open
    assert past.model().incidents[0].is_rolled_back


@pytest.mark.parametrize(
    ("reason", "completes_training", "is_continued"),
    [
        ("completed", False, True),
        ("done", True, False),
        ("completed", None, False),
        ("completed after step 10 (exit_interval=10)", None, True),
    ],
)
def test_only_a_completed_training_is_left_out_of_the_next_job(reason, completes_training, is_continued):
    job = Branches()
    job.train(0, 10)
    job.requeue()
    job.attempts[0].add(AttemptEnded(job.at, 0, reason, completes_training))
    job.train(10, 12)
    assert (job.model().began == START) == is_continued


@pytest.mark.parametrize(("ckpt_step", "lost_steps"), [(20, None), (10, 30)])
def test_the_steps_that_ckpt_step_gives_up_are_not_charged_to_an_earlier_kill(tmp_path, ckpt_step, lost_steps):
    killed = running(tmp_path / "attempt-1")
    killed.trained(0, range(1, 51))
    killed.read()
    past = running(tmp_path, killed.wall + 100, attempt=2)
    past.store([LoggedLine(past.wall, "rollback", "", fields={"step": ckpt_step})])
    past.trained(0, range(21, 61))
    (incident,) = past.model().incidents
    assert incident.lost_steps == lost_steps
    assert incident.is_open == (lost_steps is None)
    assert ("rollback" in incident_cost(incident)) == (lost_steps is None)
