"""Looks for the node behind a failure of the infrastructure, by running one round without each suspect.

The error of a bad path appears at either of its ends, so the node that reports it may be healthy. Rules:
1. The suspects are the nodes that have reported the failure, and the peers that NCCL's text names. A rank that has only
   given up waiting reports nothing about its node.
2. If more than a few nodes report, or all do, no node is the cause, unless every report involves the same one.
3. Each suspect sits out one round while a hot spare has its ranks, the most often mentioned first.
4. A node whose round succeeds stays *benched*: it gets ranks only if no other node is left, also in later attempts.
   It is not excluded, because an outage may have ended in that very round.
5. If the spare has the failure too, that has followed the ranks. A requeue then avoids no suspect.
6. Otherwise a requeue avoids at most AVOIDED_LIMIT suspects that have recurred, which covers both ends of one path.

A node whose own port has failed (`bad_ports.py`) takes the place of all suspects.

A search through all nodes would need a restart for each, so a failure without suspects only gets a requeue.
"""

import re
from collections import Counter
from itertools import chain

from .....protocol.host.text import counted
from .....protocol.log_events.blame import SitOutEvent
from ...state.blame import FaultReport, RootCause
from ...state.infrastructure import Component, Suspect
from ...state.job_state import JobState
from ..placement.segments import count_usable
from . import bad_ports, suspect_nodes
from .named_peers import PeerNames

PATH_REPORTERS_LIMIT = 4
"""The most nodes that may report one bad path: its ends, and two more neighbours of the bad node."""

AVOIDED_LIMIT = 2
"""The most nodes that a requeue avoids. If more have an error of their own at once, they share its cause."""

BENCHED_LIMIT = 8
"""How many benched nodes are remembered."""

_ECHO = re.compile("closed by|connection closed|reset by peer|broken pipe|was aborted", re.IGNORECASE)
"""The errors that any rank gets once its peer has failed and closed its connections."""


# ---- the evidence ---------------------------------------------------------------------------------------------


def note_reports(job: JobState, blame: RootCause) -> None:
    """Count the reports of the round that has just failed against their nodes, and end the current sit-out."""
    streak = job.budget.infrastructure
    reports = _reports_by_node(job, blame)
    _end_sit_out(job, reports)
    names = PeerNames(job.roster)
    mentions = Counter(reports.keys())
    for node, report in reports.items():
        peer = names.peer_in(report.fault.message, node)
        if peer is not None and peer in job.round.ranks_on:
            mentions[peer] += 1
    streak.reports += len(reports)
    for node, count in mentions.items():
        if node in streak.stand_ins:
            continue
        suspect = streak.suspects.setdefault(node, Suspect())
        suspect.mentions += count
        suspect.rounds += 1
        if node in reports:
            suspect.has_reported = True


def _reports_by_node(job: JobState, blame: RootCause) -> dict[str, FaultReport]:
    """Return the first report of each node that has met the failure itself."""
    reports = [blame.cause, *blame.companions]
    if job.budget.infrastructure.component is Component.NETWORK:
        errors = [report for report in (*reports, *blame.victims) if report.fault.peer_error]
        errors = [report for report in errors if not suspect_nodes.has_waited(report.fault)]
        reports = [report for report in errors if not _ECHO.search(report.fault.message)] or errors
    by_node: dict[str, FaultReport] = {}
    for report in reports:
        by_node.setdefault(job.round.assignments[report.rank].node, report)
    return by_node


def _end_sit_out(job: JobState, reports: dict[str, FaultReport]) -> None:
    """Let the suspect have ranks again, because the round has failed without it."""
    streak = job.budget.infrastructure
    if streak.sitting_out is None:
        return
    if streak.sitting_out in job.retries.benched:
        job.retries.benched.remove(streak.sitting_out)
    streak.sitting_out = None
    assignments = job.round.assignments
    holders = {assignments[rank].node for rank in streak.moved_ranks if rank in assignments}
    # An earlier suspect that has taken these ranks may have brought the failure along.
    streak.stand_ins.update(node for node in holders if node in reports and node not in streak.suspects)


def is_widespread(job: JobState) -> bool:
    """Whether more than a few nodes have reported the failure, or all of them."""
    streak = job.budget.infrastructure
    reporters = {node for node, suspect in streak.suspects.items() if suspect.has_reported}
    limit = PATH_REPORTERS_LIMIT if streak.component is Component.NETWORK else AVOIDED_LIMIT
    return len(reporters) > limit or (reporters | streak.stand_ins).issuperset(job.round.ranks_on)


def has_followed_ranks(job: JobState, blame: RootCause) -> bool:
    """Whether the failure has recurred on a node that has taken a suspect's ranks, in this attempt or after it."""
    return bool(job.budget.infrastructure.stand_ins) or suspect_nodes.is_refuted(job, blame.cause.fault)


def suspects(job: JobState) -> list[str]:
    """Return the nodes that may cause the failure, the most likely first."""
    streak = job.budget.infrastructure
    known = streak.suspects
    nodes = sorted(known, key=lambda node: (node not in job.retries.benched, -known[node].mentions))
    if not is_widespread(job):
        return nodes
    if len(known) <= 2:
        return []  # both nodes of a job are in every report
    return [node for node in nodes if known[node].mentions >= streak.reports]


def are_suspects_settled(job: JobState) -> bool:
    """Whether there are suspects, and each has recurred. In an outage, ever new nodes are the first to report."""
    known = job.budget.infrastructure.suspects
    nodes = suspects(job)
    return bool(nodes) and all(known[node].rounds > 1 for node in nodes)


# ---- the remedies ---------------------------------------------------------------------------------------------


def candidates(job: JobState, blame: RootCause) -> list[str]:
    """Return the suspects that have yet to sit out, and that healthy hot spares can replace."""
    streak = job.budget.infrastructure
    if bad_ports.failed_nodes(job):
        return []
    if streak.component is not Component.NETWORK and has_followed_ranks(job, blame):
        return []  # only a path has another end to try
    nodes = suspects(job)
    if streak.component is Component.NETWORK and len(job.round.ranks_on) == 2:
        nodes = list(streak.suspects)  # all nodes of this job are also the ends of one path
    untried = [node for node in nodes if node in job.round.ranks_on and not streak.suspects[node].has_sat_out]
    return [node for node in untried if _can_do_without(job, node)]


def _can_do_without(job: JobState, node: str) -> bool:
    """Whether the ranks fit on other nodes. A spare that is in doubt itself would prove nothing."""
    settings = job.settings
    with_bad_ports = chain(*bad_ports.dead_groups(job), *bad_ports.flapped_groups(job))
    doubted = {record.node for record in (*job.roster.doubted, *with_bad_ports)}
    absent = {node, *doubted.union(job.retries.benched).difference(job.round.ranks_on)}
    expected = job.roster.expected(job.completed, settings.granularity, respawn=settings.respawn)
    slots = [record for record in expected if record.node not in absent]
    return count_usable(slots, settings.segment_size) >= job.round.size


def sit_out(job: JobState, blame: RootCause) -> None:
    """Run the next round without the first of the `candidates`."""
    streak = job.budget.infrastructure
    node = candidates(job, blame)[0]
    suspect = streak.suspects[node]
    suspect.has_sat_out = True
    streak.sitting_out = node
    streak.moved_ranks = tuple(rank for rank, record in job.round.assignments.items() if record.node == node)
    others = [other for other in job.retries.benched if other != node]
    job.retries.benched = [node, *others][:BENCHED_LIMIT]
    job.budget.skip_backoff()
    role = "has reported the error" if suspect.has_reported else "is the peer in NCCL's error"
    evidence = f"{counted(streak.count, 'failure')} in a row point to {streak.component.value}, and node {node} {role}"
    text = f"{evidence}: a hot spare takes its ranks, and keeps them if the training continues"
    job.log(SitOutEvent(text, level="warning", node=node))


def avoid_suspects(job: JobState, blame: RootCause) -> None:
    """Record the suspects that the next attempt should avoid, because this one is about to end."""
    streak = job.budget.infrastructure
    if has_followed_ranks(job, blame):
        return
    nodes = [node for node in suspects(job) if streak.suspects[node].rounds > 1]
    # The training has continued once without a benched node, so its neighbours need not be avoided.
    nodes = [node for node in nodes if node in job.retries.benched] or nodes
    for node in nodes[:AVOIDED_LIMIT]:
        failures = counted(streak.suspects[node].rounds, "failure")
        suspect_nodes.note_exclusion(job, job.roster.slots_on(node), blame.cause.fault)
        suspect_nodes.avoid_node(job, node, f"{failures} of {streak.component.value} involve node {node}")
