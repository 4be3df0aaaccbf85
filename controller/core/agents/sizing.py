"""Derives the allowed world sizes, and reports every world that is smaller than the full one.

Rules:
1. A smaller world may have a smaller global batch. So by default, no round is smaller than the one before it, and the
   first round needs the ranks of all launched nodes, or `active_world_size` of them. Only `perdure drain` lowers that
   size, and a job that grows raises it.
2. A script that is made for other sizes may shrink to one rank: a loop with `keep_global_batch=True`, or a function in
   `inprocess.Wrapper`.
3. With `--nnodes=MIN:MAX`, the ranks of any MIN nodes are enough. Nodes beyond N or MAX are hot spares.
4. An explicit `min_world_size` takes precedence over all of these.
5. The controller derives the sizes from the agents' Hellos, because it may have been started without `--nnodes`, and
   because nodes may have different numbers of ranks.
6. A smaller world is a warning, and the job's last line mentions it.
"""

from msgspec.structs import replace

from ....protocol.config.knobs import OFF
from ....protocol.log_events.job import SmallerWorldEvent
from ....protocol.messages.controller_agent import Hello
from ....protocol.settings import Settings
from ..policies.placement.placement import CannotPlace, world_size
from ..policies.placement.segments import count_usable
from ..state.job_state import JobState
from ..state.phase import JobPhase, Timer

SOURCE = "--nnodes"
"""The source of derived settings."""

LAST_CALL_S = 30.0
"""How long torchrun waits for more nodes once the minimum number has joined."""


def agent_joined(job: JobState, hello: Hello) -> None:
    """Update the job's sizes. Once the first round is planned, a new agent can only raise the largest one."""
    if hello.min_agents:  # nodes may differ, so every node counts as the largest one
        job.max_size = max(job.max_size, hello.expected * len(hello.slots))
    if job.phase is not JobPhase.FORMING:
        expect_growth(job)
        return
    settings = job.settings
    ranks = job.roster.not_lost()
    present = job.roster.agents_not_lost()
    agents = max(job.expected, hello.expected, present)
    job.full_size = _allowed(settings, ranks * agents // present)  # missing agents count as average
    job.full_size = min(job.full_size, largest(job) or job.full_size)
    job.fixed_size = ranks * max(job.expected, hello.expected, 1) // present
    if 0 < hello.min_agents < hello.expected:
        least = hello.min_agents * len(hello.slots)  # any MIN nodes must do, even the smallest
        least = min(least, job.given_minimum or least)
        _derive(job, "min_world_size", max(_allowed(settings, least), 1))
        _derive(job, "elastic_wait", LAST_CALL_S)


def discount_partial_segments(job: JobState) -> None:
    """Let the first round do without the slots that fill no segment, provided that no launched node is missing."""
    slots = [record for record in job.roster.slots() if not record.agent.lost]
    if len(slots) >= job.fixed_size:
        job.fixed_size = min(job.fixed_size, count_usable(slots, job.settings.segment_size))


def smallest(job: JobState) -> int:
    """Return the smallest world size that the next round may have."""
    if job.given_minimum:
        return job.given_minimum
    try:
        # The script's rules may leave some of the ranks unused, and may change from one function to the next.
        return world_size(job.least_size, largest(job), 1, *job.script.size_rules(job.settings))
    except CannotPlace:
        return job.least_size


def largest(job: JobState) -> int | None:
    """Return the world size beyond which processes are hot spares, or None if all train."""
    settings = job.settings
    if settings.active_world_size:
        return settings.active_world_size
    if job.max_size:
        return max(job.max_size, job.given_minimum or 1)
    return None


def awaits_agents(job: JobState) -> bool:
    """Whether the first round has a reason to wait for a launched agent that is not present.

    An agent that has never joined may only be slow, and any agent may have local checkpoints. Otherwise hot spares
    take the place of a lost agent, as they would in a later round.
    """
    roster = job.roster
    if roster.agents_not_lost() >= max(job.expected, 1):
        return False
    most = largest(job)
    if most is None or len(roster.agents) < job.expected or job.has_local_tier:
        return True
    return count_usable(roster.remaining(job.settings.granularity), job.settings.segment_size) < most


def expect_growth(job: JobState) -> None:
    """Set the timer of `phases/growing.py` if the job has more slots than ranks, and may use them."""
    wait_s = job.settings.grow_wait
    slots = job.roster.not_lost()
    most = largest(job)
    if wait_s == OFF or not (job.max_size or "grow_wait" in job.sources):
        return
    if job.phase is JobPhase.RUNNING and job.round.size < min(slots, most or slots):
        # Once the job has all the slots that it can use, there is no further node to wait for.
        has_all_slots = most is not None and slots >= most
        at = job.now if has_all_slots else job.now + wait_s
        job.timers[Timer.GROW] = min(at, job.timers.get(Timer.GROW, at))


def _allowed(settings: Settings, ranks: int) -> int:
    """Return the world size of a job that has `ranks` ranks, including hot spares."""
    ranks = min(ranks, settings.active_world_size or ranks)
    return ranks - ranks % settings.world_size_multiple_of


def _derive(job: JobState, name: str, value: float) -> None:
    """Set the setting `name`, unless the user has set it."""
    source = job.sources.get(name)
    if source in (None, SOURCE) or getattr(job.settings, name) == "auto":
        job.settings = replace(job.settings, **{name: value})
        job.sources = {**job.sources, name: SOURCE}


def note_round(job: JobState, size_before: int) -> None:
    """Record the size of the round that has just been planned, and warn if it has become smaller than the full one."""
    size = job.round.size
    job.fixed_size = size
    job.full_size = max(_allowed(job.settings, job.full_size), size)
    full = _largest_possible(job, at_least=size)
    if size == full:
        return
    if job.smallest is None or size < job.smallest[0]:
        job.smallest = size, full
    if size != size_before:
        job.log(SmallerWorldEvent(_describe_smaller(job, size, full), "warning", world_size=size, full_size=full))


def _describe_smaller(job: JobState, size: int, full: int) -> str:
    permission = job.script.resizing_feature
    if least := job.given_minimum:
        permission = f"min_world_size={least} ({job.sources.get('min_world_size', 'default')})"
    text = f"training on {size} of {full} ranks"
    if permission:
        text += f", which {permission} allows"
    has_fixed_batch = job.script.phase.keeps_global_batch or job.script.asked.get("world_size_divisor_of")
    if not has_fixed_batch:
        text += "; a global batch that depends on the world size is now smaller"
    if permission:
        text += f"; to end or requeue the job instead, start it with --min-world-size {full}, ideally with a spare node"
    return text


def _largest_possible(job: JobState, *, at_least: int) -> int:
    """Return the world size with all agents. The ranks that the batch size has no use for are hot spares."""
    settings = job.settings
    for size in range(job.full_size, at_least, -1):
        is_divisor = not settings.world_size_divisor_of or settings.world_size_divisor_of % size == 0
        if is_divisor and size % settings.world_size_multiple_of == 0:
            return size
    return at_least


def summary(job: JobState) -> str:
    """Describe the smallest world for the job's last line; empty if every round had the full size."""
    return "the world was as small as {} of {} ranks".format(*job.smallest) if job.smallest else ""
