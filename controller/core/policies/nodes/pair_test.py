"""Looks for a bad network path that no error names, with an all-reduce between pairs of nodes.

If all ranks only hang, or only the healthy end of the path reports an error, the sit-outs have no node to try. DLRover
and ByteRobust then test the nodes in pairs, which takes two trials whatever their number. Rules:
1. The test runs once in an attempt, between two rounds, when failures have pointed to the network for AFTER_S and no
   node is suspect. It runs earlier only if the job would otherwise end. It uses no restart.
2. The first trial pairs each node with both of its neighbours in the order of the ranks, followed by the hot spares.
   Disjoint pairs would need half the processes, but miss half of the paths that are bad only between two neighbours.
   A requeue shifts the nodes, so former neighbours may be apart. Retry N therefore adds the pairs at distance N + 1.
3. A node that has passed with any partner is *good*. The second trial pairs every other node of a failed pair with a
   good one. A failed pair of two good nodes is repeated instead, because only the path between them can be bad.
4. Only a network error or a timeout fails a pair. A link has no result if either process has any other problem, such as
   a full GPU, or if its agent does not answer. That also covers a node that is lost meanwhile.
5. A node that fails both trials is a suspect, and only sits out (`sit_outs.py`). More than SUSPECTS_LIMIT suspects, or
   too few good nodes, mean an outage. In every case without a suspect, the job goes on as if there had been no test.
6. A controller that takes over repeats the current trial, because only one end of a link may have got its order.

The test misses a path that is bad only between other nodes or rails, or only under load. It also misses the `NCCL_*`
variables that a script sets itself.

`protocol/reports/pair_test.py` describes the steps of a trial.
"""

from collections.abc import Iterable, Mapping
from itertools import chain, cycle

from .....protocol.host.text import counted, lasting
from .....protocol.log_events.blame import PairTestEvent
from .....protocol.names import AgentName
from .....protocol.reports.pair_test import EndState, LinkEnd, PairOrder, PairReport, Trial
from ...state import wording
from ...state.infrastructure import Component
from ...state.job_state import JobState
from ...state.pair_test import Link, PairPhase, PairTest
from ...state.phase import JobPhase, Timer
from ...state.roster import SlotRecord
from . import sit_outs

AFTER_S = 300.0
"""Most faults of the network are over in this time, or have led to a suspect."""

START_S = 33.0
"""How long the processes may take to import torch and to create their CUDA contexts."""
REDUCE_S = 20.0
"""How long they may take to connect and to finish the all-reduce."""
ANSWER_S = 3.0
"""How much longer the controller waits in each step. Two trials must take under two minutes."""

LEAST_NODES = 3
"""A failed pair needs a third node to show which of its ends is bad."""
RETESTS_PER_PARTNER = 2
"""How many nodes a good one retests at once. Each pair costs every GPU the memory of one more CUDA context."""
SUSPECTS_LIMIT = 2

_Pair = tuple[str, str]


# ---- when to test ---------------------------------------------------------------------------------------------


def plan(job: JobState, *, would_end: bool) -> bool:
    """Plan the test after a failure of the infrastructure for which a restart is left. Return whether it is planned.

    would_end: the job ends now unless the test is planned.
    """
    test = job.pair_test
    streak = job.budget.infrastructure
    if test.phase is not PairPhase.UNUSED or streak.component is not Component.NETWORK:
        return False
    if streak.latest.rounds < 2 or len(_testable_slots(job)) < LEAST_NODES:
        return False
    if sit_outs.candidates(job) or sit_outs.has_suspect(job):
        return False
    test.phase = PairPhase.PLANNED
    test.due_s = job.age_s if would_end else streak.began_s + AFTER_S
    return True


def advance(job: JobState) -> bool:
    """Begin the test or its next step, or call it off. Runs in every phase. Return whether the job has changed."""
    test = job.pair_test
    if job.phase is not JobPhase.PLANNING:
        _finish(job, PairPhase.UNUSED if test.phase is PairPhase.PLANNED else PairPhase.DONE)
        return False
    if job.awaits_reconnection:
        return False
    if test.phase is PairPhase.PLANNED:
        if not job.has_waited(Timer.PAIR_TEST, test.due_s - job.age_s):
            return False
        _begin_test(job)
    elif test.trial.incarnation != job.incarnation:
        _begin_trial(job, test.trial.number, test.pairs)
    elif test.awaited and job.is_pending(Timer.PAIR_TEST):
        return False
    elif test.phase is PairPhase.STARTING:
        _begin_reducing(job)
    elif test.trial.number == 1:
        _conclude_first_trial(job)
    else:
        _conclude_second_trial(job)
    return True


def on_report(job: JobState, report: PairReport) -> None:
    test = job.pair_test
    is_current = report.trial == test.trial and report.is_start == (test.phase is PairPhase.STARTING)
    if not is_current or report.agent not in test.awaited:
        return
    test.awaited.remove(report.agent)
    for result in report.results:
        if result.link in test.links:
            test.links[result.link].results[report.agent] = result


def _finish(job: JobState, phase: PairPhase = PairPhase.DONE) -> None:
    """Forget the test, and withdraw the orders. The agents then end its processes."""
    if job.pair_test.is_running:
        job.touch_all()
    job.pair_test = PairTest(phase)
    job.disarm(Timer.PAIR_TEST)


# ---- one trial ------------------------------------------------------------------------------------------------


def _testable_slots(job: JobState) -> dict[str, dict[int, SlotRecord]]:
    """Return the slots that may get a rank, by node and local rank. Neighbours in the round are adjacent."""
    slots: dict[str, dict[int, SlotRecord]] = {}
    in_rank_order = [record for _, record in sorted(job.round.assignments.items())]
    for record in (*in_rank_order, *job.roster.slots()):
        agent = record.agent
        if agent.pair_backend and agent.attached and not (agent.lost or agent.evicted or record.is_excluded):
            slots.setdefault(record.node, {}).setdefault(record.index, record)
    return slots


def _begin_trial(job: JobState, number: int, pairs: list[_Pair]) -> None:
    test = job.pair_test
    slots = _testable_slots(job)
    links: list[Link] = []
    for one, other in pairs:
        ours = slots.get(one, {})
        theirs = slots.get(other, {})
        # GPUs with different local ranks are on different rails, between which a healthy fabric may have no path.
        links += [Link((ours[index], theirs[index])) for index in ours if index in theirs]
    test.trial = Trial(job.incarnation, number)
    test.pairs = pairs
    test.links = dict(enumerate(links))
    test.phase = PairPhase.STARTING
    _order_step(job, dict.fromkeys(test.links), START_S)


def _begin_reducing(job: JobState) -> None:
    test = job.pair_test
    stores: dict[int, tuple[str, int]] = {}
    for number, link in test.links.items():
        if _states(test, link) == {EndState.READY}:
            host = link.slots[0].agent
            stores[number] = (host.address, link.results[host.name].port)
        link.results = {}
    test.phase = PairPhase.REDUCING
    _order_step(job, stores, REDUCE_S)


def _order_step(job: JobState, stores: Mapping[int, tuple[str, int] | None], limit_s: float) -> None:
    """Order the ends of the links in `stores`, which has the `LinkEnd.store` of each."""
    test = job.pair_test
    ends: dict[AgentName, list[LinkEnd]] = {}
    for number, store in stores.items():
        link = test.links[number]
        backend = "gloo"
        if all(record.agent.pair_backend == "nccl" for record in link.slots):
            backend = "nccl"
        for rank, record in enumerate(link.slots):
            end = LinkEnd(number, rank, record.index, backend, store)
            ends.setdefault(record.agent.name, []).append(end)
    test.orders = {name: PairOrder(test.trial, tuple(own), limit_s) for name, own in ends.items()}
    test.awaited = set(test.orders)
    job.arm(Timer.PAIR_TEST, limit_s + ANSWER_S)
    job.touch_all()


def _states(test: PairTest, link: Link) -> set[EndState]:
    """Return the states of the link's ends, where no answer counts as BROKEN. Record the test's first obstacle."""
    states: set[EndState] = set()
    for record in link.slots:
        result = link.results.get(record.agent.name)
        if result is None:
            states.add(EndState.BROKEN)
            test.obstacle = test.obstacle or f"agent {record.agent.name} has not answered"
            continue
        states.add(result.state)
        if result.state is EndState.BROKEN:
            test.obstacle = test.obstacle or f"{record.slot}: {result.error}"
    return states


def _judge_pairs(test: PairTest) -> tuple[list[_Pair], dict[_Pair, str]]:
    """Return the pairs whose links have all passed, and those with a failed link, each with its error."""
    has_passed: dict[_Pair, bool] = {}
    failed: dict[_Pair, str] = {}
    for link in test.links.values():
        states = _states(test, link)
        pair = (link.slots[0].node, link.slots[1].node)
        has_passed[pair] = has_passed.get(pair, True) and states == {EndState.PASSED}
        if EndState.FAILED in states and EndState.BROKEN not in states:
            error = _first(result.error for result in link.results.values() if result.state is EndState.FAILED)
            failed.setdefault(pair, f"local rank {link.slots[0].index}: {error}")
    return [pair for pair in has_passed if has_passed[pair]], failed


# ---- the two trials -------------------------------------------------------------------------------------------


def _begin_test(job: JobState) -> None:
    nodes = list(_testable_slots(job))
    if len(nodes) < LEAST_NODES:
        _finish(job, PairPhase.UNUSED)
        return
    lasted = lasting(job.age_s - job.budget.infrastructure.began_s)
    text = f"failures have pointed to the network for {lasted}, and no node is suspect"
    job.log(PairTestEvent(f"{text}: testing {counted(len(nodes), 'node')} in pairs", level="warning"))
    _begin_trial(job, 1, _first_pairs(job, nodes))


def _first_pairs(job: JobState, nodes: list[str]) -> list[_Pair]:
    with_ranks = [node for node in nodes if node in job.round.ranks_on]
    # NCCL's ring has no hot spares, so it joins the last node with ranks to the first.
    rings = (_ring(nodes, 1), _ring(with_ranks, 1), _ring(with_ranks, job.past.retries + 1))
    distinct: dict[frozenset[str], _Pair] = {}
    for one, other in chain.from_iterable(rings):
        if one != other:
            distinct.setdefault(frozenset((one, other)), (one, other))
    return list(distinct.values())


def _ring(nodes: list[str], distance: int) -> list[_Pair]:
    return [(node, nodes[(index + distance) % len(nodes)]) for index, node in enumerate(nodes)]


def _conclude_first_trial(job: JobState) -> None:
    test = job.pair_test
    passed, failed = _judge_pairs(test)
    if not failed:
        _conclude(job, f"{len(passed)} of {counted(len(test.pairs), 'pair')} have passed, and none has failed")
        return
    involved = dict.fromkeys(chain.from_iterable(failed))
    count = f"{len(failed)} of {counted(len(test.pairs), 'pair')}"
    test.first_outcome = f"{count} have failed, with {wording.listing(involved)} ({_first(failed.values())})"
    good = dict.fromkeys(chain.from_iterable(passed))
    doubted = [node for node in involved if node not in good]
    present = _testable_slots(job)
    partners = sorted((node for node in good if node in present), key=lambda node: node in involved)
    if len(doubted) > RETESTS_PER_PARTNER * len(partners):
        _conclude(job, f"{test.first_outcome}, which may be an outage")
        return
    # A path to a hot spare cannot have ended the round.
    test.repeated = [pair for pair in failed if all(node in good and node in job.round.ranks_on for node in pair)]
    _begin_trial(job, 2, [*zip(doubted, cycle(partners), strict=False), *test.repeated])


def _conclude_second_trial(job: JobState) -> None:
    test = job.pair_test
    _, failed = _judge_pairs(test)
    if not failed:
        _conclude(job, f"{test.first_outcome}, but no node has failed again")
        return
    ends = (pair if pair in test.repeated else pair[:1] for pair in failed)
    suspects = list(dict.fromkeys(chain.from_iterable(ends)))
    found = f"{counted(len(suspects), 'node')} failed twice: {wording.listing(suspects)} ({_first(failed.values())})"
    if len(failed) > SUSPECTS_LIMIT:  # the two ends of a repeated pair count as one
        _conclude(job, f"{found}, which may be an outage")
    else:
        _conclude(job, found, suspects)


def _first(errors: Iterable[str]) -> str:
    return next(iter(errors))


def _conclude(job: JobState, outcome: str, suspects: Iterable[str] = ()) -> None:
    nodes = list(suspects)
    if not nodes:
        outcome += ", so no node is suspect"
    if job.pair_test.obstacle is not None:
        outcome += f"; some slots could not be tested ({job.pair_test.obstacle})"
    job.log(PairTestEvent(outcome, level="warning", suspects=nodes))
    _finish(job)
    streak = job.budget.infrastructure
    streak.restarts_at_s = max(streak.restarts_at_s, job.age_s)  # the test is no part of the next round's duration
    if nodes and sit_outs.take_tested_suspects(job, nodes):
        streak.restarts_at_s = job.age_s  # this is no outage, so the restart need not wait for its end
        job.disarm(Timer.BACKOFF)
