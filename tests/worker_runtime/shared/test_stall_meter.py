"""Which long steps count as stalls, for a `Round` whose clocks the test advances."""

import random
from contextlib import nullcontext

import pytest

from perdure.worker_runtime.rank.heartbeats import sections, stall_meter
from perdure.worker_runtime.shared.beat_page import W_COLLECTING, W_IRREGULAR, W_LOADING, W_STALLED, W_WAITED

from .timed_rank import Rank


class Trainer(Rank):
    def __init__(self, monkeypatch):
        super().__init__(monkeypatch)
        self.step = self.cpu_ns = 0
        monkeypatch.setattr(stall_meter, "thread_time_ns", lambda: self.cpu_ns)

    def spends(self, seconds, word=None, cpu=0.0):
        self.passes(int(seconds * 1e6), word)
        self.cpu_ns += int(cpu * seconds * 1e9)

    def trains(self, steps, step_s=0.05, cpu=1.0, within=nullcontext):
        for _ in range(steps):
            with within():
                self.spends(step_s, cpu=cpu)
            self.step += 1
            self.round.ping(self.step)

    def section(self, name):
        return sections.Section(self.page.words, 5, name)

    @property
    def stalled_s(self):
        return self.page.words[W_STALLED] / 1e9


@pytest.fixture
def rank(monkeypatch):
    rank = Trainer(monkeypatch)
    yield rank
    rank.page.close()


@pytest.mark.parametrize(("step_s", "stall_s"), [(0.005, 0.3), (0.05, 12.0), (1.0, 0.5), (20.0, 8.0), (1.0, 600.0)])
def test_each_stall_counts_once(rank, step_s, stall_s):
    for _ in range(3):
        rank.trains(100, step_s)
        rank.spends(stall_s)
    rank.trains(1, step_s)
    assert rank.stalled_s == pytest.approx(3 * stall_s, abs=1e-3)
    rank.trains(100, step_s)
    assert (rank.stalled_s, rank.page.words[W_IRREGULAR] / 1e9) == pytest.approx((3 * stall_s,) * 2, abs=1e-3)


@pytest.mark.parametrize(
    ("seconds", "word", "cpu", "is_stall"),
    [
        pytest.param(5.0, None, 1.0, False, id="evaluation"),
        pytest.param(5.0, None, 0.2, False, id="evaluation on a busy machine"),
        pytest.param(90.0, W_LOADING, 0.5, False, id="long evaluation with a loader"),
        pytest.param(90.0, None, 1.0, True, id="long spinning"),
        pytest.param(5.0, W_WAITED, 1.0, True, id="spinning in a collective"),
        pytest.param(5.0, W_LOADING, 0.0, True, id="starved loader"),
        pytest.param(5.0, W_COLLECTING, 1.0, True, id="garbage collection"),
    ],
)
def test_undeclared_time_is_work_only_if_the_rank_computes(rank, seconds, word, cpu, is_stall):
    rank.trains(30)
    rank.spends(seconds, word, cpu)
    rank.trains(30)
    assert rank.stalled_s == pytest.approx(seconds * is_stall)


def test_a_wait_that_the_gpu_reports_one_step_late_is_a_stall(rank):
    rank.trains(20, 0.5)
    rank.spends(5.0, cpu=1.0)
    rank.trains(1, 0.5)
    rank.page.words[W_WAITED] += 5 * 10**9
    rank.trains(20, 0.5)
    assert rank.stalled_s == pytest.approx(5.0)


@pytest.mark.parametrize("word", [None, W_WAITED])
@pytest.mark.parametrize("how", ["pause", "evaluation"])
def test_declared_work_is_no_stall(rank, how, word):
    rank.trains(30)
    with rank.round.pause(max=99) if how == "pause" else rank.section(how):
        rank.spends(0.01)
        rank.spends(4.0, word)
    rank.trains(30)
    assert rank.stalled_s == 0


def test_a_stall_beside_nested_pauses_counts(rank):
    rank.trains(30)
    with rank.round.pause(max=99), rank.round.pause(max=9):
        rank.spends(4.0)
    rank.spends(3.0)
    rank.trains(30)
    assert rank.stalled_s == pytest.approx(3.0)


def test_a_section_of_every_step_does_not_excuse_a_stall(rank):
    forward = rank.section("forward")
    rank.trains(30, within=lambda: forward)
    with forward:
        rank.spends(3.0)
    rank.trains(30, within=lambda: forward)
    assert rank.stalled_s == pytest.approx(3.0)


def test_a_lasting_change_of_speed_is_no_stall(rank):
    for step_s in (0.05, 1.0, 3.0, 1.0, 0.05):
        rank.trains(40, step_s, cpu=0.0)
    assert rank.stalled_s == 0


def test_varying_steps_and_epochs_are_no_stalls(rank):
    chance = random.Random(0)
    for step in range(500):
        rank.step = step % 50
        rank.trains(1, chance.uniform(0.5, 3.0))
    assert rank.stalled_s == 0
