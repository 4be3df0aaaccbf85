"""Follows the pass of `warm_up_stages`, and takes any failure in it for the pass's own.

The pass runs the user's model on noise (`integrations/megatron/bridge/warm_up.py`). It may crash, hang or run out of
memory where no step would, so such a failure says nothing about the rank, its node or the checkpoint.

Rules:
1. A round has failed in the pass if its root cause is a rank that is in the pass. If no rank has failed by itself, as
   in a hang, one rank in the pass is enough.
2. A lost node or a broken device keeps its effect, because the pass cannot cause either.
3. The part is then switched off, and has its free restart (`optional_parts.py`).
"""

from .....protocol.control.script_requests import WarmUpDeclined, WarmUpProgress
from .....protocol.faults import DEVICE_FAULT, LINK_FLAP, Fault, FaultKind
from .....protocol.log_events.job import StageWarmUpEvent
from .....protocol.optional.parts import OptionalPart
from ...state import wording
from ...state.blame import Strength
from ...state.job_state import JobState
from ...state.optional_parts import WarmUpPass
from . import optional_parts


def on_declined(job: JobState, event: WarmUpDeclined) -> None:
    if not job.parts.has_declined_warm_up:
        job.parts.has_declined_warm_up = True
        job.log(StageWarmUpEvent(f"warm_up_stages has no effect, because {event.reason}", level="warning"))


def decline_without_megatron(job: JobState) -> bool:
    """Only Megatron's adapter sends the fields of its training, and it declines by itself."""
    if job.round.times.entered is None or job.round.is_unmodified_script:  # which may yet call `pretrain()`
        return False
    job.parts.has_checked_warm_up = True
    if not job.script.is_megatron:
        on_declined(job, WarmUpDeclined("it needs Megatron Bridge"))
    return False


def on_progress(job: JobState, event: WarmUpProgress) -> None:
    if event.round != job.round.index:
        return
    if job.parts.warm_up.round != event.round:
        job.parts.warm_up = WarmUpPass(event.round, began=job.now)
    warm_up = job.parts.warm_up
    if event.is_running:
        warm_up.running.add(event.rank)
        return
    if event.rank not in warm_up.running:
        return
    warm_up.running.remove(event.rank)
    warm_up.finished += 1
    if warm_up.finished == job.round.size:
        job.log(StageWarmUpEvent(f"all stages of the pipeline have warmed up in {job.now - warm_up.began:.1f} s"))


def confirm_failure(job: JobState) -> None:
    """Once all ranks have left a round that has failed in the pass, replace its root cause by the part's fault."""
    round = job.round
    running = job.parts.warm_up.running
    if job.parts.warm_up.round != round.index or not running or not round.faults.reports:
        return
    if any(_is_of_hardware(report.fault) for report in round.faults.reports.values()):
        return
    blame = round.faults.attribute()
    if blame.cause.strength is Strength.CULPRIT and blame.cause.rank not in running:
        return
    optional_parts.switch_off_warm_up(job, wording.root_cause(blame))
    fault = optional_parts.fault_of_part(job, OptionalPart.WARM_UP)
    round.faults.reports[fault.slot, fault.generation].fault = fault
    round.faults.blame = None


def _is_of_hardware(fault: Fault) -> bool:
    return fault.kind in (FaultKind.NODE_LOST, FaultKind.AGENT_LOST) or fault.error in (DEVICE_FAULT, LINK_FLAP)
