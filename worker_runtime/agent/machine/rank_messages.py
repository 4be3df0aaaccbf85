"""Applies a rank's messages to its slot and creates the reports for the controller. Pure."""

from msgspec.structs import replace

from ....protocol.control.rank_orders import StepAnswer
from ....protocol.faults import Fault, FaultKind
from ....protocol.log_events.faults import SlowEvent, StandsEvent, SwallowedEvent
from ....protocol.messages.agent_rank import AwaitsSave, Entered, Leaving, Parked, Passed, Raised, Ready, Returned
from ....protocol.messages.controller_agent import Activity, Report, SlotPhase
from ....protocol.messages.log_line import LogLine
from ....protocol.names import NO_ROUND
from ....protocol.reports.checked_step import CheckedStep
from ....protocol.reports.rescue import CanRescue, Rescuable, RescueOffer
from ....protocol.reports.resume_check import ResumeCheck
from .actions import Action
from .recovery import is_failed_health_check
from .slot import LocalSlot

SLOW_S = 1.0
"""A phase of a recovery that takes at least this long is logged."""

_Recorded = Parked | AwaitsSave | StepAnswer | CheckedStep | CanRescue | Rescuable | RescueOffer | ResumeCheck
"""Messages that do not change the slot's phase."""
LiveMessage = Ready | Entered | Raised | Returned | Passed | Leaving | LogLine | _Recorded
"""Messages that are ignored once their process has died. Checkpoint reports are always forwarded."""


def apply_message(local: LocalSlot, message: LiveMessage, step: int, check_at: float) -> list[Action]:
    """Apply a message from the live process in `local`.

    Args:
        step: The last step that the rank has pinged.
        check_at: The time of the first hang check, if the rank has just entered a round.
    """
    match message:
        case Ready():
            return _ready(local, message, step)
        case Entered():
            return _entered(local, message, step, check_at)
        case Raised() | Leaving():
            return _failed(local, message.fault, step)
        case Returned():
            return _returned(local, message, step)
        case Passed():
            return _passed(local, message)
        case LogLine():
            return [replace(message, slot=local.slot)]
        case _:
            return _record(local, message, step)


def _record(local: LocalSlot, message: _Recorded, step: int) -> list[Action]:
    """Copy a message that does not change the slot's phase into the slot's state."""
    match message:
        case Parked():
            return local.report_change(parked=message.repeat)
        case AwaitsSave(again=True):
            return local.report_change(awaits_repeat=message.step)
        case AwaitsSave():
            return local.report_change(awaits_stop=message.step)
        case StepAnswer():
            return local.report_change(answer=message)
        case CheckedStep():
            return local.report_change(checked=message)
        case ResumeCheck():
            return local.report_change(resume_check=message)
        case CanRescue():
            return local.report_change(can_rescue=True)
        case Rescuable():
            return local.report_change(rescuable=message.step)
        case RescueOffer():
            local.check_at = None  # the rank trains no more, and the controller's `barrier_timeout` applies
            return local.report_change(rescue=message, step=max(step, local.state.step))


def _ready(local: LocalSlot, message: Ready, step: int) -> list[Action]:
    """Record that the process waits at the restart barrier."""
    if local.entering is not None and message.round < local.entering:
        return []  # sent before the process received `Enter`
    local.entering = None
    local.check_at = None

    lines: list[Action] = []
    fault = local.state.fault
    if fault is None or is_failed_health_check(message.fault):
        fault = message.fault  # a failed health check replaces the fault that ended the round, which was reported
    elif fault.kind is FaultKind.SOFT_HANG and local.state.position is None:
        # The agent has not located the hung rank, so use the rank's own account of where it was interrupted.
        place = fault.place or message.where
        fault = replace(fault, place=place, in_collective=message.in_collective)
        if place:
            lines.append(_describe_hang(local, fault))
    lines += _warn_of_delays(local, message)

    if message.round == NO_ROUND:
        step = -1
    else:
        step = max(step, local.state.step)
    local.change(
        phase=SlotPhase.AT_BARRIER,
        # In a second resilient function the process starts at NO_ROUND again, but the job's round numbers continue.
        round=max(local.state.round, message.round),
        port=message.port,
        step=step,
        fault=fault,
        can_rescue=False,
        rescue=None,
    )
    return [*lines, Report((local.state,))]


def _describe_hang(local: LocalSlot, fault: Fault) -> LogLine:
    # A rank that was executing Python was not waiting for a peer. Thousands of others may have been.
    level = "warning" if fault.interpreter_runs else "debug"
    return LogLine.of(StandsEvent(f"main thread was blocked at {fault.place}", level=level, slot=local.slot))


SLOW_UNWIND_S = 10.0
"""A rank that takes this long to leave the training code gets a warning. Users cannot shorten the other phases."""

_PHASES = {
    "unwind": "to leave the training code",
    "abort": "to abort its collectives",
    "finalize": "to destroy its process groups and clean up",
    "health": "to check its health and free memory",
    "total": "in total",
}
"""What a rank does in each phase of `Ready.timings`."""


def _warn_of_delays(local: LocalSlot, message: Ready) -> list[LogLine]:
    """Return log lines about what has delayed the process on its way to the restart barrier."""
    lines: list[LogLine] = []
    slow_phases = [
        f"{seconds:.1f} s {_PHASES.get(phase, phase)}"
        for phase, seconds in message.timings.items()
        if seconds >= SLOW_S
    ]
    if slow_phases:
        text = f"slow to get ready for the restart: {', '.join(slow_phases)}"
        level = "warning" if message.timings.get("unwind", 0.0) >= SLOW_UNWIND_S else "info"
        lines.append(LogLine.of(SlowEvent(text, level=level, slot=local.slot)))
    if message.swallowed:
        text = f"the interrupt was caught and ignored at {', '.join(message.swallowed)}"
        lines.append(LogLine.of(SwallowedEvent(text, level="warning", slot=local.slot)))
    return lines


def _entered(local: LocalSlot, message: Entered, step: int, check_at: float) -> list[Action]:
    """Record that the process has called the training function, and forget what applied to its last round."""
    if local.entering != message.round:
        return []
    local.entering = None
    local.rounds += 1
    local.check_at = check_at
    local.cancelled = ()
    local.is_inspected = False
    local.covered = False
    local.returned_at = 0.0
    # Overwrite the step, because another resilient function may count its steps from the start.
    return local.report_change(
        phase=SlotPhase.RUNNING,
        round=message.round,
        step=step,
        fault=None,
        port=0,
        passed=None,
        position=None,
        activity=Activity.NONE,
        parked=0,
        awaits_repeat=-1,
        answer=None,
        rescuable=None,
        resume_check=None,
        can_rescue=False,
    )


def _returned(local: LocalSlot, message: Returned, step: int) -> list[Action]:
    local.check_at = None
    return local.report_change(
        phase=SlotPhase.RETURNED,
        round=message.round,
        step=step,
        left=message.left,
        exit_code=message.exit_code,
        exit_step=message.exit_step,
    )


def _passed(local: LocalSlot, message: Passed) -> list[Action]:
    """Record the rank's answer to `HoldSteps`. Only the first answer for each stop of the round counts."""
    state = local.state
    if message.round != state.round:
        return []
    if state.passed is not None and message.called_off <= state.called_off:
        return []
    return local.report_change(
        passed=message.step,
        repeats=message.repeats,
        own_handler=message.own_handler,
        called_off=message.called_off,
        unwritable=message.unwritable,
        uncompilable=message.uncompilable,
        ignores_stop=message.ignores_stop,
        parked=0,
        awaits_stop=-1,
    )


def _failed(local: LocalSlot, fault: Fault | None, step: int) -> list[Action]:
    """Record the fault of a process whose function has failed or that is about to exit."""
    if fault is None:
        return []
    known = local.state.fault
    # The previous round's fault is still set if the process fails while entering the function.
    if known is not None and known.round >= fault.round:
        return []
    fault = replace(fault, reused=local.rounds > 1)
    return local.report_change(fault=fault, step=max(step, local.state.step))
