"""Simulates the step times of synchronous training, in which every rank waits for the slowest one."""

from __future__ import annotations

import random
from collections.abc import Mapping
from typing import Any

from perdure.controller.core.state.events import StragglersSearched
from perdure.controller.core.stragglers.search import StragglerDetector
from perdure.protocol.names import AgentName
from perdure.protocol.reports.step_times import StepTimes
from perdure.protocol.settings import OFF, Settings

from ..harness import CoreHarness

INTERVAL_S = 30.0
STEPS = 30
"""Steps per interval. A step of a healthy rank takes 1 s."""


class TrainingRanks:
    """Simulated ranks that report to a `StragglerDetector`.

    layout: number of ranks on each agent.
    noise: relative standard deviation of the step time.
    stages: pipeline stage by rank.
    """

    def __init__(
        self, *layout: int, noise: float = 0.03, seed: int = 0, stages: Mapping[int, int] | None = None, **knobs: Any
    ) -> None:
        settings = Settings(**{"granularity": "rank", "straggler_report_time_interval": OFF, **knobs})
        self.core = CoreHarness(layout, settings).form()
        self.layout = layout
        self.search = StragglerDetector()
        self.found: list[StragglersSearched] = []
        self.step = 0
        self._stages = stages or {}
        self._noise, self._random = noise, random.Random(seed)
        size = sum(layout)
        self._at, self._waited, self._loaded = [0.0] * size, [0.0] * size, [0.0] * size
        self._irregular = [0.0] * size
        self._sections = [(0.0, 0.0)] * size

    def train(
        self, samples: int, slower: Mapping[int, float] | None = None, *, all_ranks: float = 1.0, loading: float = 0.0
    ) -> list[StragglersSearched]:
        """Train for `samples` intervals and return the events that the detector produced.

        slower: slowdown factor by rank.
        all_ranks: slowdown factor for every rank.
        loading: fraction of the extra time spent in the data loader.
        """
        events: list[StragglersSearched] = []
        for _ in range(samples):
            events += self._pass_interval(slower or {}, all_ranks, loading)
        self.found += events
        return events

    def delay(self, rank: int, seconds: float) -> None:
        """Let all other ranks wait once for `rank`, as for a stall or an evaluation."""
        self._irregular[rank] += seconds
        for each in range(len(self._at)):
            self._at[each] += seconds
            self._waited[each] += seconds * (each != rank)

    def stall(self, samples: int) -> None:
        """Send heartbeats while no rank advances."""
        for _ in range(samples):
            self.core.now += INTERVAL_S
            for number in range(len(self.layout)):
                self._beat(number)

    def _pass_interval(self, slower: Mapping[int, float], common: float, loading: float) -> list[StragglersSearched]:
        usual = [common * self._random.gauss(1.0, self._noise / STEPS**0.5) for _ in self._at]
        work = [STEPS * each * slower.get(rank, 1.0) for rank, each in enumerate(usual)]
        self.step += STEPS
        self.core.now += INTERVAL_S
        for rank, each in enumerate(work):
            extra = each * (1 - 1 / slower.get(rank, 1.0))
            self._at[rank] += max(work)
            self._waited[rank] += max(work) - each
            self._loaded[rank] += extra * loading
            setup, step = self._sections[rank]
            self._sections[rank] = setup, step + each - extra * loading
        events = [self._beat(number) for number in range(len(self.layout))]
        return [each for each in events if each is not None]

    def _beat(self, number: int) -> StragglersSearched | None:
        first = sum(self.layout[:number])
        times = tuple(self._times(index, first + index) for index in range(self.layout[number]))
        sought = self.search.receive(self.core.state, AgentName(f"n{number}"), times, self.core.now)
        if sought is not None:
            self.core.do(sought)
        return sought

    def _times(self, index: int, rank: int) -> StepTimes:
        spent = (self._at[rank], self._waited[rank], self._loaded[rank], 0.0)
        at, waited, loaded, collected = (int(1e6 * each) for each in spent)
        sections = tuple(int(1e6 * each) for each in self._sections[rank])
        stage, irregular = self._stages.get(rank, 0), int(1e6 * self._irregular[rank])
        return StepTimes(index, self.core.index, self.step, at, waited, loaded, collected, sections, stage, irregular)

    def stragglers(self) -> list[int]:
        """Return the stragglers at the latest sample."""
        return sorted(self.core.state.round.stragglers.found)
