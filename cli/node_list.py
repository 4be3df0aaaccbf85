"""Combines what several jobs have recorded against their nodes, for `perdure jobs`.

Each job decides which nodes are bad (`controller/core/state/doubts.py`), so this agrees with its status and its
requeue. One job cannot see that a node fails in job after job. So faults that no job has blamed on the node add up too,
but never list it from a single job.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import msgspec

from ..controller.core.state.doubts import Reason
from ..controller.history.attempt import AttemptHistory
from ..controller.model.types import Incident, JobModel, Remedy
from ..protocol.faults import FaultKind
from ..protocol.host.grouping import grouped
from .launch.bad_nodes import FILE_NAME

BAD_NODES_BYTES = 1 << 20
KEPT_S = 7 * 24 * 3600.0
"""How long evidence counts after the end of its attempt."""
SEVERAL_JOBS = 2

FAULT = "fault"
"""The reason of evidence that its job has not held against the node."""
UNKNOWN = "unknown"
"""The reason for a node that only the file `bad-nodes` names, as in the run directories of 0.10.0."""

_FAILED_CHECKS = frozenset(
    reason.name.lower() for reason in (Reason.BROKEN_GPU, Reason.DEFECT, Reason.FAILING_GPU, Reason.FAILED_CHECK)
)
_PROGRAM_KINDS = frozenset(kind.value for kind in (FaultKind.EXCEPTION, FaultKind.EXIT, FaultKind.OOM))


class Evidence(msgspec.Struct, frozen=True):
    """What one attempt has against a node. The field names are keys of `perdure jobs --json`.

    reason: as in `NodeStanding`, or FAULT or UNKNOWN.
    text: completes a sentence that begins with the node's name.
    """

    job: str
    run_dir: str
    at: float
    reason: str
    text: str


class AttemptNodes(msgspec.Struct, frozen=True):
    """What one attempt knows about its nodes.

    trained_at: when the latest round began that has trained on each node.
    """

    alive_at: float
    trained_at: dict[str, float]
    evidence: dict[str, Evidence]

    def refutes(self, node: str, evidence: Evidence) -> bool:
        """Whether this attempt has trained on the node since `evidence`, and has not found as much against it."""
        if self.trained_at.get(node, 0.0) <= evidence.at:
            return False
        own = self.evidence.get(node)
        return own is None or (own.reason == FAULT and evidence.reason != FAULT)


class JobNodes(msgspec.Struct, frozen=True):
    """What one job knows about its nodes. faults: how many of the job's faults each node may have caused."""

    attempts: tuple[AttemptNodes, ...] = ()
    faults: dict[str, int] = {}


class BadNode(msgspec.Struct, frozen=True):
    """A node to avoid, with its newest evidence first. The field names are keys of `perdure jobs --json`."""

    node: str
    faults: int
    jobs: tuple[str, ...]
    run_dirs: tuple[str, ...]
    evidence: tuple[Evidence, ...]


def read_nodes(run_dir: Path, attempts: Sequence[AttemptHistory], model: JobModel) -> JobNodes:
    """Return what the job in `run_dir` knows about its nodes."""
    incidents = list(filter(_may_be_the_node, model.incidents))
    by_attempt = grouped((incident.attempt, incident) for incident in incidents)
    records: list[AttemptNodes] = []
    for attempt in attempts:
        trained_at = _trained_at(attempt)
        found: dict[str, tuple[float, str, str]] = {}
        for incident in by_attempt.get(attempt.header.attempt, ()):
            if trained_at.get(incident.node, 0.0) < incident.detected:
                found[incident.node] = incident.detected, FAULT, f"has not trained since a fault ({incident.summary})"
        if attempt is attempts[-1]:
            found |= dict.fromkeys(_listed_in(run_dir), (attempt.alive_at, UNKNOWN, f"is in the job's `{FILE_NAME}`"))
        avoided = attempt.avoided_nodes
        for each in attempt.nodes:
            if each.node in avoided:
                found[each.node] = attempt.doubted_at[each.node, each.reason], each.reason, each.text
        evidence = {node: Evidence(model.job, str(run_dir), *facts) for node, facts in found.items()}
        records.append(AttemptNodes(attempt.alive_at, trained_at, evidence))
    # A node may be bad without any incident, as when its ranks cannot start.
    faults = {node: 1 for record in records for node in record.evidence}
    return JobNodes(tuple(records), faults | Counter(incident.node for incident in incidents))


def _may_be_the_node(incident: Incident) -> bool:
    """An exception or an exit usually comes from the program, and would condemn whichever node runs rank 0."""
    if not incident.node or incident.remedy in (Remedy.NONE, Remedy.FIX_OTHER_CAUSE):
        return False
    return incident.kind not in _PROGRAM_KINDS or incident.remedy.blames_node


def _trained_at(attempt: AttemptHistory) -> dict[str, float]:
    trained_at: dict[str, float] = {}
    for round in attempt.rounds:
        if round.completed is not None or any(ping.step > ping.first_step for ping in attempt.pings(round)):
            for agent in attempt.agents(round):
                node, _, task = agent.rpartition(".")
                trained_at[agent] = round.began
                if task.isdigit():
                    trained_at[node] = round.began
    return trained_at


def _listed_in(run_dir: Path) -> Iterable[str]:
    try:
        with open(run_dir / FILE_NAME, errors="replace") as file:
            return filter(None, file.read(BAD_NODES_BYTES).splitlines())
    except OSError:
        return ()


def bad_nodes(jobs: Sequence[JobNodes], min_jobs: int | None, now: float) -> list[BadNode]:
    """Return the nodes to avoid, those with the most jobs first. min_jobs: None unless the user has set it."""
    nodes: list[BadNode] = []
    for node, found in grouped(_current_evidence(jobs, now)).items():
        by_run_dir = {evidence.run_dir: (job, evidence) for job, evidence in found}
        newest_first = sorted((evidence for _, evidence in found), key=lambda evidence: -evidence.at)
        if len(by_run_dir) >= _jobs_needed(newest_first, min_jobs):
            faults = sum(job.faults[node] for job, _ in by_run_dir.values())
            names = tuple(evidence.job for _, evidence in by_run_dir.values())
            nodes.append(BadNode(node, faults, names, tuple(by_run_dir), tuple(newest_first)))
    return sorted(nodes, key=lambda each: (-len(each.jobs), -each.faults, each.node))


def _current_evidence(jobs: Sequence[JobNodes], now: float) -> Iterator[tuple[str, tuple[JobNodes, Evidence]]]:
    recent = [(job, attempt) for job in jobs for attempt in job.attempts if now - attempt.alive_at < KEPT_S]
    for job, attempt in recent:
        for node, evidence in attempt.evidence.items():
            if not any(other.refutes(node, evidence) for _, other in recent):
                yield node, (job, evidence)


def _jobs_needed(evidence: Sequence[Evidence], min_jobs: int | None) -> int:
    reasons = {each.reason for each in evidence}
    if min_jobs is None:
        return 1 if reasons & _FAILED_CHECKS else SEVERAL_JOBS
    return max(min_jobs, SEVERAL_JOBS) if reasons == {FAULT} else min_jobs
