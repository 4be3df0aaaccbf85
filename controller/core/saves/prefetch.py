"""Decides which ranks' shards a checkpoint daemon fetches during the set-up; see `checkpoint_io/daemon/prefetch.py`.

These are the ranks that have moved away from their shards. In a world of another size, only the script knows what a
rank reads, so nothing is fetched ahead. Neither is a checkpoint that all ranks read from the durable tier.
"""

from msgspec.structs import replace

from ....protocol.checkpoints import Prefetch, Resume
from ..state.roster import AgentRecord
from ..state.round import RoundState


def resume_for(round: RoundState, agent: AgentRecord) -> Resume | None:
    """Return the checkpoint that the agent's ranks resume from, with the order to prefetch if any has moved."""
    plan = round.resumes_from
    if plan is None:
        return None
    ranks = tuple(assignment.rank for assignment in round.assignments_of[agent.name])
    resume = plan.for_node(agent.node, ranks)
    if resume.world_size != round.size or not (resume.holders or resume.stagers):
        return resume
    on_disk = plan.own.get(agent.node, ())
    in_memory = dict(resume.staged)
    moved = tuple(rank for rank in ranks if rank not in on_disk and rank not in in_memory)
    if not moved:
        return resume
    # Several jobs and agents may share a network namespace, even from containers with the same pids.
    address = f"perdure-prefetch-{resume.save.attempt_id}-{agent.process.pid}-{round.index}-{moved[0]}"
    return replace(resume, prefetch=Prefetch(address, moved))
