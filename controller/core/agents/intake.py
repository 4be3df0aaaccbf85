"""Writes what agents report into the job's state, and into the present round what speaks of a fault.

Nothing is decided here: the rules of the phase do that, when the whole report is written down. Everything may come
twice, late, or in another order. A process that is not in the present round, by slot *and* generation, says nothing
about it.
"""

from collections.abc import Iterable

import msgspec

from ....protocol.exit_codes import POLICY_CODES
from ....protocol.faults import DYING, Fault, FaultKind
from ....protocol.host.text import counted, signal_name
from ....protocol.messages.controller_agent import Activity, ExitRecord, SlotState, Stage
from ....protocol.names import NO_ROUND
from ....protocol.reports.checked_step import PEER_REJECTED, REJECTED
from ..state import wording
from ..state.blame import HANGS, is_bare_death
from ..state.events import Reported
from ..state.job_state import Death, JobState
from ..state.phase import ENDING, IN_THE_FUNCTION, JobPhase, Timer
from ..state.roster import AgentRecord, SlotRecord, Standing
from ..state.round import RoundState
from . import results

NEVER_BEGAN = frozenset({2, 126, 127})
"""Exit codes of a plain program with wrong arguments, and of a command that cannot be run."""

# For what is done for every rank in every round: Python 3.11 is slow to find a member in its enum.
_GATE, _RUNNING, _READY, _INSIDE = Stage.GATE, Stage.RUNNING, Standing.READY, Standing.INSIDE
_RESTARTING = frozenset({JobPhase.ABORTING, JobPhase.RUNNING})


def reported(job: JobState, event: Reported) -> None:
    agent = job.roster.agents.get(event.agent)
    if agent is None or agent.lost:
        return
    if job.phase in _RESTARTING and not job.round.hang.to_locate:
        _take_quickly(job, agent, event.slots)
    else:
        take(job, agent, event.slots)


def _take_quickly(job: JobState, agent: AgentRecord, slots: Iterable[SlotState]) -> None:
    """The same as `take`, with a short way for what every rank does in every round: it enters, and it leaves."""
    round, budget, records, census = job.round, job.budget, agent.slots, job.roster.census
    for state in slots:
        record = records.get(state.slot)
        if (
            record is None
            or (rank := record.rank) is None
            or state.round != round.index
            or state.generation != record.state.generation
            or state.change < record.state.change
            or state.step > budget.furthest_step
            or not (state.fault is None and state.position is None and state.checked is None)
            or (state.passed is not None and state.stage is _RUNNING)
        ):
            _take_slot(job, agent, state)
        elif state.stage is _GATE and record.standing is _INSIDE:
            record.state, record.standing, record.left_round = state, _READY, state.round
            census.ready += 1
            round.to_settle.discard(rank)
        elif state.stage is _RUNNING and record.standing is _READY:
            record.state, record.standing, record.left_round = state, _INSIDE, NO_ROUND
            census.ready -= 1
            round.to_enter.discard(rank)
        else:
            _take_slot(job, agent, state)


def take(job: JobState, agent: AgentRecord, slots: Iterable[SlotState]) -> None:
    """Note how slots of `agent` stand, how far each process has come, and who need not be waited for any more."""
    for state in slots:
        _take_slot(job, agent, state)


def _take_slot(job: JobState, agent: AgentRecord, state: SlotState) -> None:
    record, budget = _updated(job, agent, state), job.budget
    if record is None:
        return
    if state.step > budget.furthest_step and state.round >= budget.first_rounds[-1]:
        budget.furthest_step, budget.sound = state.step, True
    if record.ready_since is None and state.stage is _GATE:
        record.ready_since = job.now
    if job.phase is JobPhase.RELEASED and record.waits_for(job.completed):
        job.gathered.add(record)
    if agent.singled_out and record.standing in (Standing.CONDEMNED, Standing.AWAITED):
        job.touch(agent)
    _pass_barriers(job.round, record)
    _take_position(job, record)
    _take_activity(job, record)
    _take_stop_answer(job, record)
    if state.checked is not None:
        results.take(job, record, state.checked)
    if state.fault is not None:
        _take_fault(job, record, state.fault)
    if state.stage is Stage.GONE:
        assert state.exit is not None, "a slot that is GONE has an exit record"
        _take_exit(job, record, state.exit)


def _updated(job: JobState, agent: AgentRecord, state: SlotState) -> SlotRecord | None:
    """Write `state` into its slot's record. Returns the record, or None if nothing else follows from the state."""
    record = agent.slots.get(state.slot)
    if record is None:
        return job.roster.add(agent, state)
    before = record.state
    if not record.take(state):
        return None
    if not before.plain or state.plain or state.generation != before.generation:
        return record
    if state.stage in (_GATE, _RUNNING) and job.plain is not False:
        job.plain = False  # an agent that has only hot spares cannot see this by itself
        job.touch_all()
    return None if _ends_during_adoption(job, record) else record


def _ends_during_adoption(job: JobState, record: SlotRecord) -> bool:
    """Handle an unmodified script that ends well before its agent knows of the round; see `policies/preview.py`."""
    state = record.state
    if record.rank is None or state.round != NO_ROUND:
        return False
    if state.stage is Stage.DYING or (state.exit is not None and state.exit.code == 0):
        record.state = msgspec.structs.replace(state, plain=True)
        if state.exit is not None:
            job.round.to_enter.discard(record.rank)
            job.round.to_return.discard(record.rank)
        return True
    return False


def _pass_barriers(round: RoundState, record: SlotRecord) -> None:
    rank, state = record.rank, record.state
    if rank is None:  # it has no seat, or another process had it
        round.to_settle.discard(round.rank_of.get(record, -1))
        return
    if record.left_round >= round.index:
        round.to_settle.discard(rank)
    if state.round == round.index and state.stage in (Stage.RUNNING, Stage.RETURNED):
        round.to_enter.discard(rank)
        if state.stage is Stage.RETURNED:
            round.to_return.discard(rank)
            if state.exit_code is not None:
                round.exited.add(rank)


def _take_stop_answer(job: JobState, record: SlotRecord) -> None:
    """Note what a rank reports during an orderly stop, besides its last step."""
    stop, state = job.stop, record.state
    if state.passed is None or record.rank is None or state.round != job.round.index:
        return
    stop.own_handlers = stop.own_handlers or state.own_handler
    if state.parked > stop.repeats:
        stop.parked.add(record.rank)


def _take_position(job: JobState, record: SlotRecord) -> None:
    """Where the rank was when its round hung; whoever is out of the function does not tell any more."""
    round, rank, state = job.round, record.rank, record.state
    if rank is None:
        return
    if state.position is not None and state.round == round.index:
        round.hang.positions[rank] = state.position.within(rank, round.size)
    if round.hang.to_locate and (state.position is not None or state.stage is not Stage.RUNNING):
        round.hang.to_locate.discard(rank)


def _take_activity(job: JobState, record: SlotRecord) -> None:
    """Record whether a rank waits or does long work. `completion_timeout` does not run during declared work."""
    round, state = job.round, record.state
    if record.rank is None or state.round != round.index or job.phase not in IN_THE_FUNCTION:
        return
    before = round.activities.work
    if round.activities.note(record.rank, state.activity):
        job.touch_all()
        if before is Activity.DECLARED and Timer.COMPLETION in job.timers:
            job.arm(Timer.COMPLETION, job.settings.completion_timeout)


# ---- faults ---------------------------------------------------------------------------------------------------


def _take_fault(job: JobState, record: SlotRecord, fault: Fault) -> None:
    round, rank, stage = job.round, record.rank, record.state.stage
    if rank is None or fault.generation != record.state.generation:
        return
    if job.phase in ENDING and job.closed is round and is_bare_death(fault):
        return  # the rank exits because the job ends, which must not replace the root cause of the last round
    if stage is Stage.DYING and rank in round.to_enter and fault.round < round.index:
        # The process dies on its way into the round, so the fault is of the round before: an exception, perhaps.
        fault = Fault(
            fault.slot, fault.generation, round.index, FaultKind.SIGNAL, DYING, step=fault.step, entered=fault.entered
        )
    elif fault.round == round.index and fault.kind not in HANGS and rank in round.to_return:
        # A plain program's hang is forgotten with its process. And if the rank had returned, the next controller might
        # hear first that all others have, and complete the round.
        round.faults.has_witness = True
    if fault.round == round.index:
        job.budget.recovery.note(fault, rank)
        _note(job, round, record, fault, answered=stage is Stage.GATE, level=_level_of(round, fault))


def _level_of(round: RoundState, fault: Fault) -> str:
    """Of ten thousand victims the first one is told; the round's line counts the others. Of ranks that hang one line
    tells the cause, when that is known (`policies/hangs.py`). A death is one error, told with its signal or code; that
    somebody is dying only says why a round ends already. Of a rejected result its verdict is told (`results.py`)."""
    if (fault.kind in HANGS and not round.faults.has_failure) or fault.error in (REJECTED, PEER_REJECTED):
        return "debug"
    if not fault.peer_error:
        return "warning" if is_bare_death(fault) else "error"
    is_first = round.faults.peer_errors <= {(fault.slot, fault.generation)}
    return "warning" if is_first else "debug"


def _take_exit(job: JobState, record: SlotRecord, exit: ExitRecord) -> None:
    # Of one that had no seat in the last round it is only learned late how it died in an earlier one.
    if record.outside or (job.phase is JobPhase.RELEASED and record.rank is not None):
        # Whoever was given up before, and is dead only now, does not spoil the end.
        if exit.code and not exit.killed_by:
            job.late_codes[record] = exit_status(exit)
        return
    fault, rank = _fault_of_exit(record.state, exit), record.rank
    said = record.state.fault
    if record.state.plain and said is not None and said.kind is FaultKind.EXCEPTION and not exit.killed_by:
        fault = said  # what the program has died of
    # While the job ends, whoever leaves with the job's own code was told to.
    by_itself = not exit.killed_by and not (job.phase in ENDING and exit.code == job.code)
    _note_death(job, record, fault, by_itself=by_itself)
    if by_itself and exit.code in POLICY_CODES:
        return  # that is no fault
    if job.phase in ENDING:
        if by_itself and rank is not None:
            job.round.faults.add(fault, rank, job.now)
    elif rank is not None:
        _take_exit_of_rank(job, record, rank, fault, exit.killed_by)
    elif not exit.killed_by and not _was_known(job, record, fault):
        _tell_gone(job, record, fault)


def exit_status(exit: ExitRecord) -> int:
    """The exit code that a shell would show."""
    return exit.code if exit.code >= 0 else 128 - exit.code


def _fault_of_exit(state: SlotState, exit: ExitRecord) -> Fault:
    """The fault that the end of a process is, if it ended inside the training function or before it came there."""
    entered = state.round != NO_ROUND and not (state.plain and exit.code in NEVER_BEGAN)
    if exit.oom:
        kind, message = FaultKind.OOM, "killed by the kernel, out of memory (OOM)"
    elif exit.code < 0:
        kind, message = FaultKind.SIGNAL, f"killed by {signal_name(-exit.code)}"
    else:
        where = " inside the training function" if entered else " before it reached the training function"
        kind, message = FaultKind.EXIT, f"exited with code {exit.code}{'' if state.plain else where}"
    code = exit.code if kind is FaultKind.EXIT else -exit.code
    return Fault(
        state.slot, state.generation, state.round, kind, message, exit.stderr, code, step=state.step, entered=entered
    )


def _take_exit_of_rank(job: JobState, record: SlotRecord, rank: int, fault: Fault, killed_by: str) -> None:
    round = job.round
    known = round.faults.findings.get((fault.slot, fault.generation))
    if killed_by:
        round.faults.killed[rank] = killed_by
        text = f"rank {rank} ({record.slot}) was killed: {killed_by}"
        job.tell("killed", text, rank=rank, slot=record.slot, level="warning")
        if known is not None:
            return
    if known is not None and known.fault.kind not in (fault.kind, FaultKind.SIGNAL):
        # It failed in another way before; that it is dead now must be said, too.
        _tell_gone(job, record, fault, rank)
    _note(job, round, record, fault)


def _was_known(job: JobState, record: SlotRecord, fault: Fault) -> bool:
    """Whether this process had failed in the round whose story is not told yet, though the next is planned."""
    closed = job.closed
    if closed is None or (fault.slot, fault.generation) not in closed.faults.findings:
        return False
    rank = closed.rank_of.get(record)
    if rank is None or closed.generations[rank] != fault.generation:
        return False
    _note(job, closed, record, fault)
    return True


def _note(
    job: JobState,
    round: RoundState,
    record: SlotRecord,
    fault: Fault,
    *,
    answered: bool = False,
    level: str = "error",
) -> None:
    """There is evidence of a fault in `round`; it is told if it is news."""
    rank = round.rank_of[record]
    if not round.faults.add(fault, rank, job.now, answered=answered) or job.phase in ENDING:
        return
    job.tell(
        "fault",
        wording.describe(fault, rank, short=True),
        level=level,
        rank=rank,
        slot=fault.slot,
        host=record.agent.host,
        pid=record.state.pid,
        kind=fault.kind.value,
        message=fault.message,
        place=fault.place,
        detail=fault.detail,
    )


def _tell_gone(job: JobState, record: SlotRecord, fault: Fault, rank: int | None = None) -> None:
    job.tell(
        "slot_gone",
        wording.describe(fault, rank),
        level="warning",
        rank=rank,
        slot=fault.slot,
        host=record.agent.host,
        pid=record.state.pid,
        detail=fault.detail,
    )


def _note_death(job: JobState, record: SlotRecord, fault: Fault, *, by_itself: bool) -> None:
    ready_s = 0.0 if record.ready_since is None else job.now - record.ready_since
    job.deaths.append(Death(record, fault, record.rank, by_itself, given_up=bool(record.condemned), ready_s=ready_s))


# ---- who is given up ------------------------------------------------------------------------------------------


def give_up(job: JobState, ranks: Iterable[int], why: str, *, kill: bool = True) -> None:
    """Nobody waits longer for these ranks. With `kill` their processes are condemned and left out of every plan."""
    round = job.round
    for rank in sorted(ranks):
        record = round.seats[rank]
        state = record.state
        fault = Fault(state.slot, state.generation, round.index, FaultKind.BARRIER_LATE, why, step=state.step)
        if kill:
            record.condemn(why)
            round.faults.killed[rank] = why
            round.to_settle.discard(rank)
            job.touch(record.agent)
            _note_death(job, record, fault, by_itself=False)
        _note(job, round, record, fault, level=_level_of(round, fault) if job.phase in IN_THE_FUNCTION else "error")


def blame_exits(job: JobState, others: str) -> None:
    """Record a fault for each rank that has called `sys.exit(0)`. others: what the other ranks did instead."""
    round = job.round
    for rank in sorted(round.exited):
        record = round.seats[rank]
        state, why = record.state, f"exited with code 0 inside the training function, but {others}"
        fault = Fault(state.slot, state.generation, round.index, FaultKind.EXIT, why, step=state.step)
        _note(job, round, record, fault)


def lose_agent(job: JobState, agent: AgentRecord, why: str) -> None:
    """An agent is given up, with all its ranks; if it ever comes back, its ranks come back as reserves."""
    job.roster.detach(agent)
    job.roster.set_lost(agent, lost=True)
    job.round.faults.lost_agents.append(agent)
    job.links.pop(agent.name, None)
    siblings = job.roster.on_node(agent.node)
    # A node's agents go one after the other, within moments: the first already speaks for all of them.
    kind = FaultKind.AGENT_LOST if any(a.attached for a in siblings) else FaultKind.NODE_LOST
    step = max((_last_step(job, record) for record in agent.slots.values()), default=-1)
    where = f", at step {step} or later" if step >= 0 else ""
    text = f"agent {agent.name} is lost with {counted(len(agent.slots), 'slot')}{where}: {why}"
    if agent.drained and not agent.busy:
        job.tell("agent", f"agent {agent.name} left after it was drained: {why}", host=agent.host)
    else:
        job.tell(kind.value, text, level="error", host=agent.host)
    lose_slots(job, agent.slots.values(), kind, f"agent {agent.name} is lost: {why}")


def lose_slots(job: JobState, records: Iterable[SlotRecord], kind: FaultKind, why: str) -> None:
    """The processes of these slots are out of reach for good."""
    round = job.round
    for record in records:
        state, rank = record.state, record.rank
        if rank is None or state.stage is Stage.GONE:
            continue
        round.to_settle.discard(rank)
        fault = Fault(state.slot, state.generation, round.index, kind, why, step=_last_step(job, record))
        round.faults.add(fault, rank, job.now)


def _last_step(job: JobState, record: SlotRecord) -> int:
    """The last step that a lost rank is known to have reached: told by itself, or by a shard that it wrote."""
    if record.rank is None:
        return -1
    told = record.state.step if record.state.round == job.round.index else -1
    return max(told, job.round.checkpoints.shard_steps.get(record.rank, -1))
