"""Handles operators' requests to a running job.

Requests are events, so a failover controller continues them from the journal, and answers when the command resends.
"""

from ....protocol.arguments import shown
from ....protocol.config.knobs import show
from ....protocol.control.operator_request import Action, OperatorRequest
from ....protocol.exit_codes import ExitCode
from ....protocol.host.grouping import grouped
from ....protocol.host.host_lists import BadHostList, expand
from ....protocol.host.text import counted, excerpt
from ..policies.moves import plans
from ..policies.placement import spares
from ..policies.placement.placement import CannotPlace
from ..state import wording
from ..state.commands import Answer
from ..state.events import OperatorAsked
from ..state.job_state import JobState
from ..state.operator import PendingRequest
from ..state.phase import ENDING, IN_THE_FUNCTION, Timer
from ..state.roster import COMING, SlotRecord
from . import operator_rollback, operator_stop, reloading, requested_steps

ANSWERS_KEPT = 1000
"""How many answers are kept for requests that arrive twice. A client repeats its request only for seconds."""
PENDING_LIMIT = 64


def on_request(job: JobState, event: OperatorAsked) -> None:
    """Execute each operator request once, and reply every time it arrives."""
    request = event.request
    answers = job.operator.answers
    if request.name in answers:
        job.commands.append(answers[request.name])
        return
    if request.action in _LASTING:
        _accept(job, request)
    else:
        refusal = _execute(job, request)
        job.answer(Answer(request.name, refusal, is_final=bool(refusal) or not _awaits_outcome(job, request)))
    if len(answers) > ANSWERS_KEPT:
        # Drop the oldest final answer. The others belong to requests that are under way, which must not run twice.
        del answers[next(name for name, answer in answers.items() if answer.is_final)]


def _awaits_outcome(job: JobState, request: OperatorRequest) -> bool:
    """Let the command of an accepted request wait for its outcome, if there is one. Return whether it waits."""
    if request.action is Action.STOP:
        return request.name in job.stop.stoppers
    if request.action is Action.RELOAD:
        return request.waits
    if not request.waits or not job.stop.planned or job.phase not in IN_THE_FUNCTION:
        return False
    job.stop.operators.append(request.name)
    return True


def _title(request: OperatorRequest) -> str:
    words = [request.target, str(request.step) if request.step >= 0 else "", "--keep" if request.keeps else ""]
    words.append("--force" if request.forces else "")
    words += (f"--skip {each}" for each in request.skip_ranges)
    words += (f"{name}={show(value).removesuffix(' s')}" for name, value in request.values.items())
    if request.arguments:
        words.append(f"-- {shown(request.arguments)}")
    given = excerpt(" ".join(filter(None, words)))
    return f"perdure {request.action.value}{f' {given}' if given else ''} by {request.who}"


def _accept(job: JobState, request: OperatorRequest) -> None:
    """Queue a request whose outcome `advance` reports."""
    pending = PendingRequest(request, _title(request))
    pending.wait(job.now, job.settings.save_timeout)
    job.operator.pending.append(pending)
    job.answer(Answer(request.name, is_final=False))
    if len(job.operator.pending) > PENDING_LIMIT:
        job.conclude(pending, f"{PENDING_LIMIT} other requests are waiting; try again when they are done")


def advance(job: JobState) -> bool:
    """Carry the queued requests on, oldest first. Runs in every phase of the job."""
    queue = job.operator.pending
    if job.awaits_reconnection:  # ranks cannot answer while their agents reconnect
        for pending in queue:
            pending.until = max(pending.until, job.timers[Timer.ATTACH] + requested_steps.ANSWER_S)
    # Iterate over a copy, because a request leaves the queue when it is concluded.
    has_moved = any(_LASTING[pending.request.action](job, pending) for pending in tuple(queue))
    job.disarm(Timer.OPERATOR)
    if queue:
        job.timers[Timer.OPERATOR] = min(pending.until for pending in queue)
    return has_moved


_LASTING = {
    Action.CHECKPOINT: requested_steps.advance,
    Action.SET: requested_steps.advance,
    Action.ROLLBACK: operator_rollback.advance,
}
"""The requests that take time, each with the function that takes its next step."""


def _execute(job: JobState, request: OperatorRequest) -> str:
    """Execute an operator's request. Return why it is refused, or an empty string."""
    why = _title(request)
    match request.action:
        case Action.STOP:
            if job.phase in ENDING:
                return "the job is already ending"
            job.editions.is_stopped_for_requeue = request.code == ExitCode.REQUEUE
            operator_stop.begin(job, request, why)
            return ""
        case Action.DRAIN:
            return _drain(job, request.target, why)
        case Action.RELOAD:
            return reloading.begin(job, request, why)
        case Action.GROW:
            return _grow(job, why)
        case _:
            return ""  # `controller/stack_requests.py` collects the stacks, outside the journal


def _drain(job: JobState, target: str, why: str) -> str:
    """Drain all nodes and ranks of the host list `target` in one planned restart, or none of them.

    A list may include nodes that are lost or drained already, as that of a rack does. An unknown name is refused,
    because the operator may switch off the node that was meant.
    """
    by_node = grouped((record.node, record) for record in job.roster.slots())
    try:
        # A node's exact name takes precedence over the syntax of host lists.
        names = [target] if target in by_node else expand(target)
    except BadHostList as error:
        return str(error)
    slots = {name: by_node.get(name) or _slots_of_rank(job, name) for name in names}
    out = [record for records in slots.values() for record in records if not record.agent.lost]
    unknown = [name for name in names if not slots[name]]
    if not unknown and not out:  # all of them are lost
        unknown = names
    if unknown:
        nodes = dict.fromkeys(agent.node for agent in job.roster.agents.values() if not agent.lost)
        ranks = f", and ranks 0-{job.round.size - 1}" if job.round.size else ""
        return f"there is no node or rank {wording.listing(unknown)}; the job has {wording.listing(nodes)}{ranks}"
    if all(record.dismissed for record in out):
        return f"{excerpt(target)} is already drained"
    return plans.plan_drain(job, why, out)


def _slots_of_rank(job: JobState, name: str) -> list[SlotRecord]:
    record = job.round.assignments.get(int(name)) if name.isdecimal() else None
    return [] if record is None else [record]


def _plan_growth(job: JobState, why: str) -> str:
    """Plan a restart with all nodes. An operator may add nodes beyond the maximum of `--nnodes`."""
    refusal = plans.plan_restart(job, why)
    if job.max_size and not refusal:
        job.max_size = max(job.max_size, sum(not (r.agent.lost or r.is_excluded) for r in job.roster.slots()))
    return refusal


def _grow(job: JobState, why: str) -> str:
    if job.phase not in IN_THE_FUNCTION:
        return _plan_growth(job, why)
    coming = [record for record in job.roster.slots() if record.standing in COMING]
    try:
        if plans.size_without(job, coming) > job.round.size:
            return _plan_growth(job, why)
        if plans.size_without(job) > job.round.size:  # a restart now would make all ranks wait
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
    size = counted(job.round.size, "rank")
    spare = counted(spares.count(job), "hot spare")
    return f"the job cannot grow beyond {size} with {spare} and {limits}"
