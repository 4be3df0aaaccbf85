"""Plain programs of which no rank prints anything: the only sign of a hang that all of them give.

Most programs print on one rank alone, and nobody knows on which. So the whole job is judged: every agent that has ranks
says with its heartbeats for how long these were silent. The round then ends as by any fault. Which rank is to blame
is not known, so rank 0 stands for all.
"""

from ....protocol.config.knobs import OFF
from ....protocol.faults import Fault, FaultKind
from ..saves import passing
from ..state.events import Beaten
from ..state.job_state import JobState
from ..state.phase import IN_THE_FUNCTION


def wants_beats(job: JobState) -> bool:
    """Whether it matters how long ranks have been silent."""
    return job.settings.output_timeout != OFF and job.phase in IN_THE_FUNCTION and job.round.is_plain


def beaten(job: JobState, event: Beaten) -> None:
    round = job.round
    if wants_beats(job) and event.agent in round.seats_of:
        round.hang.heartbeat_at[event.agent] = job.now
        round.hang.heartbeat_at.move_to_end(event.agent)
        round.hang.printed_at = max(round.hang.printed_at, job.now - event.quiet_s)
    passing.beaten(job, event)


def nobody_prints(job: JobState) -> bool:
    """`output_timeout` has passed since any rank has printed something."""
    round, limit = job.round, job.settings.output_timeout
    if (
        limit == OFF
        or round.faults.findings
        or not round.is_plain
        or len(round.hang.heartbeat_at) < len(round.seats_of)
    ):
        return False
    # Since the oldest of these heartbeats a rank may have printed what nobody has told yet.
    silent_s = next(iter(round.hang.heartbeat_at.values())) - round.hang.printed_at
    if silent_s < limit:
        return False
    text = f"no rank has printed anything for {silent_s:.0f} s (output_timeout={limit:g})"
    state = round.seats[0].state
    fault = Fault(state.slot, state.generation, round.index, FaultKind.SOFT_HANG, text, stale_s=silent_s)
    return round.faults.add(fault, 0, job.now)
