"""Slots that run an unmodified script. The agent stands in for the restart barrier that the script lacks. Pure.

An idle slot has no process, only a port that is reserved for the next round's store. When the slot is assigned a rank,
a process is started with the environment variables that torchrun would set. Exit code 0 counts as a return from the
resilient function, any other exit is a fault, and an interrupt kills the process. Each process therefore runs a single
round, and every round uses a new generation of processes.
"""

from msgspec.structs import replace

from ....protocol.exit_codes import ExitCode
from ....protocol.faults import ExpiredTimeout, Fault, FaultKind
from ....protocol.messages.controller_agent import Directive, ExitRecord, Phase, Report, SlotPhase
from ....protocol.names import NO_ROUND
from ...shared.torchrun_variables import round_variables
from .actions import Action, HoldPort, SendToRank, Spawn
from .fatal_error import CRASHES
from .reconcile import JobTerms, assignment_of, enter_message, skip_round
from .slot import LocalSlot
from .stderr_exception import LastException, ends_with_exception, exception_of, is_missing_module

OVER = "the job is over"

_UNCAUGHT = 1
"""Python's exit code after an uncaught exception. Any other code was chosen by the script, so tracebacks in its output
are ignored.
"""


def reconcile_slot(local: LocalSlot, directive: Directive, terms: JobTerms) -> list[Action]:
    """Return the actions that move `local`, which is not GONE, toward the desired state `directive`."""
    for kill in directive.kill:
        if kill.slot == local.slot and kill.generation == local.generation:
            return _retire(local, kill.why, timeout=kill.timeout)
    if directive.phase is Phase.END:
        return _retire(local, OVER, logs=False)
    current = local.current_round
    if current is not None and current <= _last_ended_round(directive):
        return _leave_round(local, current, directive.cause)
    match directive.phase:
        case Phase.RUN:
            if current is None:
                return _enter_round(local, directive, terms)
            return _stop(local, directive, terms)
        case Phase.ABORT:
            return skip_round(local, directive.round)
        case Phase.RELEASE:
            return _release(local)
        case Phase.HOLD:
            return []


def _last_ended_round(directive: Directive) -> int:
    if directive.phase is Phase.ABORT:
        return directive.round
    return directive.round - 1


def _has_process(local: LocalSlot) -> bool:
    """Whether a process is running or being started."""
    return local.entering is not None or local.phase is SlotPhase.RUNNING


def _enter_round(local: LocalSlot, directive: Directive, terms: JobTerms) -> list[Action]:
    assignment = assignment_of(local, directive)
    if assignment is None or local.phase is not SlotPhase.AT_BARRIER or local.state.round >= directive.round:
        return []
    local.entering = directive.round
    # The first process is started by exec, because the fork server learns from it which modules to preload.
    environ = round_variables(enter_message(local, assignment, directive, terms))
    return [Spawn(local.slot, local.generation, local.generation > 1, environ)]


def _leave_round(local: LocalSlot, current: int, cause: str) -> list[Action]:
    # A script that has finished must run again, because its round was aborted.
    if not _has_process(local):
        return _reset(local, current)
    local.interrupted = current
    return local.kill(cause or "the round is over", hangs=local.state.fault is not None, logs=False)


def _stop(local: LocalSlot, directive: Directive, terms: JobTerms) -> list[Action]:
    """Start an orderly stop: send SIGTERM and let the script exit in its own way."""
    if not directive.hold or not _has_process(local):
        return []
    local.stopped = directive.round
    grace_s = None if local.has_called_pretrain else terms.settings.lead_s  # such a script has nothing to save yet
    return local.kill("the job is stopping", hangs=False, logs=False, grace_s=grace_s)


def _retire(local: LocalSlot, why: str, *, logs: bool = True, timeout: ExpiredTimeout | None = None) -> list[Action]:
    """Retire the slot: kill its process, or report the slot as gone if it has none."""
    if _has_process(local):
        return local.kill(why, hangs=False, logs=logs, timeout=timeout)
    return local.report_change(phase=SlotPhase.GONE, exit=ExitRecord(0, killed_by=why, timeout=timeout))


def _release(local: LocalSlot) -> list[Action]:
    """Report that the slot has completed the job, with the exit status of its script."""
    # Report both phases, as for a process that leaves its resilient function and then exits.
    local.change(phase=SlotPhase.OUTSIDE, functions=local.state.functions + 1)
    outside = local.state
    local.change(phase=SlotPhase.GONE, exit=local.left or ExitRecord(0))
    return [Report((outside, local.state))]


def _reset(local: LocalSlot, round: int) -> list[Action]:
    """Reset the slot to wait for a rank assignment after `round`, under the next generation."""
    fresh = LocalSlot.new(local.slot, local.state.index, local.generation + 1, local.spawned, is_unmodified=True)
    # In place, because the slot table and the callers refer to `local`.
    for name in LocalSlot.__slots__:
        setattr(local, name, getattr(fresh, name))
    local.change(round=round)
    return [HoldPort(local.slot, local.generation)]


def is_idle(local: LocalSlot) -> bool:
    """Whether the slot is idle and has no process."""
    return local.is_unmodified and local.is_at_barrier


def make_room(local: LocalSlot) -> list[Action]:
    """Report an idle slot as gone, so that a hot spare process can be started in it."""
    assert not _has_process(local), "a process that is reported as gone without a kill would keep running"
    return local.report_change(phase=SlotPhase.GONE, exit=ExitRecord(0, killed_by="replaced by a hot spare process"))


def port_held(local: LocalSlot, port: int) -> list[Action]:
    """Mark the slot as idle and ready for a rank assignment."""
    if local.phase is not SlotPhase.STARTING:
        return []
    return local.report_change(phase=SlotPhase.AT_BARRIER, port=port)


def spawned(local: LocalSlot, pid: int, check_at: float) -> list[Action]:
    """Record that the script has started. check_at: the time of the first hang check"""
    local.check_at = None if local.killing else check_at
    round = local.entering
    local.entering = None
    return local.report_change(
        phase=SlotPhase.RUNNING, pid=pid, round=local.state.round if round is None else round, port=0
    )


def adopt(local: LocalSlot, directive: Directive, check_at: float, *, fits: bool) -> list[Action]:
    """Treat a process that was started for a resilient function as an unmodified script from now on.

    fits: it has a rank in this round and was started with that rank's variables. Otherwise it is replaced.
    """
    local.change(plain=True)
    local.entering = directive.round
    if fits and local.state.pid:
        return spawned(local, local.state.pid, check_at)
    if fits:
        return []  # the process is being started
    if assignment_of(local, directive) is None:
        # A hot spare. With a rank, its end is a fault and all ranks are restarted.
        local.interrupted = directive.round
    return local.kill("the script trains without a resilient function", hangs=False, logs=False)


def enter(local: LocalSlot, directive: Directive, terms: JobTerms) -> list[Action]:
    """Let a script that seemed unmodified enter the resilient function that it has called, in its current round."""
    local.change(plain=False)
    assignment = assignment_of(local, directive)
    if local.killing or directive.phase is not Phase.RUN or assignment is None or local.state.round != directive.round:
        return []  # the process is about to be killed
    local.entering = directive.round
    return [SendToRank(local.slot, local.generation, enter_message(local, assignment, directive, terms))]


def withdraw(local: LocalSlot) -> list[Action]:
    """Take a script out of its round, and treat it as a process on its way to `pretrain()`. This reverses `adopt`."""
    if local.phase is SlotPhase.RETURNED:
        return local.report_change(plain=False, phase=SlotPhase.GONE, round=NO_ROUND, exit=local.left)
    if not _has_process(local):
        return []  # the slot gets a hot spare
    local.entering = None
    local.check_at = None
    return local.report_change(plain=False, phase=SlotPhase.STARTING, round=NO_ROUND, port=0, step=-1)


def _with_uncaught_exception(record: ExitRecord, unwinding: Fault | None) -> ExitRecord:
    """Name the exception that was ending a script when it crashed, unless native code has named an error of its own.

    unwinding: the exception that the script's observer has reported. A traceback alone may be that of a handled one.
    """
    if record.code not in CRASHES or unwinding is None or (record.error and not record.peer_error):
        return record
    raised = exception_of(record.stderr)
    if raised is None or raised.error != unwinding.error:
        return record
    return replace(record, error=raised.message, peer_error=unwinding.peer_error)


def _fatal_exception(local: LocalSlot, record: ExitRecord) -> LastException | None:
    """Return the exception that has ended a script. A traceback in its output may be that of a handled one."""
    if record.code != _UNCAUGHT:
        return None
    printed = exception_of(record.stderr)
    if is_missing_module(record.stderr):
        return printed
    observed = local.unwinding
    if observed is not None and observed.kind is FaultKind.EXCEPTION:
        place = observed.place
        if printed is not None and printed.error == observed.error:
            place = printed.place  # a SyntaxError has no frame at its place
        return LastException(observed.error, observed.message, place, observed.peer_error)
    # A rank that has logged the loss of a peer is a victim, however it exits.
    if printed is not None and printed.peer_error:
        return printed
    if local.is_observed or not ends_with_exception(record.stderr):
        return None
    return printed


def exited(local: LocalSlot, record: ExitRecord, directive: Directive) -> list[Action]:
    """Record that an unmodified script's process has exited or could not be started."""
    round = local.current_round
    current = NO_ROUND if round is None else round
    after = local.after_function
    chosen = None
    if after is not None and after.overdue:
        chosen = after.code
    if chosen is not None:  # the script had finished, and was killed because its exit took too long
        record = replace(record, code=chosen)
    record = _with_uncaught_exception(record, local.unwinding)
    raised = _fatal_exception(local, record)
    # Such an exception is the script's own fault, even if the agent was killing the script at the time.
    own_error = raised is not None and not raised.peer_error and not raised.is_from_signal
    # A script that destroys its process group in `finally` makes its peers fail first, and may be killed before it
    # has printed its traceback.
    cut_short = None
    if local.interrupted == current and not own_error and chosen is None:
        cut_short = local.unwinding
    if cut_short is not None and not cut_short.peer_error:
        raised = None
        own_error = True
        record = replace(record, code=cut_short.code or _UNCAUGHT)
        local.change(fault=cut_short)
    by_itself = chosen is not None or not local.killing or own_error
    local.entering = None
    if directive.phase is not Phase.END and round is not None:
        # After SIGTERM for an orderly stop, any exit counts as a return, because a script may have no handler.
        if local.stopped == current or (by_itself and record.code == 0):
            if record.code >= 0:
                local.left = record
            else:
                local.left = replace(record, killed_by=local.killing, timeout=local.kill_timeout)
            signalled = record.code < 0 or record.code == ExitCode.TERMINATED  # a shell reports SIGTERM as 143
            return local.report_change(
                phase=SlotPhase.RETURNED, round=current, pid=0, exit_code=record.code if signalled else None
            )
        # The agent has killed the script to end the round, which is no fault.
        if local.interrupted == current and not by_itself:
            return _reset(local, current)
    if raised is not None and by_itself:
        state = local.state
        fault = Fault(
            state.slot,
            state.generation,
            current,
            FaultKind.EXCEPTION,
            raised.message,
            record.stderr,
            error=raised.error,
            place=raised.place,
            peer_error=raised.peer_error,
        )
        if local.unwinding is not None:
            fault = replace(
                fault,
                origin=local.unwinding.origin,
                device_error=local.unwinding.device_error or fault.device_error,
                masked_signs=local.unwinding.masked_signs,
            )
        local.change(fault=fault)
    if by_itself:
        record = replace(record, killed_by="", timeout=None)
    else:
        record = replace(record, killed_by=local.killing, timeout=local.kill_timeout)
    return local.report_change(phase=SlotPhase.GONE, round=current, exit=record)
