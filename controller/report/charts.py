"""The geometry of the report's charts, which the templates draw as SVG. A job's charts share one time axis.

Whatever is too dense for the chart's width is merged, so a chart's size does not depend on the job's size or age.
"""

import datetime
import math
import time
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import groupby, pairwise
from statistics import fmean, median_low

from msgspec.structs import replace

from ..history.records import RankTimes
from ..model.account import Account
from ..model.types import PART_LABELS, AnyPart, JobModel, Part

WIDTH, LEFT, RIGHT = 1100, 104, 1088
"""The width of a chart, and the x coordinates of the job's start and end."""
TOP, BOTTOM = 14, 250
"""The y coordinates of the highest and lowest step."""

MARKER_WIDTH = 30
STRIP_HEIGHT = 20
RECENT = 8
MAX_DOTS = 60
"""More checkpoints than this would hide the curve, and are drawn only in their lanes."""

HEAT_LEVELS = (0.9, 1.1, 1.25, 1.5, 2.0, 3.0)
"""The multiples of the median work time at which the heat map's colour changes."""

_DAY_S = 86_400
_TICKS_S = (1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10_800, 21_600, 43_200, _DAY_S)
_TRAINING = (Part.PRODUCTIVE, Part.RECOMPUTED, Part.ABANDONED, Part.UNKNOWN)

Label = tuple[float, str]
"""A position on an axis, and its text."""


class TimeAxis:
    def __init__(self, began: float, until: float) -> None:
        self.began = began
        self.span_s = max(until - began, 0.001)

    def x(self, at: float) -> float:
        return round(LEFT + (RIGHT - LEFT) * min(max((at - self.began) / self.span_s, 0.0), 1.0), 1)

    def ticks(self) -> list[Label]:
        """Return at most ten labels, at round local times."""
        least_s = self.span_s / 9
        step_s = next((each for each in _TICKS_S if each >= least_s), math.ceil(least_s / _DAY_S) * _DAY_S)
        form = "%H:%M:%S" if step_s < 60 else "%H:%M" if self.span_s < _DAY_S else "%b %d %H:%M"
        form = "%b %d" if step_s >= _DAY_S else form
        offset_s = time.localtime(self.began).tm_gmtoff
        first = math.ceil((self.began + offset_s) / step_s) * step_s - offset_s
        times = range(first, math.floor(self.began + self.span_s) + 1, step_s)
        return [(self.x(at), time.strftime(form, time.localtime(at))) for at in times]


def _round_step(span: int, count: int) -> int:
    """Return 1, 2 or 5 times a power of ten, so that `span` has at most `count` such steps."""
    power = 10 ** max(len(str(span // count)) - 1, 0)
    return next(power * factor for factor in (1, 2, 5, 10) if power * factor * count >= span)


def _box(left: float, right: float, top: float, bottom: float) -> str:
    return f"M{left:g} {top:.1f}H{right:g}V{bottom:.1f}H{left:g}z"


def _since(model: JobModel, began: float) -> JobModel:
    """Return `model` without the pings, rollbacks, checkpoints and failovers before `began`."""
    return replace(
        model,
        progress=tuple(each for each in model.progress if each.at >= began),
        rollbacks=tuple(each for each in model.rollbacks if each.at >= began and model.progress),
        checkpoints=tuple(each for each in model.checkpoints if each.at and each.at >= began),
        failovers=tuple(at for at in model.failovers if at >= began),
    )


def recent_axis(model: JobModel) -> TimeAxis | None:
    """Return an axis for the last RECENT incidents, if the job has so many that their lost steps are not visible."""
    if len(model.incidents) <= 3 * RECENT or not model.progress:
        return None
    began = model.incidents[-RECENT - 1].began
    return TimeAxis(min((each.at for each in model.progress if each.at > began), default=began), model.until)


class ProgressChart:
    """Step against time, with lanes below it for faults, checkpoints and what the time was spent on."""

    def __init__(self, model: JobModel, axis: TimeAxis) -> None:
        self._model = model = _since(model, axis.began)
        self.axis = axis
        self._x = axis.x
        steps = [point.step for point in model.progress] or [0]
        steps += (step for each in model.rollbacks for step in (each.from_step, each.to_step))
        self._tick = _round_step(max(max(steps) - min(steps), 1), 6)
        self._low = min(steps) // self._tick * self._tick
        self._high = max(*steps, self._low + self._tick)
        self.bottom = BOTTOM if model.progress else 60

    def _y(self, step: int) -> float:
        return round(BOTTOM - (BOTTOM - TOP) * (step - self._low) / (self._high - self._low), 1)

    def ticks(self) -> list[Label]:
        steps = range(self._low, self._high + 1, self._tick) if self._model.progress else ()
        return [(self._y(step), f"{step:,}") for step in steps]

    def curve(self) -> str:
        rounds = groupby(self._model.progress, lambda point: (point.attempt, point.round))
        # `h0` makes a round with one ping visible.
        return "".join(f"M{'L'.join(f'{self._x(p.at)} {self._y(p.step)}' for p in points)}h0" for _, points in rounds)

    def restarts(self) -> str:
        """Return a path across each restart, at the step that training had reached."""
        return "".join(
            f"M{self._x(old.at)} {self._y(old.step)}H{self._x(new.at)}"
            for old, new in pairwise(self._model.progress)
            if (old.attempt, old.round) != (new.attempt, new.round)
        )

    def steps_back(self, *, is_requested: bool) -> str:
        """Return a path from each reached step down to the resumed one, either for rollbacks or for faults."""
        return "".join(
            f"M{self._x(each.at)} {self._y(each.from_step)}V{self._y(each.to_step)}"
            for each in self._model.rollbacks
            if each.is_requested == is_requested
        )

    def dots(self) -> list[tuple[float, float, int]]:
        """Return the position and step of each durable checkpoint, if there are few."""
        saved = [(each.at, each.step) for each in self._model.checkpoints if each.tier == "durable" and each.at]
        dots = [(self._x(at), self._y(step), step) for at, step in saved if self._low <= step <= self._high]
        return dots if len(dots) <= MAX_DOTS and self._model.progress else []

    def checkpoints(self, tier: str) -> str:
        places = {round(self._x(each.at)) for each in self._model.checkpoints if each.tier == tier and each.at}
        return "".join(f"M{x} 0v10" for x in sorted(places))

    def failovers(self) -> list[float]:
        return sorted({round(self._x(at)) for at in self._model.failovers})

    def faults(self) -> list[tuple[float, list[int]]]:
        """Return the markers that do not overlap, each with the indices of its incidents."""
        markers: list[tuple[float, list[int]]] = []
        incidents = enumerate(self._model.incidents)
        for x, index in sorted((self._x(each.began), i) for i, each in incidents if each.began >= self.axis.began):
            if not markers or x - markers[-1][0] >= MARKER_WIDTH:
                markers.append((x, []))
            markers[-1][1].append(index)
        return markers

    def strip(self) -> dict[AnyPart, str]:
        """Return a path for each part. Parts that share a column are stacked by their share of its time."""
        spans = [span for span in self._model.goodput.spans if span.until > self.axis.began]
        width = 1 if len(spans) < 200 else 8
        scale = (RIGHT - LEFT) / self.axis.span_s
        columns: dict[int, dict[AnyPart, float]] = defaultdict(lambda: dict.fromkeys(PART_LABELS, 0.0))
        for span in spans:
            left, right = (max(at - self.axis.began, 0.0) * scale / width for at in (span.began, span.until))
            for column in range(math.floor(left), min(math.ceil(right), (RIGHT - LEFT) // width)):
                columns[column][span.part] += min(right, column + 1) - max(left, column)
        paths: dict[AnyPart, str] = defaultdict(str)
        for shares, run in groupby(sorted(columns), lambda each: [round(s, 3) for s in columns[each].values()]):
            places = list(run)
            bottom = float(STRIP_HEIGHT)
            for part, share in zip(PART_LABELS, shares, strict=True):
                if share:
                    top = bottom - share * STRIP_HEIGHT
                    paths[part] += _box(LEFT + places[0] * width, LEFT + (places[-1] + 1) * width, top, bottom)
                    bottom = top
        return paths


@dataclass(frozen=True, slots=True)
class WeekBar:
    """One week's column. boxes: the path of each cause. is_labelled: its texts fit beside those of its neighbours."""

    monday: datetime.date
    account: Account
    x: float
    top: float
    boxes: dict[AnyPart, str]
    is_labelled: bool


class WeekChart:
    """The lost GPU-hours of each week, stacked by cause."""

    TOP = 26
    LABEL_WIDTH = 58
    MAX_BAR_WIDTH = 84

    def __init__(self, weeks: Mapping[datetime.date, Account]) -> None:
        self._weeks = weeks
        self._high = max(account.lost_hours for account in weeks.values()) or 1.0
        power = 10.0 ** math.floor(math.log10(self._high / 5))
        self._tick = next(power * factor for factor in (1, 2, 5, 10) if power * factor * 6 >= self._high)

    def _y(self, hours: float) -> float:
        return round(BOTTOM - (BOTTOM - self.TOP) * hours / self._high, 1)

    def ticks(self) -> list[Label]:
        values = (self._tick * place for place in range(int(self._high / self._tick) + 1))
        return [(self._y(value), f"{value:,.10g}") for value in values]

    def bars(self) -> Iterator[WeekBar]:
        width = (RIGHT - LEFT) / len(self._weeks)
        half = min(width * 0.7, self.MAX_BAR_WIDTH) / 2
        every = math.ceil(self.LABEL_WIDTH / width)
        for place, (monday, account) in enumerate(self._weeks.items()):
            x = round(LEFT + (place + 0.5) * width, 1)
            boxes: dict[AnyPart, str] = {}
            below = 0.0
            for part, hours in account.losses.items():
                if hours > 0:
                    boxes[part] = _box(x - half, x + half, self._y(below + hours), self._y(below))
                    below += hours
            is_labelled = (len(self._weeks) - 1 - place) % every == 0
            yield WeekBar(monday, account, x, self._y(below), boxes, is_labelled)


@dataclass(frozen=True, slots=True)
class HeatRow:
    """A rank, or a group of consecutive ranks, with its work time over the whole job."""

    name: str
    top: float
    height: float
    mean_s: float
    highest_s: float


class HeatMap:
    """Work time by rank and time, coloured by its ratio to the median of the whole map. It needs one known value."""

    def __init__(self, model: JobModel, axis: TimeAxis) -> None:
        self._model = model
        self._x = axis.x
        self._columns = sorted(model.heat_map, key=lambda column: column.at)
        self.median_s = median_low(value for column in self._columns for value in column.work_s if value)
        self.group = max(column.width for column in self._columns)
        self._ranks = max(column.width * len(column.work_s) for column in self._columns)
        if self._ranks - self.group < model.world_size < self._ranks:  # the last group is not full
            self._ranks = model.world_size
        self.height = min(max(math.ceil(self._ranks / self.group) * 24, 48), 384)

    def _y(self, rank: float) -> float:
        return round(self.height * min(rank / self._ranks, 1.0), 1)

    def ticks(self) -> list[Label]:
        step = 1 if self._ranks <= 16 else _round_step(self._ranks, 10)
        return [(self._y(rank + 0.5), f"rank {rank:,}") for rank in range(0, self._ranks, step)]

    def cells(self) -> dict[int, str]:
        """Return a path for each colour. A sample stands for the time since the previous one."""
        paths: dict[int, list[str]] = defaultdict(list)
        left = self._x(self._model.progress[0].at if self._model.progress else self._model.began)
        for column in self._columns:
            right = self._x(column.at)
            for level, first, end in self._runs(column):
                paths[level].append(_box(max(min(left, right - 2), LEFT), right, self._y(first), self._y(end)))
            left = right
        return {level: "".join(paths[level]) for level in sorted(paths)}

    def _runs(self, column: RankTimes) -> Iterator[tuple[int, int, int]]:
        rank = 0
        for level, run in groupby(bisect_right(HEAT_LEVELS, s / self.median_s) if s else None for s in column.work_s):
            first = rank
            rank += column.width * len(list(run))
            if level is not None:
                yield level, first, rank

    def pauses(self) -> str:
        """Return a path that covers the longer periods without training."""
        runs = groupby(self._model.goodput.spans, lambda span: span.part in _TRAINING)
        spans = (list(run) for is_training, run in runs if not is_training)
        edges = ((self._x(run[0].began), self._x(run[-1].until)) for run in spans)
        return "".join(_box(left, right, 0, self.height) for left, right in edges if right - left >= 3)

    def rows(self) -> list[HeatRow]:
        values: dict[int, list[float]] = defaultdict(list)
        for column in self._columns:
            for place, work_s in enumerate(column.work_s):
                if work_s:
                    values[place * column.width // self.group * self.group].append(work_s)
        return [self._row(first, each) for first, each in sorted(values.items())]

    def slowest(self) -> list[tuple[str, float]]:
        """Return up to three rows that are clearly slower than the median row, each with its ratio to that row."""
        rows = sorted(self.rows(), key=lambda row: -row.mean_s)
        usual_s = median_low(row.mean_s for row in rows)
        return [(row.name, row.mean_s / usual_s) for row in rows[:3] if row.mean_s >= usual_s * HEAT_LEVELS[2]]

    def _row(self, first: int, known: list[float]) -> HeatRow:
        last = min(first + self.group, self._ranks) - 1
        name = f"rank {first:,}" if last <= first else f"ranks {first:,} to {last:,}"
        return HeatRow(name, self._y(first), round(self._y(last + 1) - self._y(first), 1), fmean(known), max(known))
