"""Replaces a process whose in-process recovery has failed or is overdue. Pure.

The rank reports the step that it is in (`collectives/deadlines.py`), and the agent keeps the time. The fault that the
controller gets ranks below the one that ended the round, so a rank that is replaced here is not blamed for that.
"""

from ....protocol.faults import RECOVERY_FAILED, ExpiredTimeout, Fault, FaultKind
from ....protocol.messages.agent_rank import Entered, Ready, Recovering
from ....protocol.messages.controller_agent import Directive
from ....protocol.settings import Settings
from .actions import Action
from .slot import LocalSlot

BEFORE_RESTART_S = 2.0
"""The timeout of a recovery step if the process is going to be replaced anyway, and has no rescue to write.

A longer wait could gain only an orderly exit.
"""


def step_limit_s(settings: Settings, directive: Directive) -> float:
    """Return how many seconds one step of a rank's in-process recovery may take."""
    limit = settings.recovery_timeout
    if directive.restarts_processes:
        return min(limit, BEFORE_RESTART_S)
    return limit


def record_step(local: LocalSlot, message: Recovering, now: float) -> None:
    """Record which recovery step a process is in. A report that comes after the process has left its round is stale."""
    if local.is_at_barrier and not message.failed:
        return
    local.recovering = message if message.step else None
    local.recovering_since = now - message.elapsed_s


def end_recovery_steps(local: LocalSlot, message: Ready | Entered, now: float) -> None:
    """Mark a rank's in-process recovery as finished. After a failed health check, start timing its exit instead."""
    if isinstance(message, Ready) and is_failed_health_check(message.fault):
        local.recovering = Recovering("its exit after a failed health check")
    else:
        local.recovering = None
    local.recovering_since = now


def step_deadline(local: LocalSlot, limit: float) -> float | None:
    """Return when the current step of a rank's in-process recovery has to be checked."""
    if local.recovering is None or local.killing or not local.alive:
        return None
    if local.recovering.failed:
        return local.recovering_since
    return local.recovering_since + limit


def check_step(local: LocalSlot, now: float, limit: float, *, observe_only: bool) -> list[Action]:
    """Kill the process if a step of its in-process recovery has failed or is overdue."""
    recovering = local.recovering
    due = step_deadline(local, limit)
    if recovering is None or due is None or now < due:
        return []
    local.recovering = None
    # `observe_only` spares only a slow step. After a failed one, the process cannot be used again.
    if recovering.failed:
        return _replace_process(local, recovering.step, hangs=False)
    why = f"{recovering.step} did not finish within {limit:g} s (recovery_timeout)"
    if observe_only:
        return [local.observed(why)]
    return _replace_process(local, why, hangs=True, timeout=ExpiredTimeout("recovery_timeout"))


def _replace_process(local: LocalSlot, why: str, *, hangs: bool, timeout: ExpiredTimeout | None = None) -> list[Action]:
    """Kill a process that cannot recover, and report that as its fault unless a failed health check is reported."""
    state = local.state
    if is_failed_health_check(state.fault):
        return local.kill(why, timeout=timeout)
    fault = Fault(
        slot=state.slot,
        generation=state.generation,
        round=state.round,
        kind=FaultKind.BARRIER_LATE,
        message=f"cannot recover in process and is replaced: {why}",
        step=state.step,
        error=RECOVERY_FAILED,
        in_collective=True,
    )
    return local.report_change(fault=fault) + local.kill(why, hangs=hangs, logs=False, timeout=timeout)


def is_failed_health_check(fault: Fault | None) -> bool:
    return fault is not None and fault.kind is FaultKind.HEALTH_CHECK
