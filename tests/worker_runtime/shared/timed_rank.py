"""A rank that records the times of its steps."""

from types import SimpleNamespace
from typing import Any

import pytest

from perdure.protocol.reports.step_times import StepTimes
from perdure.protocol.settings import Settings
from perdure.worker_runtime.rank import round as rounds
from perdure.worker_runtime.rank.heartbeats import sections
from perdure.worker_runtime.rank.interrupts.interrupt import FunctionCall
from perdure.worker_runtime.shared.beat_page import BeatPage
from perdure.worker_runtime.shared.step_times import step_times


class Rank:
    """A `Round` on a heartbeat page, with a manually advanced clock. Times are in microseconds."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 7_000_000
        monkeypatch.setattr(rounds, "monotonic_ns", lambda: 1000 * self.now)
        monkeypatch.setattr(sections, "monotonic_ns", lambda: 1000 * self.now)
        self.page = BeatPage.create()
        self.page.begin_round(3, Settings())
        abort: Any = SimpleNamespace(quick=True, has_ended_waits=False)
        nowhere: Any = None
        self.round = rounds.Round(
            FunctionCall(3, abort, lambda: None),
            self.page.words,
            rank=0,
            world_size=1,
            local_rank=0,
            local_world_size=1,
            checkpoints=SimpleNamespace(check_optimizers=lambda: None),
            results=nowhere,
        )

    def passes(self, time: int, word: int | None = None) -> None:
        """Advance the clock, and add the time to the page's total at the index `word`."""
        self.now += time
        if word is not None:
            self.page.words[word] += 1000 * time

    @property
    def times(self) -> StepTimes | None:
        return step_times(self.page.words, 5)
