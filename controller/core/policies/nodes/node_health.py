"""Acts on the agents' health checks.

Rules:
1. A failed round is closed only when every node that checks itself has done so, or after `barrier_timeout`. A job that
   is stopping does not wait.
2. A slot with a broken GPU, or on a node whose `node_health_command` has failed, stays empty for the rest of the job.
   Its rank first leaves the round in the usual way, because it may have a checkpoint to write.
   A GPU that only needs service keeps its rank if that would go to a worse hot spare, until it has an error of CUDA.
   So does one without which the job would end, if the ranks have trained on with it or silent nodes explain the fault.
3. A doubt excludes nothing. Until the next check, the next round prefers other slots if there are enough.
   A broken GPU that a slot is only guessed to use is a doubt too, until the slot's rank fails with an error of CUDA:
   a process cannot report a GPU on which it gets no context.
4. A rank's broken GPU is the root cause of the round, and its link flap can be. Other findings only annotate the cause.
5. `bad_ports.py` logs the ports that have failed, and decides whether ranks leave them.

These are the effects of the findings. `moves/preventive_moves.py` decides those during training.
- A lost GPU or NVLink, a failed row remapping, or a request for a reset: after a fault, the rank counts as dead, and
  its node is excluded. During training the ranks move, and a fatal Xid during a stall ends the round.
- A new uncorrectable ECC error: after a fault, the same. During training, the rank fails at once if there is a spare.
- An earlier ECC error, a missing fabric registration, or a timeout: after a fault, a hot spare takes over if there is
  one. During training, nothing moves.
- A contained ECC error, a pending row remapping, or Slurm's DRAIN or FAIL: after a fault, other spares are preferred.
  During training, the ranks move only with `preventive_moves=all`.
"""

from msgspec.structs import replace

from .....protocol.faults import DEVICE_FAULT, LINK_FLAP, DeviceError, Fault, FaultKind
from .....protocol.log_events.faults import NodeHealthEvent, SlotEmptyEvent
from .....protocol.reports.node_health import Damage, HealthFinding, NodeHealth, Problem
from ...agents import sizing
from ...state import wording
from ...state.doubts import Reason
from ...state.file_systems import Stall
from ...state.job_state import JobState
from ...state.node_checks import is_unchecked
from ...state.phase import JobPhase
from ...state.roster import ALIVE, SlotRecord, SlotStatus
from ..placement import spares
from . import bad_ports, early_findings

_EXCLUDING = (Problem.BROKEN_GPU, Problem.BAD_NODE)
_DOUBTS = (Problem.DOUBT, Problem.SUSPECT_GPU)
_LOGGED_ELSEWHERE = (*_EXCLUDING, Problem.LINK_FLAP, Problem.LINK_DOWN)
_FAULT_ERRORS = {Problem.BROKEN_GPU: DEVICE_FAULT, Problem.LINK_FLAP: LINK_FLAP}
_GPU_ERRORS = (DeviceError.POSSIBLE, DeviceError.FAILED)


def on_report(job: JobState, report: NodeHealth) -> None:
    """Record the result of an agent's health check."""
    roster = job.roster
    agent = roster.agents.get(report.agent)
    if agent is None or agent.lost:
        return
    if job.file_systems.stall is not Stall.NONE:
        report = _without_exclusions_by_command(report)
    known = agent.health.findings if agent.health is not None else ()
    agent.health = report
    early_findings.record(job, agent, report.findings)
    bad_ports.note_start(job, agent, report)
    for finding in {each.text: each for each in report.findings}.values():  # several slots may share a finding
        if finding.problem is Problem.MINOR:
            early_findings.log_once(job, agent, finding)
        elif finding.problem not in _LOGGED_ELSEWHERE and finding not in known:
            text = f"node {agent.node}: {finding.text}"
            if finding.problem in _DOUBTS:
                text += "; a hot spare is preferred if there is one"
            job.log(NodeHealthEvent(text, level="warning", host=agent.host))

    # A finding about the node also concerns its other agents, whichever of them has joined first.
    agents = [each for each in roster.on_node(agent.node) if not each.lost]
    slots = [record for each in agents for record in each.slots.values()]
    job.nodes.clear(Reason.DOUBTFUL_CHECK, slots)
    for health in filter(None, (each.health for each in agents)):
        for finding in health.findings:
            if finding.problem is Problem.MINOR:
                continue
            concerned = [record for record in slots if finding.index in (None, record.index)]
            if _keeps_rank(job, concerned, finding):
                continue
            if finding.problem in _EXCLUDING:
                exclude(job, concerned, finding)
            elif finding.problem in _DOUBTS:
                job.doubt(Reason.DOUBTFUL_CHECK, concerned, finding.text)
                continue
            elif finding.problem is Problem.LINK_DOWN and _has_flap(health, finding):
                continue  # the flap already names the link
            if job.phase is JobPhase.ABORTING and health.round == job.round.index:
                _explain_fault(job, concerned, finding)


def _keeps_rank(job: JobState, records: list[SlotRecord], finding: HealthFinding) -> bool:
    """Whether the slots' GPU can go on working, and their ranks have no better place."""
    if finding.problem is not Problem.BROKEN_GPU or finding.damage is not Damage.NONE:
        return False
    if not any(record in job.round.rank_of and record.defect is None for record in records):
        return False
    slots = [other for record in records for other in job.excluded_with(record)]
    if spares.can_replace(job, slots, Reason.BROKEN_GPU, coming=True):
        return not spares.can_replace(job, slots, Reason.FAILING_GPU, coming=True)
    # A minute's silence of other nodes once ended a job, for a GPU that it had been training on.
    has_stayed = any(record in job.preventive.explained for record in records)
    has_other_cause = job.silence.wait is not None or job.silence.has_just_ended(job.age_s)
    if not has_stayed and not has_other_cause:
        return False
    return not spares.can_replace(job, slots, Reason.BROKEN_GPU, coming=True, size=sizing.smallest(job))


def _without_exclusions_by_command(report: NodeHealth) -> NodeHealth:
    """Turn a failure of `node_health_command` into a doubt, because it fails on every node during a shared stall."""
    findings = list(report.findings)
    for index, finding in enumerate(findings):
        if finding.problem is Problem.BAD_NODE:
            findings[index] = replace(finding, problem=Problem.DOUBT)
    return replace(report, findings=tuple(findings))


def _has_flap(health: NodeHealth, finding: HealthFinding) -> bool:
    return any(each.problem is Problem.LINK_FLAP and each.index == finding.index for each in health.findings)


def exclude(job: JobState, records: list[SlotRecord], finding: HealthFinding, reason: Reason = Reason.DEFECT) -> None:
    """Keep the slots empty for the rest of the job."""
    records = [record for record in records if record.defect is None]
    if not records:
        return
    if finding.problem is Problem.BROKEN_GPU:
        reason = Reason.BROKEN_GPU
    job.doubt(reason, records, finding.text)
    job.roster.defective += records
    first = records[0]
    who = first.slot
    if finding.index is None:
        who = f"node {first.node}"
    why = finding.text
    if first.has_broken_gpu and job.settings.granularity == "node":
        why += f"; so node {first.node} is excluded from the next round (granularity=node)"
    brief = f"{who} is no longer used: {why}"
    if first in job.round.rank_of and spares.can_replace(job, job.excluded_with(first), reason):
        brief += "; a hot spare is ready to take over"
    text = f"{who} stays empty: {why}"
    job.log(SlotEmptyEvent(text, level="error", slot=first.slot, host=first.agent.host, brief=brief))


def _explain_fault(job: JobState, records: list[SlotRecord], finding: HealthFinding) -> None:
    """Add a finding to the evidence about the failed round, for those of `records` that had a rank in it."""
    round = job.round
    for record in records:
        rank = round.rank_of.get(record)
        if rank is None:
            continue
        error = _FAULT_ERRORS.get(finding.problem)
        if error is None:
            round.faults.annotate(rank, finding.text)
            continue
        fault = Fault(
            slot=record.slot,
            generation=round.generations[rank],
            round=round.index,
            kind=FaultKind.HEALTH_CHECK,
            message=finding.text,
            error=error,
            step=record.state.step,
        )
        round.faults.add(fault, rank, job.now)


def confirm_suspects(job: JobState) -> None:
    """Exclude the slots whose ranks have failed on a GPU with a finding. Call this when a round is closed."""
    for failure in list(job.round.faults.reports.values()):
        record = job.round.assignments[failure.rank]
        if record.agent.health is None or failure.fault.device_error not in _GPU_ERRORS:
            continue
        for finding in record.agent.health.findings:
            is_spared = finding.problem is Problem.BROKEN_GPU and record.defect is None
            if (finding.problem is Problem.SUSPECT_GPU or is_spared) and finding.index == record.index:
                broken = replace(finding, problem=Problem.BROKEN_GPU)
                exclude(job, [record], broken)
                _explain_fault(job, [record], broken)


def empty_defective_slots(job: JobState) -> bool:
    """End the processes in defective slots, unless they are in a round. Runs in every phase of the job."""
    roster = job.roster
    # A slot stays in the list until it is empty, because a new process may be on its way.
    roster.defective = [record for record in roster.defective if record.standing is not SlotStatus.DEAD]
    for record in roster.defective:
        if record.standing in ALIVE and (record.rank is None or job.phase is JobPhase.PLANNING):
            record.rank = None
            record.condemn("its slot has failed the health check", makes_room=True)
            job.touch(record.agent)
    return False


def give_up_checks(job: JobState, limit: str) -> None:
    """Name the nodes that have not reported their check, and prefer others to them."""
    late = [record for record in job.roster.slots() if is_unchecked(record, job.round)]
    if late:
        job.doubt(Reason.DOUBTFUL_CHECK, late, f"no result {limit}")
        nodes = wording.listing(dict.fromkeys(record.node for record in late))
        job.log(NodeHealthEvent(f"no result of the health check from {nodes} {limit}", level="warning"))
