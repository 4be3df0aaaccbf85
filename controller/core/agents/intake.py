"""Records the agents' slot reports in the job's state, and any faults among them in the current round.

This module makes no decisions: the phase's rules do, after the whole report is recorded. Reports may arrive twice, late
or out of order. A report affects the round only if both its slot *and* its generation belong to the round.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from ....protocol.exit_codes import POLICY_CODES
from ....protocol.faults import DEVICE_FAULT, DYING, UNWRITABLE_SAVE, ExpiredTimeout, Fault, FaultKind
from ....protocol.log_events.faults import FaultEvent, KilledEvent, SlotGoneEvent
from ....protocol.log_events.job import ProgramEvent
from ....protocol.log_events.processes import AgentStatusEvent
from ....protocol.messages.controller_agent import Activity, ExitRecord, SlotPhase, SlotState
from ....protocol.names import NO_ROUND
from ....protocol.reports.checked_step import PEER_REJECTED, REJECTED
from ....protocol.reports.debugger import DebuggerState
from ....protocol.reports.reuse import Reuse
from ..saves.ownership import framework_failures
from ..state import wording
from ..state.blame import HANGS, Strength, is_bare_death, is_told_later
from ..state.events import Reported
from ..state.job_state import Death, JobState
from ..state.phase import ENDING, IN_THE_FUNCTION, JobPhase, Timer
from ..state.roster import AgentRecord, SlotRecord, SlotStatus
from ..state.round import RoundState
from . import losses, results

NEVER_BEGAN = frozenset({2, 126, 127})
"""The exit codes of a script with bad arguments and of a command that cannot be run."""

_RESTARTING = frozenset({JobPhase.ABORTING, JobPhase.RUNNING})


def on_report(job: JobState, event: Reported) -> None:
    """Record the slots that an agent has reported, unless it was declared lost."""
    agent = job.roster.agents.get(event.agent)
    if agent is None or agent.lost:
        return
    if job.unlogged_losses:
        losses.log_agents(job, agent.node)
    if job.phase in _RESTARTING and not job.round.hang.to_locate:
        _take_quickly(job, agent, event.slots)
    else:
        take(job, agent, event.slots)


def _take_quickly(job: JobState, agent: AgentRecord, slots: Iterable[SlotState]) -> None:
    """Record slot states like `take`, with a fast path for ranks that only leave or enter the training function.

    A restart sends two such reports per rank, so the conditions are written out here instead of in a function.
    """
    round = job.round
    budget = job.budget
    records = agent.slots
    census = job.roster.census
    for state in slots:
        record = records.get(state.slot)
        if (
            # It is not the latest report of one of this round's ranks,
            record is None
            or record.rank is None
            or state.round != round.index
            or state.generation != record.state.generation
            or state.change < record.state.change
            # or it has other news.
            or state.step > budget.furthest_step
            or state.awaits_repeat >= 0
            or state.reuse is Reuse.SPENT
            or state.debugger is not record.state.debugger
            or (state.resume_check is not None and state.resume_check != record.state.resume_check)
            or not (state.fault is None and state.position is None and state.checked is None)
            or (
                state.phase is SlotPhase.RUNNING
                and (state.passed is not None or state.can_rescue or state.rescue is not None)
            )
        ):
            _record_slot(job, agent, state)
        elif state.phase is SlotPhase.AT_BARRIER and record.standing is SlotStatus.INSIDE:
            record.state = state
            record.standing = SlotStatus.READY
            record.left_round = state.round
            census.ready += 1
            round.to_settle.discard(record.rank)
        elif state.phase is SlotPhase.RUNNING and record.standing is SlotStatus.READY:
            record.state = state
            record.standing = SlotStatus.INSIDE
            record.left_round = NO_ROUND
            census.ready -= 1
            round.to_enter.discard(record.rank)
        else:
            _record_slot(job, agent, state)


def take(job: JobState, agent: AgentRecord, slots: Iterable[SlotState]) -> None:
    """Record the reported states of the agent's slots."""
    for state in slots:
        _record_slot(job, agent, state)


def _record_slot(job: JobState, agent: AgentRecord, state: SlotState) -> None:
    """Record everything that one slot's state says about its process, its rank and the round."""
    record = _updated(job, agent, state)
    if record is None:
        return
    budget = job.budget
    # A slot keeps reporting the step of its last round, which may no longer count, as after a rollback.
    if state.step > budget.furthest_step and state.round >= budget.counts_from:
        budget.furthest_step = state.step
        budget.sound = True
    if record.ready_since is None and state.phase is SlotPhase.AT_BARRIER:
        record.ready_since = job.now
    if state.has_own_group and not job.script.has_own_group:
        job.script.has_own_group = True
        job.touch_all()
        job.log(ProgramEvent("the script creates its own process group, so all processes of a round start together"))
    if record.is_spent:
        job.roster.spent.append(record)
    if job.phase is JobPhase.RELEASED and record.waits_for(job.completed):
        job.gathered.add(record)
    if agent.has_slot_orders and record.standing in (SlotStatus.CONDEMNED, SlotStatus.AWAITED):
        job.touch(agent)
    _pass_barriers(job.round, record)
    _record_position(job, record)
    _record_activity(job, record)
    _record_stop_reply(job, record)
    if state.awaits_repeat >= 0:
        _record_repeated_save(job, record)
    _record_rescue(job, record)
    check = state.resume_check
    if check is not None and check.round == job.round.index and record.rank is not None:
        job.round.resume.note(record.rank, check)
    if state.checked is not None:
        results.record_checks(job, record, state.checked)
    if state.fault is not None:
        _record_fault(job, record, state.fault)
    if state.phase is SlotPhase.GONE:
        assert state.exit is not None, "a slot that is GONE has an exit record"
        _record_exit(job, record, state.exit)


def _updated(job: JobState, agent: AgentRecord, state: SlotState) -> SlotRecord | None:
    """Write `state` into its slot's record. Return the record, or None if the state needs no further handling."""
    record = agent.slots.get(state.slot)
    if record is None:
        record = job.roster.add(agent, state)
        job.debuggers.note(record)
        return record
    before = record.state
    if not record.take(state):
        return None
    if state.debugger is not before.debugger or state.debugger is DebuggerState.AT_PROMPT:
        job.debuggers.note(record)
    # The rest concerns a process that was taken for an unmodified script, and has turned out not to be one.
    if not before.plain or state.plain or state.generation != before.generation:
        return record
    if state.phase in (SlotPhase.AT_BARRIER, SlotPhase.RUNNING) and job.unmodified_script is not False:
        job.unmodified_script = False  # an agent that has only hot spares cannot see this by itself
        job.touch_all()
    if _ends_during_adoption(job, record):
        return None
    return record


def _ends_during_adoption(job: JobState, record: SlotRecord) -> bool:
    """Handle an unmodified script that exits with 0 before its agent knows the round; see `processes/preview.py`."""
    state = record.state
    if record.rank is None or state.round != NO_ROUND:
        return False
    if state.phase is SlotPhase.DYING or (state.exit is not None and state.exit.code == 0):
        record.state = replace(state, plain=True)
        if state.exit is not None:
            job.round.to_enter.discard(record.rank)
            job.round.to_return.discard(record.rank)
        return True
    return False


def _pass_barriers(round: RoundState, record: SlotRecord) -> None:
    """Remove the slot's rank from the sets of ranks that the round waits for, as far as its state allows."""
    rank = record.rank
    state = record.state
    if rank is None:  # a hot spare, or the successor of the process that had the rank
        round.to_settle.discard(round.rank_of.get(record, -1))
        return
    if record.left_round >= round.index:
        round.to_settle.discard(rank)
    if state.round == round.index and state.phase in (SlotPhase.RUNNING, SlotPhase.RETURNED):
        round.to_enter.discard(rank)
        if state.phase is SlotPhase.RETURNED:
            round.to_return.discard(rank)
            if state.exit_code is not None:
                round.exited.add(rank)


def _record_stop_reply(job: JobState, record: SlotRecord) -> None:
    """Record whether a rank that is asked to stop has its own signal handler, blocks, or could save a step."""
    stop = job.stop
    state = record.state
    if state.passed is None or record.rank is None or state.round != job.round.index:
        return
    if state.called_off != job.round.checkpoints.called_off:
        return  # the reply is to an earlier stop, which was called off
    if stop.tentative is not None and state.awaits_stop >= 0:
        stop.tentative.waiting.add(record.rank)
        stop.tentative.step = state.awaits_stop
    if state.own_handler:
        stop.own_handlers = True
    # A rank that has parked in an earlier call has since been allowed to continue.
    if state.parked > stop.repeats:
        stop.parked.add(record.rank)
    if state.rescuable is not None:
        job.round.rescue.note_answer(record.rank, state.rescuable)


def _record_repeated_save(job: JobState, record: SlotRecord) -> None:
    """Record that a rank waits for the reply on a step that it has saved before."""
    checkpoints = job.round.checkpoints
    step = record.state.awaits_repeat
    if record.rank is None or record.state.round != job.round.index:
        return
    if step > checkpoints.repeated_step:
        checkpoints.repeated_step = step
        checkpoints.repeating = {record.rank}
    # The set is empty once the reply is given, and a repeated report must not reopen it.
    elif step == checkpoints.repeated_step and checkpoints.repeating:
        checkpoints.repeating.add(record.rank)


def _record_rescue(job: JobState, record: SlotRecord) -> None:
    """Record whether the trainer marks its updates, and what a rank can save after a fault."""
    round = job.round
    state = record.state
    if state.round != round.index or not (state.can_rescue or state.rescue) or record not in round.rank_of:
        return
    round.rescue.is_possible = True
    # A rank repeats its offer in every report, also after an order has answered it.
    if state.rescue is None or state.rescue.attempt != round.rescue.next_attempt:
        return
    round.rescue.offers[round.rank_of[record]] = state.rescue
    if job.phase is JobPhase.PLANNING:  # a planned restart, which has its own checkpoint
        round.rescue.decline(round.index)
        job.touch_all()


def _record_position(job: JobState, record: SlotRecord) -> None:
    """Record where the rank is blocked. A rank that has left the training function is no longer waited for."""
    round = job.round
    rank = record.rank
    state = record.state
    if rank is None:
        return
    if state.position is not None and state.round == round.index:
        round.hang.positions[rank] = state.position.within(rank, round.size)
    if round.hang.to_locate and (state.position is not None or state.phase is not SlotPhase.RUNNING):
        round.hang.to_locate.discard(rank)


def _record_activity(job: JobState, record: SlotRecord) -> None:
    """Record whether a rank waits or does long work. `completion_timeout` does not run during declared work."""
    round = job.round
    state = record.state
    if record.rank is None or state.round != round.index or job.phase not in IN_THE_FUNCTION:
        return
    before = round.activities.work
    if round.activities.note(record.rank, state.activity):
        job.touch_all()
        # The timer has kept running during the declared work, so give the ranks their full time again.
        if before is Activity.DECLARED and Timer.COMPLETION in job.timers:
            job.arm(Timer.COMPLETION, job.settings.completion_timeout)


# ---- faults ---------------------------------------------------------------------------------------------------


def _record_fault(job: JobState, record: SlotRecord, fault: Fault) -> None:
    """Add the fault that a rank has reported to the round's reports, if it belongs to this round."""
    round = job.round
    rank = record.rank
    phase = record.state.phase
    if rank is None or fault.generation != record.state.generation:
        return
    if job.phase in ENDING and job.closed is round and is_bare_death(fault):
        return  # the rank exits because the job ends, which must not replace the root cause of the last round
    if phase is SlotPhase.DYING and rank in round.to_enter and fault.round < round.index:
        # The process is dying before it entered this round. Its reported fault belongs to the previous round.
        fault = Fault(
            fault.slot, fault.generation, round.index, FaultKind.SIGNAL, DYING, step=fault.step, entered=fault.entered
        )
    if fault.round == round.index:
        job.budget.recovery.note(fault, rank)
        _add_report(job, round, record, fault, answered=phase is SlotPhase.AT_BARRIER, level=_level_of(round, fault))


def _level_of(round: RoundState, fault: Fault) -> str:
    """Return the log level of a fault, so that one failure produces one error line.

    - Only the first victim is a warning. The round's summary counts the others.
    - Hangs and rejected results are debug lines, because `policies/diagnosis/hangs.py` and `results.py` log their
      diagnosis.
    - A dying process is a warning. The error follows when its signal or exit code is known.
    - The fault of an optional part is a debug line, because `policies/retries/optional_parts.py` logs a warning.
    """
    if fault.kind is FaultKind.OPTIONAL_PART:
        return "debug"
    if (fault.kind in HANGS and not round.faults.has_failure) or fault.error in (REJECTED, PEER_REJECTED):
        return "debug"
    if fault.peer_error:
        is_first = round.faults.peer_errors <= {(fault.slot, fault.generation)}
        return "warning" if is_first else "debug"
    if is_bare_death(fault):
        return "warning"
    return "error"


def _record_exit(job: JobState, record: SlotRecord, exit: ExitRecord) -> None:
    """Record that a slot's process has ended: as a death, and as a fault if it had a rank."""
    if job.script.spares_wait and record.rank is None and (record.outside or job.phase in ENDING):
        # The script was not written for a process that skips a training, so its failure does not concern the job.
        if exit.code and not exit.killed_by and job.phase not in ENDING:
            _log_exit(job, record, _fault_of_exit(record.state, exit))
        return
    # An exit without a rank in the last round is a late report of a death in an earlier round.
    if record.outside or (job.phase is JobPhase.RELEASED and record.rank is not None):
        # A process that perdure killed earlier does not affect the job's exit code.
        if exit.code and not exit.killed_by:
            job.late_codes[record] = exit_status(exit)
        return
    rank = record.rank
    fault = _fault_of_exit(record.state, exit)
    last_fault = record.state.fault
    if record.state.plain and last_fault is not None and last_fault.kind is FaultKind.EXCEPTION and not exit.killed_by:
        fault = last_fault  # the exception says more than the exit code
    # While the job is ending, a process that exits with the job's code was ordered to exit.
    by_itself = not exit.killed_by and not (job.phase in ENDING and exit.code == job.code)
    _note_death(job, record, fault, by_itself=by_itself)
    if by_itself and exit.code in POLICY_CODES:
        return  # a deliberate exit, not a fault
    if job.phase in ENDING:
        if by_itself and rank is not None:
            job.round.faults.add(fault, rank, job.now)
    elif rank is not None:
        _record_rank_exit(job, record, rank, fault, exit)
    elif exit.code == 0 and job.phase is JobPhase.FORMING and record.agent.is_framework_detected:
        return  # the script need not call `pretrain()`
    elif not exit.killed_by and not _was_known(job, record, fault):
        _log_exit(job, record, fault)


def exit_status(exit: ExitRecord) -> int:
    """Return the exit code as a shell would show it: 128 + N for signal N."""
    if exit.code < 0:
        return 128 - exit.code
    return exit.code


def _fault_of_exit(state: SlotState, exit: ExitRecord) -> Fault:
    """Return the fault for a process that ended inside the training function or before it."""
    entered = state.round != NO_ROUND and not (state.plain and exit.code in NEVER_BEGAN)
    code = -exit.code  # the number of a signal
    if exit.oom:
        kind = FaultKind.OOM
        message = "killed by the kernel, out of memory (OOM)"
    elif exit.code < 0:
        kind = FaultKind.SIGNAL
        message = wording.killed(code, exit.error)
    else:
        kind = FaultKind.EXIT
        code = exit.code
        message = f"exited with code {code}"
        if not state.plain:
            message += " inside the training code" if entered else " before it reached the training code"
    return Fault(
        state.slot,
        state.generation,
        state.round,
        kind,
        message,
        exit.stderr,
        code,
        step=state.step,
        entered=entered,
        peer_error=exit.peer_error,
    )


def _record_rank_exit(job: JobState, record: SlotRecord, rank: int, fault: Fault, exit: ExitRecord) -> None:
    round = job.round
    known = round.faults.reports.get((fault.slot, fault.generation))
    if exit.killed_by:
        round.faults.killed[rank] = exit.killed_by
        round.faults.kill_timeouts[rank] = exit.timeout
        text = f"rank {rank} ({record.slot}) was killed: {exit.killed_by}"
        job.log(KilledEvent(text, rank=rank, slot=record.slot, level="warning", timeout=exit.timeout))
        if known is not None:
            return  # the kill only follows from the known fault, and must not replace it as the cause
    if known is not None and known.fault.kind not in (fault.kind, FaultKind.SIGNAL):
        # The rank already has another kind of fault, so log its death separately.
        _log_exit(job, record, fault, rank)
    _add_report(job, round, record, fault, level=_level_of(round, fault))


def _was_known(job: JobState, record: SlotRecord, fault: Fault) -> bool:
    """Attribute a late process exit to the previous round if the process failed there. Return whether it did."""
    closed = job.closed
    if closed is None or (fault.slot, fault.generation) not in closed.faults.reports:
        return False
    # The key has only the slot's name, which a new agent of the same name shares, so compare the record too.
    rank = closed.rank_of.get(record)
    if rank is None or closed.generations[rank] != fault.generation:
        return False
    _add_report(job, closed, record, fault)
    return True


def _add_report(
    job: JobState,
    round: RoundState,
    record: SlotRecord,
    fault: Fault,
    *,
    answered: bool = False,
    level: str = "error",
) -> None:
    """Record a fault in `round`, and log it if it is new."""
    rank = round.rank_of[record]
    if record.state.before_restore:
        fault = replace(fault, before_restore=True)
    fault = framework_failures.with_pending_save(job, fault)
    if not round.faults.add(fault, rank, job.now, answered=answered) or job.phase in ENDING:
        return
    job.log(
        FaultEvent(
            wording.describe(fault, rank, short=True),
            level=level,
            brief=None if _is_on_console(job, round, fault) else "",
            timeout=fault.timeout,
            rank=rank,
            slot=fault.slot,
            host=record.agent.host,
            pid=record.state.pid,
            kind=fault.kind.value,
            message=fault.message,
            place=fault.place,
            detail=fault.detail,
            awaits_exit=is_bare_death(fault),
        )
    )


def _is_on_console(job: JobState, round: RoundState, fault: Fault) -> bool:
    """Whether the console shows a fault, because no other line will tell the same."""
    first = next(iter(round.faults.reports.values()))
    if first.fault.slot == fault.slot:
        # Such a job ends with a reason that does not name the fault.
        if job.stop.request is not None or job.script.forbids_restart:
            return True
    elif fault.kind is FaultKind.EXCEPTION and first.fault.message == fault.message:
        return False  # a bug in the script usually raises the same exception in all ranks
    elif fault.kind is FaultKind.SOFT_HANG and first.strength is Strength.CULPRIT:
        return False  # a rank that finishes its update first may wait that long for the failed one
    return not is_told_later(fault)


def _log_exit(job: JobState, record: SlotRecord, fault: Fault, rank: int | None = None) -> None:
    job.log(
        SlotGoneEvent(
            wording.describe(fault, rank),
            level="warning",
            rank=rank,
            slot=fault.slot,
            host=record.agent.host,
            pid=record.state.pid,
            detail=fault.detail,
        )
    )


def _note_death(job: JobState, record: SlotRecord, fault: Fault, *, by_itself: bool) -> None:
    ready_s = 0.0
    if record.ready_since is not None:
        ready_s = job.now - record.ready_since
    given_up = bool(record.condemned)
    job.deaths.append(Death(record, fault, record.rank, by_itself, given_up=given_up, ready_s=ready_s))


# ---- timeouts and lost agents ---------------------------------------------------------------------------------


def give_up(
    job: JobState, ranks: Iterable[int], why: str, *, kill: bool = True, timeout: ExpiredTimeout | None = None
) -> None:
    """Record a timeout fault for each rank. With `kill`, also order their processes to be killed."""
    round = job.round
    for rank in sorted(ranks):
        record = round.assignments[rank]
        state = record.state
        fault = Fault(
            state.slot, state.generation, round.index, FaultKind.BARRIER_LATE, why, step=state.step, timeout=timeout
        )
        if kill:
            record.condemn(why, timeout=timeout)
            round.faults.killed[rank] = why
            round.faults.kill_timeouts[rank] = timeout
            round.to_settle.discard(rank)
            job.touch(record.agent)
            _note_death(job, record, fault, by_itself=False)
        level = "error"
        if job.phase in IN_THE_FUNCTION:
            level = _level_of(round, fault)
        _add_report(job, round, record, fault, level=level)


def blame_device(job: JobState, record: SlotRecord, why: str, *, step: int, stale_s: float) -> None:
    """Record that the GPU of a rank is broken, although the rank has reported no fault."""
    round = job.round
    rank = round.rank_of[record]
    fault = round.new_fault(rank, FaultKind.HEALTH_CHECK, why, error=DEVICE_FAULT, step=step, stale_s=stale_s)
    _add_report(job, round, record, fault)


def blame_storage(job: JobState, record: SlotRecord, why: str) -> None:
    """Record that the node of a rank cannot write checkpoints, although the rank has reported no fault."""
    round = job.round
    rank = round.rank_of[record]
    fault = round.new_fault(rank, FaultKind.EXCEPTION, why, error=UNWRITABLE_SAVE, step=record.state.step)
    _add_report(job, round, record, fault)


def blame_exits(job: JobState, others: str, timeout: ExpiredTimeout | None = None) -> None:
    """Record a fault for each rank that has called `sys.exit(0)`. `others` says what the other ranks did instead."""
    round = job.round
    for rank in sorted(round.exited):
        record = round.assignments[rank]
        state = record.state
        why = f"exited with code 0 inside the training code, but {others}"
        fault = Fault(state.slot, state.generation, round.index, FaultKind.EXIT, why, step=state.step, timeout=timeout)
        _add_report(job, round, record, fault)


def lose_agent(job: JobState, agent: AgentRecord, why: str, timeout: ExpiredTimeout | None) -> None:
    """Declare an agent and all its ranks lost. If it reconnects later, its processes become hot spares."""
    job.roster.detach(agent)
    job.roster.set_lost(agent, lost=True)
    job.round.faults.lost_agents.append(agent)
    job.links.pop(agent.name, None)
    # A node's agents disconnect within moments of each other, so treat disconnected siblings as lost too.
    kind = FaultKind.NODE_LOST
    if any(sibling.attached for sibling in job.roster.on_node(agent.node)):
        kind = FaultKind.AGENT_LOST
    if agent.drained and not agent.busy:
        job.log(AgentStatusEvent(f"agent {agent.name} left after it was drained: {why}", host=agent.host))
    else:
        losses.note(job, agent, why, timeout)
    lose_slots(job, agent.slots.values(), kind, f"agent {agent.name} is lost: {why}", timeout)
    if kind is FaultKind.NODE_LOST:
        for sibling in job.roster.on_node(agent.node):
            job.round.faults.blame_node(sibling.slots.values())


def lose_slots(
    job: JobState, records: Iterable[SlotRecord], kind: FaultKind, why: str, timeout: ExpiredTimeout | None = None
) -> None:
    """Record a fault for each of these slots that has a rank, because its process is unreachable."""
    round = job.round
    for record in records:
        state = record.state
        rank = record.rank
        if rank is None or state.phase is SlotPhase.GONE:
            continue
        round.to_settle.discard(rank)
        fault = Fault(
            state.slot, state.generation, round.index, kind, why, step=_last_step(job, record), timeout=timeout
        )
        round.faults.add(fault, rank, job.now)


def _last_step(job: JobState, record: SlotRecord) -> int:
    """Return the last step that a lost rank is known to have reached, from its reports or its checkpoint shards."""
    if record.rank is None:
        return -1
    step = job.round.checkpoints.shard_steps.get(record.rank, -1)
    if record.state.round == job.round.index:
        step = max(step, record.state.step)
    return step
