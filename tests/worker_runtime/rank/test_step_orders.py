"""A rank applies an operator's order at the agreed step, and at no other."""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from queue import SimpleQueue
from threading import Event, current_thread

import pytest

from perdure.protocol.checkpoints import Resume, SaveId
from perdure.protocol.control.rank_orders import RankOrders, StepOrder, StepQuestion
from perdure.protocol.settings import Settings
from perdure.worker_runtime.rank.commands.step_orders import StepOrders
from perdure.worker_runtime.rank.interrupts.interrupt import FunctionCall

DEADLINE_S = 120


class Rank:
    def __init__(self, save="/old"):
        self.answers = SimpleQueue()
        self.call = FunctionCall(0, lambda *_: None, lambda: None, lambda: -1)
        self.orders = StepOrders(self.call, Settings(save=str(save)), 0, self.answers.put)

    def reach(self, step):
        self.orders.reach(step, lambda max: nullcontext(), asks_due=True)
        return self.orders.is_requested(step)

    def ask(self, *question, **fields):
        self.orders.obey(RankOrders(0, question=StepQuestion(1, *map(str, question), **fields)))
        return self.answers.get(timeout=DEADLINE_S)


def test_a_rank_that_has_answered_waits_at_its_next_step_for_the_order():
    rank, waits = Rank(), Event()
    rank.reach(7)
    assert rank.ask().step == 7
    assert not rank.reach(7), "a repeated call must not wait"

    @contextmanager
    def pause(max):
        waits.set()
        yield

    with ThreadPoolExecutor(1) as trainer:
        reaching = trainer.submit(rank.orders.reach, 8, pause)
        assert waits.wait(DEADLINE_S)
        rank.orders.obey(RankOrders(0, order=StepOrder(1, 8, saves=True)))
        reaching.result(DEADLINE_S)
    assert [rank.reach(step) for step in (8, 8, 9)] == [True, True, False]


def test_timeouts_change_at_once_and_intervals_at_the_step():
    rank, values = Rank(), {"save": "/new", "save_interval": 3}
    orders = RankOrders(0, values | {"soft_timeout": 5.0}, order=StepOrder(1, 8, True, values))
    rank.orders.obey(orders)
    assert not rank.reach(7)
    assert rank.orders.settings == Settings(save="/old", soft_timeout=5.0)
    assert [rank.orders.directory_of(step) for step in (7, 8)] == ["/old", "/new"], "a rescue may precede the step"
    assert rank.reach(10), "the trainer may ask only every few steps"
    assert rank.orders.settings == Settings(soft_timeout=5.0, **values)
    rank.orders.obey(orders)
    assert not rank.reach(11)


def test_a_postponed_request_moves_to_the_next_step():
    rank = Rank()
    rank.orders.obey(RankOrders(0, order=StepOrder(1, 8, saves=True)))
    assert rank.reach(8)
    rank.orders.postpone(8)
    assert [rank.reach(step) for step in (9, 10)] == [True, False]


def test_a_new_directory_gets_the_files_on_which_a_resume_depends(tmp_path):
    names = {".perdure-random/function0-rank3.json", ".perdure-changes/function0-rank0.json", "first-training.json"}
    names.add(".perdure-run/function0-4d-1-a/b.json")
    for name in (*names, "iter_0000001/manifest.json", ".perdure-training.json"):
        (tmp_path / "old" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "old" / name).write_text(name)
    (tmp_path / "link").symlink_to(tmp_path)
    rank, new = Rank(tmp_path / "old"), tmp_path / "new"
    rank.reach(1)
    answer = rank.ask(tmp_path / "link" / "new")
    assert (answer.objection, answer.real_path) == ("", os.path.realpath(new))
    assert {path.read_text() for path in new.rglob("*") if path.is_file()} == names
    assert not rank.reach(2), "the check must not hold the trainer"


@pytest.mark.parametrize("name", ["iter_0000001", ".perdure-training.json", ".perdure-owner-x", "MOVED"])
def test_a_directory_of_a_training_is_refused(tmp_path, name):
    (tmp_path / name).touch()
    rank = Rank()
    rank.reach(1)
    assert "choose an empty or new directory" in rank.ask(tmp_path).objection


@pytest.mark.parametrize("name", ["old/iter_0000100", "old/a/b", "link/new"])
def test_a_directory_inside_the_former_one_is_refused(tmp_path, name):
    (tmp_path / "old").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "old")
    rank = Rank(tmp_path / "old")
    rank.reach(1)
    assert "would be deleted with it" in rank.ask(tmp_path / name).objection
    assert not os.listdir(tmp_path / "old")


def test_a_directory_is_refused_if_it_is_too_small_or_the_setup_is_running(tmp_path):
    assert "has not begun" in Rank().ask(tmp_path).objection
    rank = Rank()
    rank.reach(1)
    assert "the last checkpoint took" in rank.ask(tmp_path, needed_bytes=1 << 60).objection


def test_a_trainer_that_only_asks_whether_to_stop_shows_that_it_has_finished_a_step():
    rank = Rank()
    rank.call.stop.passed = 11
    assert rank.ask(after_step=10).number == 1


def test_a_verification_ends_without_an_answer_once_its_question_is_withdrawn():
    rank = Rank()
    checks = SimpleQueue()

    def verify_share(checkpoint, is_wanted):
        was_wanted = is_wanted()
        orders.obey(RankOrders(0))
        checks.put((was_wanted, is_wanted(), current_thread()))
        return ""

    orders = StepOrders(rank.call, Settings(), send=rank.answers.put, verify_share=verify_share)
    orders.obey(RankOrders(0, question=StepQuestion(1, verifies=Resume(SaveId(10, 1, 0), 1))))
    *wanted, thread = checks.get(timeout=DEADLINE_S)
    thread.join(DEADLINE_S)
    assert (wanted, rank.answers.empty()) == ([True, False], True)
