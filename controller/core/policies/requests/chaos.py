"""Runs a fault injection plan. Each fault is injected when it is due and the job has recovered from the last one."""

import math

from msgspec.structs import replace

from .....protocol.control.chaos import (
    CHECKPOINT_FAULTS,
    HARMLESS,
    NODE_FAULTS,
    STEP_FAULTS,
    TRAINER_FAULTS,
    ChaosKind,
    PlannedFault,
    Recurrence,
    StepFaultReport,
)
from .....protocol.host.text import counted
from .....protocol.log_events.faults import ChaosEvent, ChaosOverEvent, ChaosPlanEvent
from .....protocol.messages.controller_agent import InjectionFailed
from ...state import wording
from ...state.chaos import LastInjection
from ...state.commands import Answer, SendFault
from ...state.events import Planned
from ...state.job_state import JobState
from ...state.phase import ENDING, JobPhase, Timer
from ...state.roster import SlotRecord

FOUND_WITHIN_S = 600.0
"""After this long the next fault is injected even if the last one was not detected."""


SIMULATED = 0
"""The number of the fault that `simulate_fault` requests. The faults of a plan are numbered from 1."""


def simulate(job: JobState, *, was_injected: bool) -> None:
    """Turn the setting `simulate_fault` into a chaos plan with one fault. The job's attempt ID is the random seed."""
    settings = job.settings
    chaos = job.chaos
    chaos.has_simulated = was_injected
    if not settings.simulate_fault or was_injected:
        return
    hangs = settings.simulated_fault_type == "rank_hung"
    if settings.simulated_fault_type == "random":
        hangs = job.attempt_id % 2 == 1
    kind = ChaosKind.SIGSTOP if hangs else ChaosKind.SIGKILL
    rank = -1 if settings.simulated_fault_rank is None else settings.simulated_fault_rank
    after_s = settings.simulated_fault_base_delay
    chaos.waiting = [PlannedFault(SIMULATED, kind, after_s=after_s, rank=rank, draw=job.attempt_id // 2)]


def on_plan(job: JobState, event: Planned) -> None:
    """Accept or refuse a fault injection plan. A plan that is sent again is only acknowledged."""
    plan = event.plan
    chaos = job.chaos
    if plan.name != chaos.plan:
        why = _refusal(job, plan.faults)
        if why:
            job.commands.append(Answer(plan.name, why))
            return
        chaos.plan = plan.name
        chaos.waiting = list(plan.faults)
        chaos.ran_s = 0.0
        text = f"{counted(len(plan.faults), 'fault')} will be injected into this job"
        faults = [(fault.number, fault.kind.value) for fault in plan.faults]
        job.log(ChaosPlanEvent(text, level="warning", faults=faults))
    job.commands.append(Answer(plan.name))


def missed(job: JobState, event: InjectionFailed) -> None:
    """Log a fault that could not be injected, and let the next one proceed."""
    chaos = job.chaos
    fault = _pop_step_fault(job, event.number)
    if fault is not None:
        chaos.last = chaos.last or LastInjection(fault, job.round.index, 0.0)
    elif chaos.last is not None and chaos.last.fault.number == event.number:
        fault = chaos.last.fault
        chaos.last.until_s = 0.0
    if fault is not None:
        rank = fault.rank_in(job.round.size)
        _log(job, fault, "did not strike", rank, job.round.assignments.get(rank), obstacle=event.why)


def on_step_fault(job: JobState, event: StepFaultReport) -> None:
    """Log the injection of a fault that corrupts a step. Unless it is transient, it recurs whenever that step runs."""
    if event.missed:
        missed(job, InjectionFailed(event.number, event.missed))
        return
    fault = _pop_step_fault(job, event.number)
    chaos = job.chaos
    if fault is None:
        return
    if fault.verdict is not Recurrence.TRANSIENT:
        chaos.lasting.append(replace(fault, device=event.device))
    if chaos.last is None or chaos.last.fault.kind in STEP_FAULTS:
        chaos.last = LastInjection(fault, job.round.index, math.inf)
    rank = fault.rank_in(job.round.size)
    what = f"{fault.check} of step {fault.step}" if fault.check else f"step {fault.step}"
    text = f"injected into {what} on rank {rank}; expected diagnosis: {fault.verdict.value}"
    _log(job, fault, text, rank, job.round.assignments.get(rank))


def _pop_step_fault(job: JobState, number: int) -> PlannedFault | None:
    """Remove and return a planned fault that corrupts a step. Return None if no such fault is pending."""
    found = next((f for f in job.chaos.waiting if f.number == number and f.kind in STEP_FAULTS), None)
    if found is not None:
        job.chaos.waiting.remove(found)
    return found


def _refusal(job: JobState, faults: tuple[PlannedFault, ...]) -> str:
    """Return why the job cannot run the whole fault injection plan, or an empty string."""
    why: list[str] = []
    if job.phase in ENDING:
        return "the job is already ending"
    if not job.chaos.is_over:
        return f"the job is running another plan, with {counted(len(job.chaos.waiting), 'fault')} left to inject"
    kinds = {fault.kind for fault in faults}
    slots = job.roster.size
    if wrong := sorted({fault.rank for fault in faults if fault.rank >= slots > 0}):
        why.append(f"there is no rank {wrong[0]}: the job has {slots}")
    nodes = {agent.node for agent in job.roster.agents.values()}
    if ChaosKind.NODE_LOSS in kinds and (len(nodes) == 1 or job.expected == 1):
        why.append("node_loss: the job has one node, and would end with it")
    if (of_checkpoints := sorted(kinds & CHECKPOINT_FAULTS)) and not job.keeps_saves:
        why.append(f"{of_checkpoints[0].value}: the job has no checkpoint directory")
    if (inside := sorted(kinds & TRAINER_FAULTS)) and any(record.state.plain for record in job.roster.slots()):
        why.append(f"{inside[0].value}: this fault needs perdure's loop or --framework, and the job has neither")
    return "; ".join(why)


def inject_when_due(job: JobState) -> bool:
    """Inject the next planned fault if it is due. Runs in every phase of a job that has a fault injection plan."""
    chaos = job.chaos
    runs = job.phase is JobPhase.RUNNING and job.round.times.entered is not None and not job.awaits_reconnection
    runs = runs and job.stop.request is None
    chaos.pass_time(job.now, runs=runs)
    job.disarm(Timer.CHAOS)
    if runs and chaos.last is not None and _has_recovered(job, chaos.last):
        chaos.last = None
        if chaos.is_over:
            job.log(ChaosOverEvent("all faults of the plan have been injected"))
    if runs:
        _announce(job)
    if runs and chaos.last is None and (fault := next((f for f in chaos.waiting if _is_due(job, f)), None)):
        chaos.waiting.remove(fault)
        _inject(job, fault)
    _watch(job, runs=runs)
    return False


def _announce(job: JobState) -> None:
    """Send ranks the planned step-corrupting faults that their round began without. Each is injected at its step."""
    round = job.round
    for fault in [fault for fault in job.chaos.waiting if fault.kind in STEP_FAULTS]:
        rank = fault.rank_in(round.size)
        record = round.assignments.get(rank)
        if record is None or record.state.plain:
            missed(job, InjectionFailed(fault.number, _why_not_injectable(rank, round.size, record)))
        elif fault not in round.chaos:
            round.chaos += (fault,)
            job.commands.append(SendFault(fault, record.agent.name, record.slot, record.state.generation))


def _why_not_injectable(rank: int, size: int, record: SlotRecord | None) -> str:
    if record is None:
        return f"there is no rank {rank} in a world of {size}"
    return f"rank {rank} runs an unmodified script"


def _has_recovered(job: JobState, last: LastInjection) -> bool:
    if job.chaos.ran_s >= last.until_s:
        return True
    if last.fault.kind in STEP_FAULTS:  # a later step implies that the diagnosis is known
        return job.round.checkpoints.furthest_beat > last.fault.step
    return job.round.index > last.round


def _is_due(job: JobState, fault: PlannedFault) -> bool:
    if fault.kind in STEP_FAULTS:
        return False
    if fault.step < 0:
        return job.chaos.ran_s >= fault.after_s
    return job.round.checkpoints.furthest_beat >= fault.step


def _watch(job: JobState, *, runs: bool) -> None:
    """Set the timer and the watched step at which the next planned fault may be due."""
    chaos = job.chaos
    steps = [fault.step for fault in chaos.waiting if fault.step >= 0 and fault.kind not in STEP_FAULTS]
    if chaos.last is not None and chaos.last.fault.kind in STEP_FAULTS:
        steps.append(chaos.last.fault.step + 1)
    step = min(steps, default=-1)
    if step != chaos.watched_step:
        chaos.watched_step = step
        job.touch_all()
    if not runs:
        return
    if chaos.last is None:
        times = [fault.after_s for fault in chaos.waiting if fault.step < 0]
    else:  # no fault is due until the job has recovered from the last one
        times = [chaos.last.until_s]
    # Wake up 1 ms late, because `ran_s` may have a rounding error.
    wait_s = min(times, default=math.inf) - chaos.ran_s
    if wait_s < math.inf:
        job.timers[Timer.CHAOS] = job.now + max(wait_s, 0.0) + 0.001


def _inject(job: JobState, fault: PlannedFault) -> None:
    assert job.chaos.last is None, "a fault is injected only after the job has recovered from the last one"
    round = job.round
    lasts_s = fault.lasts_s if fault.kind in HARMLESS else FOUND_WITHIN_S
    job.chaos.has_simulated = job.chaos.has_simulated or fault.number == SIMULATED
    job.chaos.last = LastInjection(fault, round.index, job.chaos.ran_s + lasts_s)
    rank = fault.rank_in(round.size)
    record = round.assignments.get(rank)
    if record is None or (record.state.plain and fault.kind in TRAINER_FAULTS):
        missed(job, InjectionFailed(fault.number, _why_not_injectable(rank, round.size, record)))
    elif fault.kind is ChaosKind.CONTROLLER_LOSS:
        _log(job, fault, f"kills controller incarnation {job.incarnation}")
        job.commands.append(SendFault(fault))
    elif fault.kind is ChaosKind.NODE_LOSS:
        _inject_into_node(job, fault, rank, record)
    else:
        target = f"node {record.node}" if fault.kind in NODE_FAULTS else f"rank {rank} ({record.slot})"
        _log(job, fault, f"injected into {target}", rank, record)
        job.commands.append(SendFault(fault, record.agent.name, record.slot, record.state.generation))


def _inject_into_node(job: JobState, fault: PlannedFault, rank: int, record: SlotRecord) -> None:
    """Inject the fault into all agents on the node of `rank`."""
    node = record.node
    agents = [agent for agent in job.roster.agents.values() if agent.node == node and not agent.lost]
    if all(agent.lost or agent.node == node for agent in job.roster.agents.values()):
        _log(job, fault, "did not strike", obstacle=f"node {node} is the last one")
        return
    _log(job, fault, f"injected into node {node}: {wording.listing(agent.name for agent in agents)}", rank, record)
    for agent in agents:
        job.commands.append(SendFault(fault, agent.name))


def _log(
    job: JobState,
    fault: PlannedFault,
    text: str,
    rank: int | None = None,
    record: SlotRecord | None = None,
    *,
    obstacle: str | None = None,
) -> None:
    """Log an injected fault. The report of `perdure chaos` is built from these lines.

    obstacle: why the fault could not be injected.
    """
    if obstacle is not None:
        text = f"{text}: {obstacle}"
    of_step = fault.kind in STEP_FAULTS
    job.log(
        ChaosEvent(
            f"fault injection: {fault.kind.value} {text}",
            level="warning",
            rank=rank,
            slot=record.slot if record is not None else None,
            host=record.agent.host if record is not None else None,
            number=fault.number,
            kind=fault.kind.value,
            node=record.node if record is not None else "",
            step=fault.step if of_step else job.round.checkpoints.furthest_beat,
            missed=obstacle is not None,
            cause=obstacle or "",
            verdict=fault.verdict.value if of_step else "",
        )
    )
