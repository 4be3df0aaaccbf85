"""Lets an orderly stop happen one step earlier if all ranks keep checking the finished step, as in an evaluation.

A rank that repeats `should_stop` with the step before the agreed one *parks*: it blocks there and reports that. If all
ranks are parked at once, none is in a collective or in the next step, so all can stop. A parked rank continues only
when `StopState.repeats` reaches the number of its call, so its report stays true until this module decides.

Phases, starting when the first rank parks:
1. Ranks park in their next call. That suffices if they are in the same batch, or use no collectives.
2. A rank may have passed one more call and now wait in a collective for the parked ranks. So all ranks continue to the
   first call that no rank has passed, and park there.
3. Some rank does not park, for example because it has left the evaluation. All ranks continue to the agreed step.
"""

from .....protocol.log_events.job import StopStepEvent, StopWaitsEvent
from ...state import wording
from ...state.job_state import JobState
from ...state.phase import JobPhase, Timer

ANY_CALL, SAME_CALL, DECIDED = range(3)

ANY_CALL_S = 1.0
"""The longest duration of phase 1."""
SHARE = 0.2
"""The largest fraction of the stop's time limit that one phase may take."""
SAME_CALL_S = 30.0
"""The longest duration of phase 2."""
ALL_CALLS = 1 << 62


def decide(job: JobState, lead_s: float) -> None:
    """Stop a step early if all ranks block in `should_stop` at the finished step. `lead_s` is their time to stop."""
    stop = job.stop
    round = job.round
    if stop.park_phase == DECIDED or not stop.parked or job.phase is not JobPhase.RUNNING:
        job.disarm(Timer.PARKED)
        if stop.park_phase != DECIDED and stop.parked and job.phase is JobPhase.COMPLETING:
            _give_up(job, "some ranks have left the training code")
    elif len(stop.parked) == round.size:
        stop.step -= 1
        _close(job)
        job.log(StopStepEvent(f"all ranks stop after step {stop.step}, which they have finished", step=stop.step))
    elif Timer.PARKED not in job.timers:
        phase_s = ANY_CALL_S if stop.park_phase == ANY_CALL else SAME_CALL_S
        job.arm(Timer.PARKED, min(SHARE * lead_s, phase_s))
    elif not job.is_due(Timer.PARKED):
        return
    elif stop.park_phase == ANY_CALL:
        stop.park_phase = SAME_CALL
        states = [record.state for record in round.assignments.values()]
        stop.repeats = max((state.repeats for state in states if state.passed == stop.step - 1), default=0)
        stop.parked = {rank for rank in stop.parked if round.assignments[rank].state.parked > stop.repeats}
        job.touch_all()
        decide(job, lead_s)
    else:
        missing = wording.ranks(rank for rank in round.assignments if rank not in stop.parked)
        _give_up(job, f"{missing} did not ask again whether to stop after step {stop.step - 1}")


def _give_up(job: JobState, why: str) -> None:
    job.stop.repeats = ALL_CALLS
    _close(job)
    step = job.stop.step
    job.log(
        StopWaitsEvent(f"cannot stop at step {step - 1}: {why}; all ranks continue to step {step}", level="warning")
    )


def _close(job: JobState) -> None:
    assert job.stop.park_phase != DECIDED, "the stop step is lowered or confirmed only once"
    job.stop.park_phase = DECIDED
    job.stop.parked.clear()
    job.disarm(Timer.PARKED)
    job.touch_all()
