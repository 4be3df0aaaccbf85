"""A late step that runs forward passes without gradients gets an evaluation's timeout, once."""

import importlib
import threading
from time import monotonic_ns

import pytest
import torch
from torch.nn.modules.module import _global_forward_pre_hooks as hooks

from perdure.protocol.config.timeout_advice import advice_for
from perdure.protocol.settings import Settings
from perdure.worker_runtime.agent.machine.hang import Limits, check_hang, progress_of
from perdure.worker_runtime.collectives.hooks import COMPILER_RULES, exclude_from_compile
from perdure.worker_runtime.rank.heartbeats import sampling
from perdure.worker_runtime.shared.beat_page import W_AUTO, W_COMPILED, W_DEPTH, W_PAUSE_MAX, W_PING, BeatPage

from ...mentions import Mentions

SETTINGS = Settings()


def forward():
    torch.nn.Tanh()(torch.ones(1))


class Rank:
    def __init__(self):
        self.page = BeatPage.create()
        self.page.begin_round(0, SETTINGS)
        self.now = monotonic_ns()
        self.watch = sampling.SamplingWatch(self.page.words)
        self.watch.begin()
        self.ping()

    def ping(self):
        self.page.words[W_PING] = self.now

    def run(self, seconds, work=forward):
        """Return the agent's view after that time."""
        for _ in range(seconds):
            self.now += 10**9
            self.page.words[W_AUTO] = self.now
            self.watch.poll(SETTINGS)
            work()
        return check_hang(progress_of(self.page.read()), self.now / 1e9, Limits(SETTINGS), with_ping=True)


@pytest.fixture
def rank(monkeypatch):
    rank = Rank()
    monkeypatch.setattr(sampling, "monotonic_ns", lambda: rank.now)
    yield rank
    rank.watch.end()
    rank.page.close()
    assert not hooks


@pytest.mark.parametrize("has_compiled", [False, True])
@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
def test_each_step_is_extended_once(rank, mode, has_compiled):
    rank.page.words[W_COMPILED] = has_compiled
    for _ in range(2):
        rank.ping()
        with mode():
            within = rank.run(650)
            beyond = rank.run(70)
        assert (within.soft, within.hard, beyond.soft, beyond.hard) == (False, False, True, False)
        assert advice_for(beyond.timeout) == Mentions("loop.evaluating()", "eval=SECONDS")


@pytest.mark.parametrize("has_compiled", [False, True])
def test_the_next_step_has_the_usual_timeout_and_no_hook_until_it_is_late(rank, has_compiled):
    rank.page.words[W_COMPILED] = has_compiled
    with torch.no_grad():
        rank.run(100)
    rank.ping()
    rank.run(44)
    assert not hooks
    assert rank.run(17).soft
    assert bool(hooks) != has_compiled


def test_neither_a_wait_without_gradients_nor_another_thread_counts(rank):
    def sample_in_thread():
        thread = threading.Thread(target=torch.no_grad()(forward))
        thread.start()
        thread.join()

    with torch.no_grad():
        assert rank.run(61, sample_in_thread).soft


@pytest.mark.parametrize("word", [W_DEPTH, W_PAUSE_MAX])
def test_a_section_or_a_pause_keeps_its_timeout(rank, word):
    rank.page.words[word] = 1
    with torch.no_grad():
        rank.run(100)
    assert rank.page.read().pause_until_ns == 0


def test_an_interrupt_ends_the_extension(rank):
    with torch.no_grad():
        rank.run(100)
        rank.watch.end()
        assert rank.run(5).soft


@pytest.mark.slow
def test_the_first_compilation_can_trace_the_hook(rank):
    exclude_from_compile(importlib.import_module(COMPILER_RULES))
    rank.run(50)
    assert hooks
    model = torch.nn.Linear(1, 1)
    with torch.no_grad():
        torch.compile(lambda rows: model(rows) + 1, backend="eager", fullgraph=True)(torch.ones(1))
