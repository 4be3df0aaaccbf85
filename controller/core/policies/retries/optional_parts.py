"""Switches off an optional part that has failed (`protocol/optional/parts.py`), for the rest of the attempt.

Rules:
1. The first failure of a part gets one warning, and a remark in the status and in the job's last line.
2. If a part has ended a round, the restart is free once. It uses no budget, and blames no checkpoint, rank or node.
3. A hang is a part's failure only if its collective is in a deadlock with others, and all ranks then leave the round
   by themselves. Healthy ranks also wait in perdure's collectives for a hung GPU, whose rank cannot do that.
4. A rank that waits for a voter through a file or a socket looks like one that hangs. So the first hang of a vote
   through the store counts against the missing rank, and a second one at the same step against the vote.
   `first_vote.py` says when another failure counts as such a hang.
"""

from collections.abc import Callable
from typing import Any

from .....protocol.faults import RECOVERY_FAILED, Fault, FaultKind
from .....protocol.log_events.faults import SwitchedOffEvent
from .....protocol.optional.parts import PARTS, OptionalPart, PartFailure
from .....protocol.remarks import Topic
from .....protocol.reports.position import VOTE_GROUP
from ...state.blame import HANGS
from ...state.job_state import JobState
from ..processes.process_replacement import may_replace_processes
from . import first_vote


def switch_off(job: JobState, failure: PartFailure) -> None:
    if failure.part is OptionalPart.WARM_UP:
        switch_off_warm_up(job, f"{failure.where}: {failure.error}", failure.detail)
        return
    reason = f"perdure's own code has failed in {failure.where} ({failure.error})"
    _switch_off(job, failure.part, reason, advice=f"Please report this bug with its traceback\n{failure.detail}")


def switch_off_warm_up(job: JobState, cause: str, detail: str = "") -> None:
    """That part runs the user's model, so its failure need not be a bug of perdure."""
    advice = f"The job restarts from the same checkpoint. Leave out --warm-up-stages to avoid this restart\n{detail}"
    _switch_off(job, OptionalPart.WARM_UP, f"its pass has failed ({cause})", advice=advice)


def _switch_off(job: JobState, part: OptionalPart, reason: str, *, advice: str) -> None:
    off = job.parts.off
    if part in off:
        return
    facts = PARTS[part]
    ended = [each for each in (part, *facts.dependents) if each not in off]
    off.update(dict.fromkeys(ended, job.round.index))
    all_names = ", ".join(PARTS[each].name for each in off)
    job.training.remarks[Topic.SWITCHED_OFF] = f"perdure has switched off {all_names}"
    names = " and ".join(PARTS[each].name for each in ended)
    text = f"the job continues without {names}, because {reason}. Now {facts.consequence}. {advice}"
    job.log(SwitchedOffEvent(text.strip(), level="warning", part=part.value))


def guarded(part: OptionalPart, act: Callable[..., object]) -> Callable[..., Any]:
    """Wrap a handler or a rule of `part` that only records and logs. The core has no access to the `Switch`."""

    def run(job: JobState, *event: object) -> object:
        try:
            return act(job, *event)
        except Exception as error:
            switch_off(job, PartFailure.of(part, "the controller", error, reads_source=False))
            return False

    return run


def confirm_deadlock(job: JobState) -> None:
    """Once all ranks have left a round that hung because of a part, replace their hangs by the part's fault."""
    round = job.round
    faults = [report.fault for report in round.faults.reports.values()]
    if not faults:  # a stop has interrupted the round
        return
    is_hang = not round.faults.killed and all(map(_has_only_waited, faults))
    if is_hang and round.hang.part is not None:
        switch_off(job, PartFailure(round.hang.part, "a collective", "the ranks have entered different collectives"))
        _blame_part(job, round.hang.part)
        return
    step = first_vote.waited_step(job)
    if is_hang:
        pending = (operation for position in round.hang.positions.values() for operation in position.begun)
        step = min((operation.number for operation in pending if operation.group == VOTE_GROUP), default=step)
    if step is None:
        return
    if step == job.parts.hung_vote:
        reason = f"two rounds have failed after a wait in the vote of step {step}"
        advice = (
            "If a rank waits there for another one's file or socket, pass --rescue off, or let it wait with "
            "torch.distributed instead"
        )
        _switch_off(job, OptionalPart.STORE_VOTES, reason, advice=advice)
        if is_hang:  # any other fault stays the root cause, because it may be a real one
            _blame_part(job, OptionalPart.STORE_VOTES)
    job.parts.hung_vote = step


def _blame_part(job: JobState, part: OptionalPart) -> None:
    cause = job.round.faults.attribute().cause
    job.round.faults.add(fault_of_part(job, part), cause.rank, cause.at)


def fault_of_part(job: JobState, part: OptionalPart) -> Fault:
    """Return the fault with which `part` takes the place of the round's root cause."""
    cause = job.round.faults.attribute().cause
    return job.round.new_fault(
        cause.rank,
        FaultKind.OPTIONAL_PART,
        f"perdure has switched off {PARTS[part].name}",
        error=part.value,
        step=cause.fault.step,
        stale_s=cause.fault.stale_s,
        of_job=True,
    )


def _has_only_waited(fault: Fault) -> bool:
    return fault.peer_error or (fault.kind in HANGS and fault.error != RECOVERY_FAILED)


def grant_free_restart(job: JobState, cause: Fault) -> bool:
    """Return whether the restart after the closed round is the free one of a part, or of a first vote."""
    if first_vote.grant_free_restart(job):
        return True
    if cause.kind is not FaultKind.OPTIONAL_PART:
        return False
    part = OptionalPart(cause.error)
    if part in job.parts.restarted:
        return False
    if part is OptionalPart.WARM_UP:  # without a restart, each attempt would fail in its first step
        job.preventive.free_rounds += 1
    elif job.settings.num_in_job_restarts == 0:
        return False
    job.parts.restarted.add(part)
    if may_replace_processes(job):  # the part may have left anything behind in them
        job.budget.recovery.renew_after(job.round.index)
    return True
