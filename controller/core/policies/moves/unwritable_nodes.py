"""Moves the ranks off a node that cannot write to `save` although other nodes can, as after the loss of a mount.

The evidence (`saves/tracking/node_failures.py` counts the saves):
1. A save fails on a node. perdure's writer sends a FAILED `SaveReport` of the durable tier with the `failure` ERROR or
   REFUSED. Megatron's writer sends a `FrameworkSave` with `error` and `rank`. A lack of space does not count
   (`ShardFailure.NO_SPACE`, `FrameworkSave.is_full`).
2. After two such saves in a row, that node, two other nodes with ranks and the hot spares get a
   `DaemonOrders.write_test`. Each of those agents answers with a `WriteTestResult`.
3. The node is *suspect* if its test fails and another one succeeds. A commit or a successful test there clears it.

The response:
4. Hot spares that have passed the test take over at once if the steps in memory survive a move. Otherwise they do so
   after PATIENCE_S, because the mount may recover. Another test precedes each move.
5. No save follows the last one. So at the end of the training one failure suffices, and the move does not wait.
   A write that fails only after the function has completed is left to the final copy (`phases/copying.py`).
6. The move ends the round like a fault, and uses no restart budget. A planned restart would need the very checkpoint
   that cannot be written, whereas a rescue or a standby checkpoint can use the local tier or a replica.
7. A suspect gets ranks only if no other node is left, and the requeue avoids it. It is cleared if the error follows its
   ranks, and no node is then suspected until the next commit.

After a failed commit, all nodes make the test, and `unshared_save.py` compares their results.
"""

from .....protocol.checkpoints import WriteTest, WriteTestResult
from .....protocol.host.text import lasting
from .....protocol.log_events.blame import UnwritableNodeEvent
from .....protocol.reports.risk import ReplicaReach
from ...agents import intake
from ...saves import orders, safety
from ...saves.tracking import node_failures
from ...state.doubts import Reason
from ...state.job_state import JobState
from ...state.phase import IN_THE_FUNCTION, Timer
from ..nodes import move_conditions
from ..placement import spares
from . import unshared_save

PATIENCE_S = 600.0
"""How long saves must have failed before a move may lose the steps since the last checkpoint."""
ANSWER_S = 30.0
"""The deadline for the results of a test. An agent gives up its own test write sooner."""
REVIEW_S = 5.0
"""While ranks stay on a suspect, the conditions are checked at this interval. A hot spare may become ready."""
WITNESSES = 2
"""How many nodes with ranks and without a failure take part in a test."""
MARKER = ".perdure-marker-"


def is_needed(job: JobState) -> bool:
    """Whether `review` may have anything to do."""
    state = job.unwritable
    return bool(state.failures or state.uncommitted_in) or state.test is not None or Timer.WRITE_TEST in job.timers


def review(job: JobState) -> bool:
    """Begin or conclude a test, and move the ranks of the suspects. Runs in every phase of the job."""
    state = job.unwritable
    if job.phase not in IN_THE_FUNCTION or job.round.faults.reports or not (state.failures or state.uncommitted_in):
        _end_test(job)
        return False
    if state.test is not None:
        if None in state.results.values() and not job.has_waited(Timer.WRITE_TEST, ANSWER_S):
            return False
        test = state.test
        results = list(state.results.values())
        _judge_results(job)
        _end_test(job)
        if test.marker is not None:
            state.uncommitted_in = None
            if unshared_save.judge(job, test.directory, results):
                return True
        if _move_or_stay(job):
            return True
    if state.is_test_due or state.uncommitted_in:
        _begin_test(job)
    elif not _suspects_with_ranks(job):
        job.disarm(Timer.WRITE_TEST)
    elif job.has_waited(Timer.WRITE_TEST, REVIEW_S):
        job.arm(Timer.WRITE_TEST, REVIEW_S)
        if _why_stay(job, _suspects_with_ranks(job)) is None:
            _begin_test(job)
    return False


def holds_completion(job: JobState) -> bool:
    """Whether a round whose ranks have all returned stays open, because a hot spare may yet store its result."""
    state = job.unwritable
    if state.test is not None and state.test.marker is not None and not job.stop.holds:
        job.disarm(Timer.COMPLETION)
        return True
    if state.test is None and state.failures and state.last_tested_round != job.round.index:
        state.last_tested_round = job.round.index
        if _why_stay(job, _failing_nodes(job)) is None:
            _begin_test(job)
    if state.test is None or _why_stay(job, _failing_nodes(job)[:1]) is not None:
        return False
    job.disarm(Timer.COMPLETION)
    return True


# ---- the test -------------------------------------------------------------------------------------------------


def _failing_nodes(job: JobState) -> list[str]:
    """Return the nodes of the round on which enough saves have failed."""
    least = 1 if _is_training_over(job) else node_failures.FAILURES_FOR_TEST
    failures = job.unwritable.failures
    return [node for node, failed in failures.items() if failed.saves >= least and node in job.round.ranks_on]


def _is_training_over(job: JobState) -> bool:
    phase = job.script.phase
    return not job.round.to_return or (phase.round == job.round.index and phase.is_after_loop)


def _begin_test(job: JobState) -> None:
    state = job.unwritable
    state.is_test_due = False
    state.test_count += 1
    state.test = WriteTest(state.test_count, state.directory)
    witnesses = [node for node in job.round.ranks_on if node not in state.failures][:WITNESSES]
    if state.uncommitted_in is not None:
        marker = f"{MARKER}{job.attempt_id:x}-{state.test_count}"
        state.test = WriteTest(state.test_count, state.uncommitted_in, marker)
        witnesses = list(job.round.ranks_on)
    state.results = dict.fromkeys((*_failing_nodes(job), *witnesses, *spares.spare_nodes(job)))
    _touch_tested(job)
    job.arm(Timer.WRITE_TEST, ANSWER_S)


def _touch_tested(job: JobState) -> None:
    for node in job.unwritable.results:
        for agent in job.roster.on_node(node):
            job.touch(agent)


def on_result(job: JobState, result: WriteTestResult) -> None:
    state = job.unwritable
    if state.test is not None and result.number == state.test.number and result.node in state.results:
        state.results[result.node] = result


def _end_test(job: JobState) -> None:
    state = job.unwritable
    _touch_tested(job)
    state.test = None
    state.results = {}
    job.disarm(Timer.WRITE_TEST)


def _judge_results(job: JobState) -> None:
    state = job.unwritable
    passed = {node for node, result in state.results.items() if result is not None and result.error is None}
    full = {node for node, result in state.results.items() if result is not None and result.is_full}
    job.nodes.clear(Reason.FAILED_WRITE_TEST)
    if passed:  # otherwise the storage has failed, and not a node
        unfit = state.results.keys() - passed - full - job.round.ranks_on.keys()
        job.doubt(Reason.FAILED_WRITE_TEST, sorted(unfit), state.directory)
    for node in _failing_nodes(job):
        result = state.results.get(node)
        if result is None:
            node_failures.clear(job, node, "it has not answered a test")
        elif result.error is None:
            node_failures.clear(job, node, "a test write has succeeded there")
        elif result.is_full or not passed:
            node_failures.clear(job, node, "the storage is full, or fails on other nodes too")
        else:
            job.doubt(Reason.UNWRITABLE, [node], result.error)
            orders.relieve(job, node)


# ---- moving or staying ----------------------------------------------------------------------------------------


def _suspects_with_ranks(job: JobState) -> list[str]:
    suspects = job.nodes.nodes_with(Reason.UNWRITABLE)
    return [node for node in suspects if node in job.round.ranks_on and node in job.unwritable.failures]


def _error_on(job: JobState, node: str) -> str:
    return job.nodes.of(Reason.UNWRITABLE)[node].text


def _describe(job: JobState, node: str) -> str:
    return f"node {node} cannot save checkpoints, although other nodes can write ({_error_on(job, node)})"


def _move_or_stay(job: JobState) -> bool:
    """End the round for the suspects, or log why their ranks stay. Return whether it ends."""
    state = job.unwritable
    nodes = _suspects_with_ranks(job)
    if not nodes:
        return False
    why = _why_stay(job, nodes)
    outcome = "a hot spare takes over" if why is None else f"the ranks stay, because {why}"
    if why is None or why != state.explained:
        for node in nodes:
            job.log(UnwritableNodeEvent(f"{_describe(job, node)}; {outcome}", level="error", node=node))
    state.explained = why
    if why is not None:
        return False

    job.preventive.free_rounds += 1
    state.move_count += 1
    for node in nodes:
        del state.failures[node]
        slots = [record for record in job.roster.slots_on(node) if record in job.round.rank_of]
        state.moved.update({job.round.rank_of[record]: node for record in slots})
        job.nodes.leaving.update(dict.fromkeys(slots, _describe(job, node)))
        intake.blame_storage(job, slots[0], _error_on(job, node))
    return True


def _why_stay(job: JobState, nodes: list[str]) -> str | None:
    """Return why hot spares do not take the ranks of `nodes` now, or None."""
    if why := move_conditions.why_no_round(job):
        return why
    if job.settings.observe_only or job.debuggers.suspends_timeouts:
        return "the job is only observed, or is being debugged"
    if job.stop.holds:
        return "the ranks are stopping already"
    if job.unwritable.move_count >= move_conditions.MOVES_LIMIT:
        return f"{move_conditions.MOVES_LIMIT} moves have not led to a checkpoint"
    slots = [record for node in nodes for record in job.roster.slots_on(node)]
    if not nodes or not spares.can_replace(job, slots, Reason.UNWRITABLE):
        return "no hot spare that can write is ready; a requeue avoids the node"
    lasted_s = job.age_s - min(job.unwritable.failures[node].since_s for node in nodes)
    if lasted_s >= PATIENCE_S or _is_training_over(job) or _steps_survive(job, nodes):
        return None
    return f"a move would lose the unsaved steps; it follows once saves have failed for {lasting(PATIENCE_S)}"


def _steps_survive(job: JobState, nodes: list[str]) -> bool:
    """Whether the next round can resume exactly from a step that the ranks have reached since the saves failed."""
    if move_conditions.why_inexact(job) or move_conditions.why_no_save(job):
        return False
    facts = job.risk.of_round(job.round.index)
    protection = facts.protection
    can_rescue = protection is not None and facts.first_gap is None and protection.replicas is not ReplicaReach.NONE
    if node_failures.has_working_local_tier(job):
        has_standbys = protection is not None and protection.standby_steps > 0 and not facts.standby_obstacles
        failed_step = max(job.unwritable.failures[node].latest.step for node in nodes)
        return can_rescue or has_standbys or safety.usable_step(job) >= failed_step
    # Two suspects may be each other's replicas.
    has_remote_replicas = protection is not None and protection.replicas is ReplicaReach.OTHER_NODE
    return can_rescue and has_remote_replicas and len(nodes) == 1
