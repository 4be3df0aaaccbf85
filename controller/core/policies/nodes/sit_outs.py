"""Looks for the node behind a failure of the infrastructure, by running one round without each suspect.

The error of a bad path appears at either of its ends, so the node that reports it may be healthy. Rules:
1. The suspects are the nodes that have reported the failure, and the peers that NCCL's text names. A rank that has only
   given up waiting reports nothing about its node.
2. If more than a few nodes report, or all do, no node is the cause, unless every report involves the same one.
3. Each suspect sits out one round while a hot spare has its ranks, the most often mentioned first.
4. A node whose round succeeds stays doubted: it gets ranks only if no other node is left, also in later attempts.
   An outage may have ended in that very round, so the next requeue avoids the node only if the same few nodes
   had kept reporting.
5. If the spare has the failure too, that has followed the ranks. A requeue then avoids no suspect. A spare that
   was in doubt before proves nothing (`JobState.was_in_doubt`), and neither does one that fails in another way.
   The sit-out goes on if another component fails on other ranks.
6. Otherwise a requeue avoids at most AVOIDED_LIMIT suspects that have recurred, which covers both ends of one path.
7. A round that fails on many nodes tests no suspect. So an outage suspends the sit-outs, and they go on after it.
8. A node that keeps having an error of its own when all others have recovered is the only suspect.

A node whose own port has failed (`bad_ports.py`) takes the place of all suspects.

A search through all nodes would need a restart for each, so `pair_test.py` looks into a failure without suspects. The
nodes that it finds take the place of all suspects too.
"""

import re
from collections import Counter
from itertools import chain

from .....protocol.faults import Fault
from .....protocol.host.text import counted
from .....protocol.log_events.blame import SitOutEvent
from ...state.blame import FaultReport, RootCause, Strength, symptom_of
from ...state.budget import SAME_FAILURE_LIMIT
from ...state.doubts import Reason
from ...state.infrastructure import Component, Evidence, Suspect
from ...state.job_state import JobState
from ..placement import spares
from . import bad_ports, suspect_nodes
from .named_peers import PeerNames

PATH_REPORTERS_LIMIT = 4
"""The most nodes that may report one bad path: its ends, and two more neighbours of the bad node."""

AVOIDED_LIMIT = 2
"""The most nodes that a requeue avoids. If more have an error of their own at once, they share its cause."""

SETTLED_ROUNDS = 2
"""The rounds without a new suspect after which the suspects have *settled*. In an outage, ever new nodes are first."""

RECENT_ROUNDS = 4
"""If this many rounds in a row involve only the ends of one path, earlier reports of other nodes are a second fault."""

_ECHO = re.compile("closed by|connection closed|reset by peer|broken pipe|was aborted", re.IGNORECASE)
"""The errors that any rank gets once its peer has failed and closed its connections."""


# ---- the evidence ---------------------------------------------------------------------------------------------


def note_round(job: JobState, blame: RootCause) -> None:
    """Doubt the node that has caused any failed round."""
    if blame.cause.strength is not Strength.CULPRIT or blame.cause.fault.of_job:
        return
    node = job.round.assignments[blame.cause.rank].node
    if not job.nodes.has(node, Reason.FAILED):
        job.doubt(Reason.FAILED, [node], blame.cause.fault.message)


def note_reports(job: JobState, blame: RootCause) -> None:
    """Count the reports of the round that has just failed against their nodes, and end the current sit-out."""
    streak = job.budget.infrastructure
    evidence = streak.latest
    reports = _reports_by_node(job, blame)
    evidence.is_hidden_by_outage = _is_hidden_by_outage(evidence, reports)
    if evidence.is_hidden_by_outage:
        _suspend_sit_out(job)
        return
    if _is_outage_of_other_component(job, reports):
        _suspend_sit_out(job)
    elif not _is_second_fault(job, reports):
        _end_sit_out(job)
    _note_stand_ins(job, evidence, reports)
    _count_mentions(job, evidence, reports)
    if _has_outlasted_outage(job, blame):
        evidence = streak.evidence[streak.component] = _without_outage(job, evidence)
    reporters = {node for node, suspect in evidence.suspects.items() if suspect.has_reported}
    limit = PATH_REPORTERS_LIMIT if streak.component is Component.NETWORK else AVOIDED_LIMIT
    are_all_reporting = (reporters | evidence.stand_ins).issuperset(job.round.ranks_on)
    evidence.is_widespread = len(reporters) > limit or are_all_reporting
    evidence.has_followed_ranks = bool(evidence.stand_ins) or _has_outlived_exclusion(job, blame.cause.fault)
    evidence.last_fault = blame.cause.fault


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


def _is_hidden_by_outage(evidence: Evidence, reports: dict[str, FaultReport]) -> bool:
    """Whether the sit-outs of a few suspects have begun, and this round has failed on too many nodes to test one."""
    has_begun = any(suspect.has_sat_out for suspect in evidence.suspects.values())
    return has_begun and not evidence.is_widespread and len(reports) > PATH_REPORTERS_LIMIT


def _is_outage_of_other_component(job: JobState, reports: dict[str, FaultReport]) -> bool:
    """Whether many nodes have a failure for which the node that sits out is no suspect.

    A file server's outage once cleared a node without memory, which then got the ranks of a straggler.
    """
    streak = job.budget.infrastructure
    return streak.sitting_out not in streak.latest.suspects and len(reports) > PATH_REPORTERS_LIMIT


def _is_second_fault(job: JobState, reports: dict[str, FaultReport]) -> bool:
    """Whether another component has failed during a sit-out, and not in the ranks of its suspects.

    If that ended the sit-out, the only spare would go back and forth between two bad nodes.
    """
    streak = job.budget.infrastructure
    ranks = {report.rank for report in reports.values()}
    involving = [evidence for evidence in streak.evidence.values() if streak.sitting_out in evidence.suspects]
    return bool(involving) and all(each is not streak.latest and not ranks & each.suspect_ranks for each in involving)


def _suspend_sit_out(job: JobState) -> None:
    """Keep the suspect without ranks, but let no requeue avoid it. It may only have noticed the outage first."""
    node = job.budget.infrastructure.sitting_out
    if node is not None:
        job.nodes.clear(Reason.BAD_PATH, [node])


def _end_sit_out(job: JobState) -> None:
    """Let the suspect have ranks again, because the round has failed."""
    streak = job.budget.infrastructure
    job.nodes.clear(Reason.SITS_OUT)
    if streak.sitting_out is None:
        return
    job.nodes.clear(Reason.SAT_OUT, [streak.sitting_out])
    # The suspect may have had ranks again, in the place of a node that was lost or excluded. That does not clear it.
    if streak.sitting_out not in job.round.ranks_on:
        job.nodes.clear(Reason.BAD_PATH, [streak.sitting_out])
    streak.sitting_out = None


def _note_stand_ins(job: JobState, evidence: Evidence, reports: dict[str, FaultReport]) -> None:
    """Record the nodes that have got the failure with a suspect's ranks, after a sit-out or the death of a process."""
    for node, report in reports.items():
        # A node that was in doubt before it took these ranks may have brought the failure along.
        if report.rank in evidence.suspect_ranks and node not in evidence.suspects and not job.was_in_doubt(node):
            evidence.stand_ins.add(node)
    job.nodes.clear(Reason.STOOD_IN)
    if job.budget.infrastructure.component is Component.NETWORK:
        job.doubt(Reason.STOOD_IN, sorted(evidence.stand_ins), Component.NETWORK.value)


def _count_mentions(job: JobState, evidence: Evidence, reports: dict[str, FaultReport]) -> None:
    names = PeerNames(job.roster)
    mentions = Counter(reports.keys())
    for node, report in reports.items():
        peer = names.peer_in(report.fault.message, node)
        if peer is not None and peer in job.round.ranks_on:
            mentions[peer] += 1
    evidence.recent = [*evidence.recent, sorted(mentions)][-RECENT_ROUNDS:]
    evidence.rounds += 1
    evidence.reports += len(reports)
    evidence.rounds_without_new_suspect += 1
    for node, count in mentions.items():
        if node in evidence.stand_ins:
            continue
        if node not in evidence.suspects:
            evidence.suspects[node] = Suspect()
            evidence.rounds_without_new_suspect = 0
        suspect = evidence.suspects[node]
        suspect.mentions += count
        suspect.rounds += 1
        if node in reports:
            suspect.has_reported = True
    evidence.suspect_ranks.update(rank for rank, record in job.round.assignments.items() if record.node in mentions)


def _has_outlasted_outage(job: JobState, blame: RootCause) -> bool:
    """Whether many nodes have had the failure, but only one and the same in the latest rounds.

    An outage of IMEX once hid a node without a fabric manager, which then failed all remaining restarts.
    """
    streak = job.budget.infrastructure
    if streak.component is Component.NETWORK:
        return False
    if streak.component is Component.FILE_SERVER and not blame.companions:
        return False  # the outage may go on, because one rank often opens a file before all others
    evidence = streak.latest
    latest = evidence.recent[-SAME_FAILURE_LIMIT:]
    is_one_node = len(latest[0]) == 1 and latest == [latest[0]] * SAME_FAILURE_LIMIT
    return is_one_node and len(evidence.suspects) > AVOIDED_LIMIT


def _without_outage(job: JobState, evidence: Evidence) -> Evidence:
    """Return the evidence of the rounds in which one node has failed alone."""
    rounds = SAME_FAILURE_LIMIT
    (node,) = evidence.recent[-1]
    return Evidence(
        rounds=rounds,
        reports=rounds,
        suspects={node: Suspect(mentions=rounds, rounds=rounds, has_reported=True)},
        rounds_without_new_suspect=rounds - 1,
        recent=evidence.recent[-rounds:],
        suspect_ranks=set(suspect_nodes.ranks_of(job, job.roster.slots_on(node))),
    )


def _has_outlived_exclusion(job: JobState, cause: Fault) -> bool:
    """Whether this failure has recurred although a node was excluded or avoided for it."""
    streak = job.budget.infrastructure
    if streak.component is not Component.NETWORK:
        return suspect_nodes.is_refuted(job, cause)
    return _is_second_sender(job, streak.latest, cause)


def _is_second_sender(job: JobState, evidence: Evidence, cause: Fault) -> bool:
    """Whether one node alone reports a failure of the network for which a node has been excluded before.

    A requeue shifts the ranks. A path that shows only one end has then moved on to another healthy sender.
    """
    return len(evidence.suspects) == 1 and bool(suspect_nodes.open_exclusions(job, symptom_of(cause)))


def _suspects(job: JobState, evidence: Evidence) -> list[str]:
    """Return the nodes that may cause the failure, the most likely first."""
    if evidence.is_hidden_by_outage:
        return []
    if evidence.tested:
        return evidence.tested
    known = evidence.suspects
    nodes = sorted(known, key=lambda node: (not job.was_in_doubt(node), -known[node].mentions))
    if not evidence.is_widespread:
        return nodes
    if len(known) <= 2:
        return []  # both nodes of a job are in every report
    return [node for node in nodes if known[node].mentions >= evidence.reports]


def are_suspects_settled(job: JobState) -> bool:
    """Whether the latest failure keeps involving the same few nodes."""
    evidence = job.budget.infrastructure.latest
    if evidence.tested and not evidence.is_hidden_by_outage:
        return True
    if evidence.rounds_without_new_suspect < SETTLED_ROUNDS or not _suspects(job, evidence):
        return False
    # In an outage, the same nodes may be first again by chance, but hardly one of them in every round.
    rounds_of = Counter(chain.from_iterable(evidence.recent))
    ends = rounds_of.keys() - evidence.stand_ins
    do_ends_take_turns = len(ends) <= AVOIDED_LIMIT and all(rounds_of[node] > 1 for node in ends)
    return do_ends_take_turns or len(evidence.recent) in rounds_of.values()


def has_suspect(job: JobState) -> bool:
    """Whether a requeue would avoid a node for the latest failure."""
    streak = job.budget.infrastructure
    return bool(bad_ports.failed_nodes(job) or _to_avoid(job, streak.component, streak.latest))


def is_seen_only_by_rank_0(job: JobState, blame: RootCause) -> bool:
    """Whether a file's error says nothing about its node, because often only rank 0 uses a file."""
    is_of_file = job.budget.infrastructure.component is Component.FILE_SERVER
    return is_of_file and suspect_nodes.is_work_of_rank_0(job, blame)


def is_own_error_of_one_node(job: JobState, blame: RootCause) -> bool:
    """Whether only one node keeps having the error, and needs no peer for it. That suffices for an exclusion."""
    streak = job.budget.infrastructure
    if streak.component is Component.NETWORK or is_seen_only_by_rank_0(job, blame):
        return False
    return len(streak.latest.suspects) == 1 and streak.latest.reports > 1


# ---- the remedies ---------------------------------------------------------------------------------------------


def candidates(job: JobState) -> list[str]:
    """Return the suspects that have yet to sit out, and that healthy hot spares can replace."""
    streak = job.budget.infrastructure
    evidence = streak.latest
    is_of_network = streak.component is Component.NETWORK
    if bad_ports.failed_nodes(job):
        return []
    # The spare that has cleared a node in an earlier attempt may have had a similar defect, so try once more.
    is_cleared = bool(evidence.stand_ins) if job.is_retry else evidence.has_followed_ranks
    if is_cleared and not is_of_network:
        return []  # only a path has another end to try
    nodes = _suspects(job, evidence)
    if is_of_network and len(job.round.ranks_on) == 2:
        nodes = list(evidence.suspects)  # all nodes of this job are also the ends of one path
    untried = [node for node in nodes if node in job.round.ranks_on and not evidence.suspects[node].has_sat_out]
    return [
        node for node in untried if spares.can_replace(job, job.roster.slots_on(node), Reason.SITS_OUT, coming=True)
    ]


def take_tested_suspects(job: JobState, nodes: list[str]) -> bool:
    """Make suspects of the nodes that have failed the pair test. Return whether one sits out the next round."""
    streak = job.budget.infrastructure
    for node in nodes:
        if node not in job.round.ranks_on:  # a hot spare sits out already, and is not behind the latest failure
            _note_sat_out(job, node)
            job.doubt(Reason.BAD_PATH, [node], "as a hot spare, it has failed the pair test")
    tested = [node for node in nodes if node in job.round.ranks_on]
    if not tested or not streak.count or job.closed is None:  # a rollback may have ended the streak
        return False
    earlier = streak.latest
    suspects = {node: Suspect(mentions=2, rounds=2) for node in tested}  # one for each trial
    evidence = Evidence(earlier.rounds, suspects=suspects, last_fault=earlier.last_fault, tested=tested)
    streak.evidence[streak.component] = evidence
    if not candidates(job):
        return False
    begin(job, job.closed.faults.attribute())
    return True


def _note_sat_out(job: JobState, node: str) -> None:
    job.doubt(Reason.SAT_OUT, [node], job.budget.infrastructure.component.value, weight=job.round.index)


def begin(job: JobState, blame: RootCause) -> None:
    """Run the next round without the first of the `candidates`."""
    streak = job.budget.infrastructure
    node = candidates(job)[0]
    suspect = streak.latest.suspects[node]
    suspect.has_sat_out = True
    streak.sitting_out = node
    _note_sat_out(job, node)
    is_one_path = len(streak.latest.suspects) <= AVOIDED_LIMIT and streak.latest.reports >= SAME_FAILURE_LIMIT
    is_in_all = not streak.latest.is_widespread and suspect.rounds == streak.latest.rounds > SAME_FAILURE_LIMIT
    is_consistent = is_one_path or is_in_all or (are_suspects_settled(job) and suspect.rounds > 1)
    job.budget.skip_backoff()
    role = "has reported the error" if suspect.has_reported else "is the peer in NCCL's error"
    if node in streak.latest.tested:
        role = "has failed the pair test"
    evidence = f"{counted(streak.count, 'failure')} in a row point to {streak.component.value}, and node {node} {role}"
    job.doubt(Reason.SITS_OUT, [node], evidence)
    job.nodes.leaving.update(dict.fromkeys(job.roster.slots_on(node), evidence))
    if is_consistent and not is_seen_only_by_rank_0(job, blame):
        job.doubt(Reason.BAD_PATH, [node], evidence)  # `_end_sit_out` takes this back if the round fails
    text = f"{evidence}: a hot spare takes its ranks, and keeps them if the training continues"
    job.log(SitOutEvent(text, level="warning", node=node))


def avoid_suspects(job: JobState) -> None:
    """Record the suspects that the next attempt should avoid, because this one is about to end."""
    avoided: dict[str, Component] = {}
    for component, evidence in job.budget.infrastructure.evidence.items():
        for node in _to_avoid(job, component, evidence):
            avoided.setdefault(node, component)
    for node, component in list(avoided.items())[:AVOIDED_LIMIT]:
        evidence = job.budget.infrastructure.evidence[component]
        assert evidence.last_fault is not None, "a suspect comes from a failure"
        suspect_nodes.note_exclusion(job, job.roster.slots_on(node), evidence.last_fault)
        job.doubt(Reason.BAD_PATH, [node], f"they point to {component.value}")


def _to_avoid(job: JobState, component: Component, evidence: Evidence) -> list[str]:
    if evidence.last_fault is None:
        return []
    if evidence.tested:
        return evidence.tested
    if component is Component.NETWORK and _is_second_sender(job, evidence, evidence.last_fault):
        return []
    if evidence.has_followed_ranks:
        # A node is still in every round of this failure if its sit-out has failed for another reason.
        suspects = evidence.suspects.items()
        nodes = [node for node, suspect in suspects if suspect.has_sat_out and suspect.rounds == evidence.rounds]
        if not nodes and job.is_retry and component is Component.NETWORK:
            # A requeue has not helped, so the spare may have its own bad path.
            return _recent_suspects(job, component, evidence)
        return nodes
    nodes = _suspects(job, evidence) or _recent_suspects(job, component, evidence)
    # The training has continued once without such a node, so its neighbours need not be avoided.
    in_doubt = [node for node in nodes if job.was_in_doubt(node)]
    recurring = [node for node in nodes if evidence.suspects[node].rounds > 1]
    # A port that is down from the start is not reported as failed, because it may be unused.
    degraded = [node for node in recurring if job.nodes.has(node, Reason.DEGRADED_PORTS)]
    if component is not Component.NETWORK:
        degraded = []
    return in_doubt or degraded or recurring


def _recent_suspects(job: JobState, component: Component, evidence: Evidence) -> list[str]:
    """Return the ends of the one path that the latest rounds involve. Sit-outs make two bad paths look widespread."""
    nodes = sorted({node for mentioned in evidence.recent for node in mentioned if node in evidence.suspects})
    if len(evidence.recent) < RECENT_ROUNDS or len(job.round.ranks_on) <= AVOIDED_LIMIT:
        return []
    if not all(evidence.recent) or any(evidence.suspects[node].rounds == 1 for node in nodes):
        return []  # the last few reports of an outage once came from only two nodes by chance
    if component is not Component.NETWORK and not set(nodes).issubset(evidence.recent[-1]):
        return []  # only the ends of a path take turns, so the other node has had an outage that is over
    return nodes if len(nodes) == AVOIDED_LIMIT else []  # a lone reporter may be a healthy sender
