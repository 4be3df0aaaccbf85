"""Handles operator requests to a running job: `perdure stop`, `drain`, `reload` and `grow`."""

from ....protocol.control.operator_request import Action, OperatorRequest
from ....protocol.host.text import counted
from ..policies import stopping
from ..policies.placement import CannotPlace
from ..state import wording
from ..state.commands import Answer
from ..state.events import OperatorAsked, StopAsked
from ..state.job_state import JobState
from ..state.phase import ENDING, IN_THE_FUNCTION
from ..state.roster import COMING, SlotRecord
from . import reconfiguring

ANSWERS_KEPT = 1000
"""How many answers are kept for requests that arrive twice. A client repeats its request only for seconds."""


def on_request(job: JobState, event: OperatorAsked) -> None:
    """Execute each operator request once, and reply every time it arrives."""
    request = event.request
    if request.name not in job.operator_answers:
        job.operator_answers[request.name] = refusal = _execute(job, request)
        if request.waits and not refusal and job.stop.planned and job.phase in IN_THE_FUNCTION:
            job.stop.operators.append(request.name)
        if len(job.operator_answers) > ANSWERS_KEPT:
            del job.operator_answers[next(iter(job.operator_answers))]
    is_final = request.name not in job.stop.operators
    job.commands.append(Answer(request.name, job.operator_answers[request.name], is_final))


def _execute(job: JobState, request: OperatorRequest) -> str:
    """Execute an operator's request. Return why it is refused, or an empty string."""
    why = f"perdure {request.action.value}{f' {request.target}' if request.target else ''} by {request.who}"
    match request.action:
        case Action.STOP:
            if job.phase in ENDING:
                return "the job is already ending"
            stopping.on_request(job, StopAsked(request.code, why))
            return ""
        case Action.DRAIN:
            return _drain(job, request.target, why)
        case Action.RELOAD:
            if job.stop.planned and job.stop.step >= 0 and not job.stop.renews and job.phase in IN_THE_FUNCTION:
                return f"the ranks are already stopping ({job.stop.planned}) and cannot check the new code; try again"
            return reconfiguring.plan_restart(job, why, renews=True)
        case Action.GROW:
            return _grow(job, why)


def _drain(job: JobState, target: str, why: str) -> str:
    out = [record for record in _slots_of_target(job, target) if not record.agent.lost]
    if not out:
        nodes = dict.fromkeys(agent.node for agent in job.roster.agents.values() if not agent.lost)
        ranks = f", and ranks 0-{job.round.size - 1}" if job.round.size else ""
        return f"there is no node or rank {target}; the job has {wording.listing(nodes)}{ranks}"
    if all(record.dismissed for record in out):
        return f"{target} is already drained"
    return reconfiguring.plan_restart(job, why, out, dismisses=True)


def _slots_of_target(job: JobState, target: str) -> list[SlotRecord]:
    """Return the slots of the node `target`, or the slot of the rank `target`."""
    of_node = [record for record in job.roster.slots() if record.agent.node == target]
    if of_node or not target.isdecimal():
        return of_node
    record = job.round.seats.get(int(target))
    return [] if record is None else [record]


def _plan_growth(job: JobState, why: str) -> str:
    """Plan a restart with all nodes. An operator may add nodes beyond the maximum of `--nnodes`."""
    refusal = reconfiguring.plan_restart(job, why)
    if job.max_size and not refusal:
        job.max_size = max(job.max_size, sum(not (r.agent.lost or r.suspect) for r in job.roster.slots()))
    return refusal


def _grow(job: JobState, why: str) -> str:
    if job.phase not in IN_THE_FUNCTION:
        return _plan_growth(job, why)
    coming = [record for record in job.roster.slots() if record.standing in COMING]
    try:
        if reconfiguring.size_without(job, coming) > job.round.size:
            return _plan_growth(job, why)
        if reconfiguring.size_without(job) > job.round.size:  # a restart now would make all ranks wait
            slots = wording.listing(sorted(record.slot for record in coming))
            return f"these processes are still starting: {slots}; try again when they have finished their imports"
    except CannotPlace as error:
        return str(error)
    settings = job.settings
    limits = f"active_world_size={settings.active_world_size or 'all'}"
    if settings.world_size_multiple_of > 1:
        limits = f"{limits}, world_size_multiple_of={settings.world_size_multiple_of}"
    if settings.world_size_divisor_of:
        limits = f"{limits}, world_size_divisor_of={settings.world_size_divisor_of}"
    size, reserves = counted(job.round.size, "rank"), counted(len(job.reserves), "hot spare")
    return f"the job cannot grow beyond {size} with {reserves} and {limits}"
