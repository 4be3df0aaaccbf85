"""Grows a job that is smaller than it may be when nodes join, as torchrun does.

Rules:
1. This applies to jobs that were started with `--nnodes`, and to others if `grow_wait` is set explicitly.
2. Nodes that join within `grow_wait` of the first share one planned restart (`planned_restart.py`). The wait is skipped
   once the job has all its nodes. Ranks train on until the new processes are ready.
3. The world grows up to `active_world_size`, or else the maximum of `--nnodes`. Other processes remain hot spares.
4. A resilient function continues from the checkpoint of the agreed step. If the job has no checkpoint directory, a
   restart might lose all its work, so the job only logs that it could grow.

`sizing.expect_growth` sets the timer, so a job of full size does no work here.
"""

from ....protocol.log_events.job import PlannedEvent
from ..agents import sizing
from ..policies.moves import plans
from ..policies.placement.placement import world_size
from ..policies.placement.segments import count_usable
from ..state import wording
from ..state.job_state import JobState
from ..state.phase import JobPhase, Timer
from ..state.roster import SlotRecord, is_on_its_way

RETRY_S = 0.5
"""The interval at which the job checks whether the new processes are ready. `startup_timeout` limits that wait."""


def decide(job: JobState) -> bool:
    """Plan a restart with the nodes that have joined, once they are collected. Runs in every phase of the job."""
    if not job.is_due(Timer.GROW) or job.phase is not JobPhase.RUNNING or job.stop.holds:
        return False  # the next round takes the nodes anyway
    round = job.round
    settings = job.settings
    if round.times.entered is None or job.awaits_reconnection or job.evictions or _is_any_starting(job):
        job.arm(Timer.GROW, RETRY_S)
        return False
    idle = [record for record in job.roster.candidates(job.completed, settings.granularity) if _is_free(record)]
    rules = job.script.size_rules(settings)
    usable = count_usable([*round.assignments.values(), *idle], settings.segment_size)
    size = world_size(max(usable, round.size), sizing.largest(job), 1, *rules) if idle else 0
    if size <= round.size:
        return False
    nodes = wording.listing(dict.fromkeys(record.node for record in idle))
    why = f"growing from {round.size} to {size} ranks with {nodes} (grow_wait)"
    if round.is_unmodified_script or job.keeps_saves:
        refusal = plans.plan_growth(job, why)
    else:
        refusal = (
            f"the job saves no checkpoints; set save, or run {job.recommended('grow')} if the trainer saves its own"
        )
    if refusal:
        job.log(PlannedEvent(f"not {why}: {refusal}", level="warning"))
    return not refusal


def _is_free(record: SlotRecord) -> bool:
    return record.rank is None and record.agent.attached and not (record.is_excluded or record.agent.evicted)


def _is_any_starting(job: JobState) -> bool:
    """Whether a process without a rank has yet to reach the restart barrier of the current function."""
    return any(_is_free(r) and is_on_its_way(r, job.completed, job.settings.respawn) for r in job.roster.slots())
