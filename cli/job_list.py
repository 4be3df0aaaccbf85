"""Finds run directories and summarizes their jobs, for `perdure jobs` and `perdure report --training`."""

import math
import os
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from ..controller.history.attempt import AttemptHistory
from ..controller.history.reader import HistoryReader
from ..controller.history.records import HistoryError
from ..controller.model.build import build_model
from ..controller.model.training import Training
from ..controller.model.types import SEVERITY, HealthState, JobModel
from ..protocol.host.directory_trial import within
from ..protocol.host.notes import described
from ..protocol.run_files.verdict import JobEnd
from .job_selection import RUNS, is_run_dir
from .launch.private_runs import locate, moved_parents
from .node_list import JobNodes, read_nodes

READ_TIMEOUT_S = 60.0
"""The time for reading one run directory, whose file system may be frozen."""


class ListedJob(msgspec.Struct, frozen=True, kw_only=True):
    """One run directory. The field names are keys of `perdure jobs --json`, and None means unknown."""

    run_dir: str
    job: str | None = None
    health: HealthState | None = None
    severity: int | None = None
    reasons: tuple[str, ...] = ()
    exit_code: int | None = None
    stopped_early: bool = False
    began: float | None = None
    wall_s: float | None = None
    step: int | None = None
    world_size: int | None = None
    goodput: float | None = None
    incident_count: int | None = None
    failed_nodes: dict[str, int] = {}
    """The number of faults that each node may have caused."""
    error: str | None = None
    """Why the history could not be read, or where it is damaged."""


class FoundJob(NamedTuple):
    listed: ListedJob
    nodes: JobNodes = JobNodes()
    attempts: Sequence[AttemptHistory] = ()


def with_moved(directories: list[Path]) -> list[Path]:
    """Add the places to which run directories were moved from a volume that cannot keep files private."""
    places: list[Path] = []
    for directory in directories:
        moved = list(moved_parents(directory))
        places += moved
        if os.path.exists(directory) or not moved:
            places.append(locate(directory))
    return places


def default_places() -> list[Path]:
    """Return the places where the other commands find a job. An unreadable directory here need not be a job."""
    named = [Path(name) for name in (RUNS, os.environ.get("PERDURE_RUN_DIR")) if name and os.path.isdir(name)]
    named += moved_parents(RUNS, Path())
    try:
        return [*named, *filter(is_run_dir, (Path(), *sorted(Path().iterdir())))]
    except OSError:
        return [*named, Path()]  # which `list_jobs` reports


def list_jobs(places: Iterable[Path]) -> list[FoundJob]:
    """Return the jobs of the run directories that are, or are directly in, `places`: oldest first, unreadable last."""
    found: dict[str, FoundJob] = {}
    for place in places:
        try:
            run_dirs = list(_run_dirs_in(place))
        except OSError as error:
            run_dirs = []
            found[str(place)] = _unreadable(place.absolute(), f"cannot list it: {error.strerror}")
        for run_dir in run_dirs:
            if (key := os.path.realpath(run_dir)) not in found:  # a link such as `latest` is not a second job
                found[key] = _read_in_time(run_dir.absolute())
    return sorted(found.values(), key=lambda job: (job.listed.began or math.inf, job.listed.run_dir))


def _unreadable(run_dir: Path, why: str) -> FoundJob:
    return FoundJob(ListedJob(run_dir=str(run_dir), error=why))


def _run_dirs_in(place: Path) -> Iterator[Path]:
    if is_run_dir(place):
        yield place
        return
    for path in sorted(place.iterdir(), key=lambda path: (os.path.islink(path), path)):
        if is_run_dir(path) or (os.path.isdir(path) and not os.access(path, os.X_OK)):
            yield path


def _read_in_time(run_dir: Path) -> FoundJob:
    def read() -> FoundJob:
        try:
            return _read(run_dir)
        except HistoryError as error:
            return _unreadable(run_dir, str(error))
        except Exception as error:  # records that are well-formed but contradictory must not hide the other jobs
            return _unreadable(run_dir, f"its history is damaged ({described(error)})")

    late = _unreadable(run_dir, f"it was not read within {READ_TIMEOUT_S:g} s; check its file system")
    return within(READ_TIMEOUT_S, read, late)


def _read(run_dir: Path) -> FoundJob:
    try:
        attempts = HistoryReader(run_dir, keeps_victims=False).read()
    except HistoryError:
        if (failed := _failed_start(run_dir)) is None:
            raise
        return FoundJob(failed)
    model = build_model(attempts, time.time())
    if model.began != attempts[0].began:
        Training(attempts)  # raises here, for this job alone, if the attempts of an earlier training are damaged
    nodes = read_nodes(run_dir, attempts, model)
    error = next((attempt.damage for attempt in attempts if attempt.damage), None)
    listed = replace(listed_job(run_dir, model), failed_nodes=nodes.faults, error=error)
    return FoundJob(listed, nodes, attempts)


def listed_job(run_dir: Path, model: JobModel) -> ListedJob:
    return ListedJob(
        run_dir=str(run_dir),
        job=model.job,
        health=model.health.state,
        severity=model.severity,
        reasons=model.health.reasons,
        exit_code=None if model.end is None else model.end.code,
        stopped_early=model.stopped_early,
        began=model.began,
        wall_s=model.goodput.wall_s,
        step=model.step,
        world_size=model.world_size,
        goodput=model.goodput.ratio,
        incident_count=len(model.incidents),
    )


def _failed_start(run_dir: Path) -> ListedJob | None:
    """Return the job if its controller could not start, which leaves an exit status but no endpoint or history."""
    with suppress(OSError, msgspec.MsgspecError):
        end = JobEnd.read(run_dir / "verdict.json")
        if end is not None and end.code and {"endpoint.json", "history", "journal"}.isdisjoint(os.listdir(run_dir)):
            return ListedJob(
                run_dir=str(run_dir),
                health=HealthState.FAILED,
                severity=SEVERITY[HealthState.FAILED],
                reasons=(end.reason,),
                exit_code=end.code,
                began=end.ended,
                wall_s=0.0,
                incident_count=0,
            )
    return None
