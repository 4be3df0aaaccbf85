"""The model of a whole training, which `perdure jobs` and `perdure report --training` show.

    for attempts in group_by_training(jobs):  # controller/model/lineage.py
        account = Training(attempts).account(since)

It is the model of one job that has all these attempts, so a job's losses are the same as in `perdure inspect`.
"""

import copy
import datetime
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby
from math import inf
from pathlib import Path

from msgspec.structs import replace

from ..history.attempt import AttemptHistory
from .abandoned import AbandonedSteps
from .account import Account, Ledger
from .build import latest_step, model_of, script_and_save
from .timeline import Timeline
from .types import JobModel


@dataclass(frozen=True, slots=True)
class TrainingJob:
    """Consecutive attempts of a training in one run directory."""

    run_dir: Path
    attempts: Sequence[AttemptHistory]

    @property
    def name(self) -> str:
        return self.attempts[-1].header.job

    @property
    def began(self) -> float:
        return self.attempts[0].began

    @property
    def until(self) -> float:
        return self.attempts[-1].alive_at


class Training:
    """The jobs and the account of one training. attempts: all of its attempts, oldest first."""

    def __init__(self, attempts: Sequence[AttemptHistory]) -> None:
        self.attempts = attempts
        by_run_dir = groupby(attempts, lambda attempt: attempt.run_dir)
        self.jobs = [TrainingJob(run_dir, list(members)) for run_dir, members in by_run_dir]
        self.began = attempts[0].began
        self.until = attempts[-1].alive_at
        self.script, self.save = script_and_save(attempts)
        self._numbered = [_with_number(attempt, number) for number, attempt in enumerate(attempts, 1)]
        self._abandoned = AbandonedSteps(self._numbered)
        self._ledger = Ledger()
        self._timeline = Timeline(self._numbered, self._abandoned, self._ledger)
        self.step = latest_step(self._numbered, self._abandoned)

    def account(self, since: float | None = None, until: float = inf) -> Account:
        """Return the account of a period, which may begin or end within a job."""
        since = -inf if since is None else since
        is_timed = self._timeline.goodput.ratio is not None
        return Account(self._ledger.steps(since, until), self._ledger.gpu_hours(since, until) if is_timed else None)

    def weeks(self) -> dict[datetime.date, Account]:
        """Return the account of each week of the training, by its Monday in local time."""
        first = datetime.date.fromtimestamp(self.began)
        monday = first - datetime.timedelta(days=first.weekday())
        weeks: dict[datetime.date, Account] = {}
        while _midnight(monday) <= self.until:
            following = monday + datetime.timedelta(weeks=1)
            weeks[monday] = self.account(_midnight(monday), _midnight(following))
            monday = following
        return weeks

    def model(self, now: float) -> JobModel:
        """Return the training as one job. Its attempt N is `attempts[N - 1]`."""
        return model_of(self._numbered, self._abandoned, self._timeline, now)


def _with_number(attempt: AttemptHistory, number: int) -> AttemptHistory:
    numbered = copy.copy(attempt)
    numbered.header = replace(attempt.header, attempt=number)
    return numbered


def _midnight(day: datetime.date) -> float:
    return datetime.datetime.combine(day, datetime.time()).timestamp()
