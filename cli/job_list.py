"""Finds run directories, summarizes their jobs, and finds the nodes that failed in several, for `perdure jobs`.

A node is listed so that it can be excluded, so only faults that may come from the node count against it. An exception
or an exit usually comes from the program, and would condemn whichever node runs rank 0. It counts only if the job
itself has blamed the node, in the advice of `perdure inspect` or in its file `bad-nodes`.
"""

import os
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from ..controller.history.reader import HistoryReader
from ..controller.history.records import HistoryError
from ..controller.model.build import build_model
from ..controller.model.types import SEVERITY, HealthState, Incident, JobModel, Remedy
from ..protocol.faults import FaultKind
from ..protocol.host.directory_trial import within
from ..protocol.host.grouping import grouped
from ..protocol.host.notes import described
from ..protocol.run_files.verdict import JobEnd
from .job_selection import is_run_dir
from .launch.bad_nodes import FILE_NAME

READ_TIMEOUT_S = 60.0
"""The time for reading one run directory, whose file system may be frozen."""
BAD_NODES_BYTES = 1 << 20

_PROGRAM_KINDS = frozenset(kind.value for kind in (FaultKind.EXCEPTION, FaultKind.EXIT, FaultKind.OOM))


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
    """The number of faults that count against each node."""
    error: str | None = None
    """Why the history could not be read, or where it is damaged."""


class FailedNode(msgspec.Struct, frozen=True):
    """A node that has failed in several jobs. The field names are keys of `perdure jobs --json`."""

    node: str
    faults: int
    jobs: tuple[str, ...]
    run_dirs: tuple[str, ...]


def list_jobs(places: Iterable[Path]) -> list[ListedJob]:
    """Return the jobs of the run directories that are, or are directly in, `places`: oldest first, unreadable last."""
    found: dict[str, ListedJob] = {}
    for place in places:
        try:
            run_dirs = list(_run_dirs_in(place))
        except OSError as error:
            run_dirs = []
            found[str(place)] = ListedJob(run_dir=str(place.absolute()), error=f"cannot list it: {error.strerror}")
        for run_dir in run_dirs:
            if (key := os.path.realpath(run_dir)) not in found:  # a link such as `latest` is not a second job
                found[key] = _read_in_time(run_dir.absolute())
    return sorted(found.values(), key=lambda job: (job.began is None, job.began or 0.0, job.run_dir))


def _run_dirs_in(place: Path) -> Iterator[Path]:
    if is_run_dir(place):
        yield place
        return
    for path in sorted(place.iterdir(), key=lambda path: (os.path.islink(path), path)):
        if is_run_dir(path) or (os.path.isdir(path) and not os.access(path, os.X_OK)):
            yield path


def _read_in_time(run_dir: Path) -> ListedJob:
    unreadable = partial(ListedJob, run_dir=str(run_dir))

    def read() -> ListedJob:
        try:
            return _read(run_dir)
        except HistoryError as error:
            return unreadable(error=str(error))
        except Exception as error:  # records that are well-formed but contradictory must not hide the other jobs
            return unreadable(error=f"its history is damaged ({described(error)})")

    late = unreadable(error=f"it was not read within {READ_TIMEOUT_S:g} s; check its file system")
    return within(READ_TIMEOUT_S, read, late)


def _read(run_dir: Path) -> ListedJob:
    try:
        attempts = HistoryReader(run_dir).read()
    except HistoryError:
        if (failed := _failed_start(run_dir)) is None:
            raise
        return failed
    model = build_model(attempts, time.time())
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
        failed_nodes=_faults_by_node(model, run_dir),
        error=next((attempt.damage for attempt in attempts if attempt.damage), None),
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


def _faults_by_node(model: JobModel, run_dir: Path) -> dict[str, int]:
    counts = dict(Counter(incident.node for incident in model.incidents if _may_be_the_node(incident)))
    # This file also has the nodes whose ranks could not start, which is no incident.
    with suppress(OSError), open(run_dir / FILE_NAME, errors="replace") as file:
        return dict.fromkeys(filter(None, file.read(BAD_NODES_BYTES).splitlines()), 1) | counts
    return counts


def _may_be_the_node(incident: Incident) -> bool:
    if not incident.node or incident.remedy in (Remedy.NONE, Remedy.FIX_OTHER_CAUSE):
        return False
    return incident.kind not in _PROGRAM_KINDS or incident.remedy.blames_node


def failed_nodes(jobs: Sequence[ListedJob], min_jobs: int) -> list[FailedNode]:
    """Return the nodes that have failed in at least `min_jobs` of `jobs`, those with the most jobs first."""
    by_node = grouped((node, job) for job in jobs for node in job.failed_nodes)
    nodes = (
        FailedNode(
            node,
            sum(job.failed_nodes[node] for job in own),
            tuple(job.job or "" for job in own),
            tuple(job.run_dir for job in own),
        )
        for node, own in by_node.items()
        if len(own) >= min_jobs
    )
    return sorted(nodes, key=lambda each: (-len(each.jobs), -each.faults, each.node))
