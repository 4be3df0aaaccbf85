"""Decides which hot spares may warm up (`warm_spares`). The agents run the warm-ups.

1. Spares warm up only while the round trains and no restart is near.
2. A spare cannot take a rank during its warm-up. So if several nodes have spares and none is warm, one node waits
   until another is warm, and a fault meanwhile finds a spare as it does without the option.
"""

from collections import Counter

from ....protocol.log_events.processes import WarmUpEvent
from ..state.job_state import JobState
from ..state.phase import IN_THE_FUNCTION, Timer
from ..state.roster import SlotRecord, SlotStatus


def are_allowed(job: JobState) -> bool:
    """Whether hot spares may warm up, except those of `RoundState.cold_node`."""
    if not job.round.trains or job.phase not in IN_THE_FUNCTION or job.stop.holds:
        return False
    return Timer.GROW not in job.timers and not job.budget.recovery.restarts_processes(job.settings)


def record_report(job: JobState, record: SlotRecord) -> None:
    """Let spares warm up if the slot's report shows that the round trains, or that its node's spares are warm."""
    round = job.round
    if record.state.trains and record.state.round == round.index and not round.trains:
        round.trains = True
        round.cold_node = _choose_cold_node(job)
        job.touch_all()
        if job.settings.restart_mode == "process" and round.index == job.budget.first_round:
            why = "a warm spare runs the training code twice in one process, and restart_mode is process"
            job.log(WarmUpEvent(f"the spares stay cold, because {why}", level="warning"))
    elif round.cold_node and _completes_warm_ups(job, record):
        for agent in job.roster.on_node(round.cold_node):
            job.touch(agent)
        round.cold_node = ""


def _choose_cold_node(job: JobState) -> str:
    spares = [record for record in job.reserves if record.standing is SlotStatus.READY and not record.suspect]
    counts = Counter(record.node for record in spares)
    warm_counts = Counter(record.node for record in spares if record.has_run_function)
    if len(counts) < 2 or any(warm_counts[node] == count for node, count in counts.items()):
        return ""
    return max(counts, key=counts.__getitem__)


def _completes_warm_ups(job: JobState, record: SlotRecord) -> bool:
    """Whether the slot is the last of its node to return from a warm-up."""
    if not record.is_warm_spare or record.standing is not SlotStatus.READY:
        return False
    neighbors = (each for agent in job.roster.on_node(record.node) for each in agent.slots.values())
    return job.roster.census.warming.isdisjoint(neighbors)
