"""Finds the nodes that see another directory at the path of `save`, as with a node's own disk or a failed mount.

Their writes succeed, but the commit lacks their shards. After a commit has given up, all nodes make the write test of
`unwritable_nodes.py` with a marker file. Each reports which node has created the marker that it finds, so nodes with
the same answer share a directory.

1. If all nodes with ranks agree, the commit has failed for another reason.
2. If no two nodes agree, `save` is not shared, and other nodes would not help.
3. Otherwise the real `save` is the one with the job's checkpoints, or else that of most nodes. The other nodes are
   excluded, and the round ends as after a fault, so that its steps can be rescued. Planning then uses hot spares, or
   requeues the job without those nodes. Waiting would gain nothing, because the job cannot store a step meanwhile.
"""

from collections import defaultdict

from .....protocol.checkpoints import Tier, WriteTestResult
from .....protocol.exit_codes import ExitCode
from .....protocol.log_events.blame import UnwritableNodeEvent
from ...agents import intake
from ...saves import orders, retention, safety
from ...state import wording
from ...state.doubts import Reason
from ...state.job_state import JobState
from ..nodes import move_conditions


def judge(job: JobState, directory: str, results: list[WriteTestResult | None]) -> bool:
    """Act on the results of a test with a marker, where None is a missing one. Return whether the round ends."""
    groups: dict[str, list[WriteTestResult]] = defaultdict(list)
    for result in results:
        if result is not None and result.marked_by is not None:
            groups[result.marked_by].append(result)
    with_ranks = [group for group in groups.values() if any(each.node in job.round.ranks_on for each in group)]
    if len(with_ranks) < 2:
        return False
    if all(len(group) == 1 for group in groups.values()):
        nodes = wording.listing(sorted(group[0].node for group in groups.values()))
        problem = f"no checkpoint can be committed, because each node sees another directory at {directory}: {nodes}"
        if not _may_act(job, problem):
            return False
        is_proven = len(groups) == len(results)
        return job.end(ExitCode.USAGE, f"{problem}; save to a file system that all nodes share", retry=not is_proven)
    candidates = list(groups.values())
    if safety.safe_step(job, safety.Loss.JOB) >= 0:  # otherwise any checkpoints are those of another training
        candidates = [group for group in candidates if any(each.has_checkpoint for each in group)] or candidates
    real = max(candidates, key=len)
    others = sorted(each.node for group in groups.values() if group is not real for each in group)
    return _leave(job, others, f"it sees another directory at {directory} than node {real[0].node}")


def _may_act(job: JobState, problem: str) -> bool:
    if job.settings.observe_only or job.debuggers.suspends_timeouts:
        job.log(
            UnwritableNodeEvent(f"{problem}; the job is only observed, or is being debugged", level="error", node="")
        )
        return False
    return True


def _leave(job: JobState, nodes: list[str], why: str) -> bool:
    for node in nodes:
        job.doubt(Reason.UNWRITABLE, [node], why)
        job.unwritable.unshared.add(node)
        job.unwritable.failures.pop(node, None)
        job.log(UnwritableNodeEvent(f"node {node} cannot save checkpoints, because {why}", level="error", node=node))
    for node in nodes:
        orders.relieve(job, node)
    problem = f"no checkpoint can be committed with {wording.listing(nodes)}"
    if job.stop.holds or not _may_act(job, problem):
        return False
    if why_no_round := move_conditions.why_no_round(job):
        return job.end(ExitCode.WORLD_TOO_SMALL, f"{problem}, because {why}, and {why_no_round}", retry=True)
    job.preventive.free_rounds += 1
    _drop_uncommitted(job)
    for node in nodes:
        slots = list(job.roster.slots_on(node))
        job.exclude(slots, f"node {node} does not share `save`")
        ranked = [record for record in slots if record in job.round.rank_of]
        if ranked:
            intake.blame_storage(job, ranked[0], why)
    return True


def _drop_uncommitted(job: JobState) -> None:
    """Delete the checkpoints whose shards lie in two directories. A rescue would take their steps for saved."""
    for record in list(job.saves.records.values()):
        if job.is_of_round(record.save) and record.durable.is_present and not record.is_committed:
            retention.drop(job, record, Tier.DURABLE)
