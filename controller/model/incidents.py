"""Describes a job's incidents, each with the action that its root cause calls for."""

import re
from collections import Counter
from collections.abc import Sequence
from itertools import takewhile
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from ...protocol.error_texts import is_device_side_assert
from ...protocol.exit_codes import ExitCode
from ...protocol.faults import UNWRITABLE_SAVE, Fault, FaultKind
from ...protocol.host.text import shell_word
from ...protocol.optional.parts import OptionalPart
from ...protocol.reports.checked_step import REJECTED
from ..core.agents.results import MAY_BE_FAULTY
from ..core.saves.trust.quarantine import RESTORE_ERROR
from ..core.state import wording
from ..core.state.blame import HANGS, symptom_of
from ..core.state.diagnoses import Diagnosis
from ..core.state.script_errors import is_bus_error, is_gpu_setup_error, is_own_error, lacks_memory
from ..history.attempt import AttemptHistory, RoundHistory
from ..history.records import LoggedLine, RankFailure
from .timeline import IncidentCost, started_again_at
from .types import Incident, Remedy

ATTEMPT_LOST = "attempt_lost"

_NODE_KINDS = frozenset({FaultKind.NODE_LOST, FaultKind.AGENT_LOST, FaultKind.HEALTH_CHECK, FaultKind.WRONG_PARAMETERS})
"""The faults that point to the node rather than to the program."""

_IO_ERROR = re.compile(
    r"\[Errno |\(os error \d|\b(OS|\w*Connection\w*|\w*HTTP|Restore)Error\b|Input/output error|No space left on device"
)
"""Matches the message of an error from a disk, a file server or a service, also if a library has wrapped it."""

_REJECTED_STEP = re.compile(r"step (\d+) failed a check")

_REMEDIES = {
    FaultKind.NODE_LOST: Remedy.CHECK_NODE,
    FaultKind.HEALTH_CHECK: Remedy.DRAIN_NODE,
    FaultKind.WRONG_PARAMETERS: Remedy.DRAIN_NODE,
}

_ACTIONS = {
    FaultKind.EXCEPTION: "read the traceback; fix the program if the error repeats",
    FaultKind.EXIT: "read the process's stderr",
    FaultKind.SIGNAL: "read the process's stderr and the node's kernel log",
    FaultKind.OOM: "use less host memory, or request more",
    FaultKind.SOFT_HANG: "read the stack of the hung rank",
    FaultKind.HARD_HANG: "read the stack of the hung rank",
    FaultKind.BARRIER_LATE: "find out what blocked the rank",
    FaultKind.NODE_LOST: "check the node and its network",
    FaultKind.AGENT_LOST: "read the agent's stderr",
    FaultKind.HEALTH_CHECK: "drain the node and have its devices checked",
    FaultKind.WRONG_PARAMETERS: "drain the node and have its devices checked",
    FaultKind.RESUME_DIFFERS: "run `perdure rehearse` to find the state that is not restored",
    FaultKind.OPTIONAL_PART: "report this bug of perdure with the job's perdure.jsonl",
}
_ACTIONS_BY_ERROR = {
    UNWRITABLE_SAVE: "check how the node has mounted the checkpoint directory",
    OptionalPart.WARM_UP.value: "leave out --warm-up-stages; the log's SWITCHED_OFF line has the cause",
}


def as_fault(failure: RankFailure) -> Fault:
    """Return the stored failure as a `Fault`, for the functions that describe one."""
    return msgspec.convert(failure, Fault, from_attributes=True)


def describe_incidents(setbacks: Sequence[IncidentCost], run_dir: str) -> tuple[tuple[Incident, ...], dict[str, int]]:
    """Return the incidents, and the number of incidents of each node that caused several.

    Injected faults and the script's own errors do not count against a node. Neither does anything in a single-node job,
    where one node has all faults. `run_dir` is a shell word, and is empty if the job has ended and cannot drain a node.
    """
    blamed = [setback for setback in setbacks if not _has_node_returned(setback)]
    real = [cause for setback in blamed if (cause := _cause(setback)) and not _is_injected(setback, cause)]
    own = [cause for cause in real if not cause.peer_error and not cause.of_job]
    keys = _keys_of_bugs(setbacks)
    of_bad_steps = _actions_for_asserts(setbacks, keys) | _actions_for_batches(setbacks)
    attempts = {setback.attempt for setback in setbacks}
    avoided = {attempt: attempt.avoided_nodes for attempt in attempts}
    script_errors = _script_errors(setbacks, avoided)
    excused = script_errors | _failures_of_any_node(setbacks) | _shared_losses(setbacks) | set(of_bad_steps)
    by_node = Counter(cause.node for cause in own if cause not in excused)
    places = Counter(keys[cause] for cause in real if cause.place)
    has_peers = len({cause.node for cause in own}) > 1 or any(map(_has_several_agents, attempts))
    repeated = {node: count for node, count in by_node.most_common() if count > 1 and has_peers}
    nodes_at: dict[tuple[str, int], set[str]] = {}
    for cause in real:
        nodes_at.setdefault((cause.place, keys[cause].stretch), set()).add(cause.node)
    skipped = _skipped_steps(setbacks)

    def advise(setback: IncidentCost) -> tuple[Remedy, str]:
        cause = _cause(setback)
        if cause is None:
            return Remedy.INVESTIGATE, "find out what ended all processes"
        if _is_injected(setback, cause):
            return Remedy.NONE, "none: the fault was injected"
        if _has_node_returned(setback):
            return Remedy.FIX_OTHER_CAUSE, "check the network, because the node has returned"
        if cause.kind == FaultKind.EXIT and cause.code == ExitCode.REQUEUE:
            return Remedy.NONE, "none: the rank asked for a requeue"
        if cause.error == REJECTED and (advice := _advice_for_result(setback, cause, skipped, has_peers=has_peers)):
            return advice
        if cause.error in _ACTIONS_BY_ERROR:
            return Remedy.INVESTIGATE, _ACTIONS_BY_ERROR[cause.error]
        kind = FaultKind(cause.kind)
        times = places[keys[cause]]
        has_moved = len(nodes_at[cause.place, keys[cause].stretch]) > 1
        is_bug = times > 1 and kind not in _NODE_KINDS and (has_moved or not has_peers or cause in script_errors)
        if cause.peer_error:
            return Remedy.FIX_OTHER_CAUSE, "check the network, because no rank failed by itself"
        if action := of_bad_steps.get(cause) or _action_for_hang(setback) or _action_for_data(cause):
            return Remedy.FIX_OTHER_CAUSE, action
        is_io_error = kind is FaultKind.EXCEPTION and _IO_ERROR.search(cause.message) is not None
        is_io_error = is_io_error or is_bus_error(as_fault(cause))
        if is_io_error and (is_bug or cause.node not in repeated or cause in excused):
            return Remedy.INVESTIGATE, "check the file and its storage, or the service that the error names"
        if is_bug and is_gpu_setup_error(as_fault(cause)):
            return Remedy.INVESTIGATE, "check the GPU driver and its services on the nodes that have the error"
        if is_bug:
            return Remedy.FIX_OTHER_CAUSE, f"fix the program, which failed {times} times at this place"
        if cause.node in repeated and not cause.of_job and cause not in excused:
            is_bad = cause.node in avoided[setback.attempt] or kind in _REMEDIES
            return _advice_for_node(cause.node, repeated[cause.node], run_dir, is_bad=is_bad)
        action = f"{_ACTIONS[kind]}, or raise the timeout" if cause.timeout else _ACTIONS[kind]
        return _REMEDIES.get(kind, Remedy.INVESTIGATE), action

    return tuple(_incident(setback, *advise(setback)) for setback in setbacks), repeated


def _advice_for_node(node: str, count: int, run_dir: str, *, is_bad: bool) -> tuple[Remedy, str]:
    """Return the advice for a node that has caused several incidents. is_bad: the controller has blamed it too."""
    if not is_bad:
        return Remedy.CHECK_NODE, f"have the node checked, which failed {count} times"
    node = shell_word(node)
    how = f"perdure drain {node} --run-dir {run_dir}" if run_dir else f"pass --exclude={node} to sbatch"
    return Remedy.DRAIN_NODE, f"drain the node, which failed {count} times: {how}"


class _BugKey(NamedTuple):
    """What the root causes that one bug would explain have in common. stretch: see `_keys_of_bugs`"""

    kind: str
    error: str
    place: str
    stretch: int


def _keys_of_bugs(setbacks: Sequence[IncidentCost]) -> dict[RankFailure, _BugKey]:
    """Return the key of each root cause.

    All hangs inside a framework have one place, the script's call of it, and so have all rejected results. So these
    are alike only within one stretch of incidents, between which the training has reached no new step. The same holds
    for device-side asserts, whose places say nothing.
    """
    keys: dict[RankFailure, _BugKey] = {}
    stretch = 0
    furthest = (-1, -1)
    for setback in setbacks:
        reached = setback.round.function, setback.round.reached
        if reached > furthest:
            stretch += 1
            furthest = reached
        if setback.is_rolled_back:
            furthest = (-1, -1)
        if (cause := _cause(setback)) is None:
            continue
        if is_device_side_assert(cause.message):
            keys[cause] = _BugKey(cause.kind, cause.error, "", stretch)
            continue
        has_common_place = FaultKind(cause.kind) in HANGS or cause.error == REJECTED
        keys[cause] = _BugKey(cause.kind, cause.error, cause.place, stretch if has_common_place else 0)
    return keys


def _actions_for_asserts(setbacks: Sequence[IncidentCost], keys: dict[RankFailure, _BugKey]) -> dict[RankFailure, str]:
    """Return the action for each device-side assert that a rank has had on two GPUs without progress in between."""
    by_stretch: dict[int, list[RankFailure]] = {}
    for setback in setbacks:
        cause = _cause(setback)
        if cause is not None and is_device_side_assert(cause.message):
            by_stretch.setdefault(keys[cause].stretch, []).append(cause)
    actions: dict[RankFailure, str] = {}
    for causes in by_stretch.values():
        ranks = {cause.rank for cause in causes}
        assignments = {(cause.rank, cause.slot) for cause in causes}
        if len(assignments) == len(ranks):
            continue
        # A rank that fails in the first step of its round has reported none.
        steps = {cause.step for cause in causes if cause.step >= 0}
        batch = f"the batch after step {steps.pop()}" if len(steps) == 1 else "the step's batch"
        action = f"examine {batch}, or fix the program: the assert has recurred on another GPU"
        actions.update(dict.fromkeys(causes, action))
    return actions


def _action_for_hang(setback: IncidentCost) -> str | None:
    """Return the action for a hang whose diagnosis shows its cause."""
    if setback.round.failure and setback.round.failure.was_stopped:
        return "find out who stopped the rank"
    if _is_deadlock(setback):
        return "fix the program, whose ranks call their collectives in different orders"
    return None


def _action_for_data(cause: RankFailure) -> str | None:
    if as_fault(cause).is_end_of_data:
        return "check that the loader can read all its data, add data, or train fewer steps"
    return None


def _is_deadlock(setback: IncidentCost) -> bool:
    return setback.round.failure is not None and setback.round.failure.is_deadlock


def _rejected_step(setback: IncidentCost) -> int | None:
    """Return the last step of the incident's round that has failed a check."""
    logged = next((line.fields.get("step") for line in reversed(setback.round.logged("result"))), None)
    cause = _cause(setback)
    # A round that only repeats an earlier diagnosis logs none.
    if logged is None and cause is not None and (named := _REJECTED_STEP.search(cause.message)):
        return int(named[1])
    return logged


def _diagnoses(setback: IncidentCost, diagnosis: Diagnosis) -> list[LoggedLine]:
    """Return the lines of the incident's attempt that give its rejected step this diagnosis."""
    results = setback.attempt.logged_on("result", setback.round.function, _rejected_step(setback))
    return [line for _, line in results if line.fields.get("verdict") == diagnosis.value]


def _actions_for_batches(setbacks: Sequence[IncidentCost]) -> dict[RankFailure, str]:
    """Return the action for each rejected result that has recurred on another device, or has ended the job with 17."""
    by_step: dict[tuple[int, int], list[tuple[RankFailure, IncidentCost]]] = {}
    for setback in setbacks:
        cause = _cause(setback)
        if cause is not None and cause.error == REJECTED and (step := _rejected_step(setback)) is not None:
            by_step.setdefault((setback.round.function, step), []).append((cause, setback))
    actions: dict[RankFailure, str] = {}
    for (_, step), failures in by_step.items():
        latest = failures[-1][1]
        lines = _diagnoses(latest, Diagnosis.CORRECT) + _diagnoses(latest, Diagnosis.INCONCLUSIVE)
        end = latest.attempt.end
        has_ended_job = latest.round is latest.attempt.rounds[-1] and end and end.code == ExitCode.FAILED_VALIDATION
        if lines and (passed := _round_that_passed(latest, step)) is not None:
            actions.update((cause, _action_for_passed_step(step, passed, latest)) for cause, _ in failures)
            continue
        if lines and len({cause.slot for cause, _ in failures}) > 1:
            action = f"examine the batch of step {step}, which two devices have rejected"
        elif has_ended_job:
            action = f"examine the batch of step {step}, and the devices that the job's last line leaves in doubt"
        else:
            continue
        if any(MAY_BE_FAULTY in line.text for line in lines):
            action = f"check the suspects that have kept their devices (see the RESULT line), then {action}"
        actions.update((cause, action) for cause, _ in failures)
    return actions


def _round_that_passed(setback: IncidentCost, step: int) -> RoundHistory | None:
    """Return the first later round of the attempt that has trained `step`, without a skip or a rejected result."""
    attempt = setback.attempt
    skips = attempt.logged_on("skip", setback.round.function, step)
    has_quarantined = False
    for round in attempt.rounds_from(setback.round):
        earlier = [line for logged_in, line in skips if attempt.place_of(logged_in) < attempt.place_of(round)]
        is_skipped = bool(earlier) and not earlier[-1].fields.get("withdrawn")
        is_skipped_for_good = is_skipped and len(earlier) == len(skips)
        if is_skipped_for_good or round.function != setback.round.function:
            return None
        verdicts = {line.fields.get("verdict") for line in round.logged("result") if line.fields.get("step") == step}
        # With another checkpoint, this diagnosis means that the step has passed.
        is_accepted = not verdicts or (has_quarantined and verdicts == {Diagnosis.CORRECT.value})
        if round is not setback.round and round.reached >= step and is_accepted and not is_skipped:
            return round
        if round.logged("struck"):
            has_quarantined = True
    return None


def _action_for_passed_step(step: int, passed: RoundHistory, setback: IncidentCost) -> str:
    earlier = takewhile(lambda round: round is not passed, setback.attempt.rounds_from(setback.round))
    quarantined = [line.fields["step"] for round in earlier for line in round.logged("struck")]
    if not quarantined:
        return f"find out what makes step {step} unreliable: it has since passed with the same batch"
    checkpoint = f"the quarantined checkpoint of step {min(quarantined)}"
    return f"examine {checkpoint}: without it, step {step} has passed with the same batch"


def _advice_for_result(
    setback: IncidentCost, cause: RankFailure, skipped: set[int], *, has_peers: bool
) -> tuple[Remedy, str] | None:
    """Return the advice for a rejected result whose step was skipped, or has passed on another device."""
    step = _rejected_step(setback)
    if step in skipped:
        return Remedy.INVESTIGATE, f"examine the batch of step {step}, which the training has skipped"
    return _advice_for_faulty_device(setback, cause, has_peers=has_peers)


def _advice_for_faulty_device(
    setback: IncidentCost, cause: RankFailure, *, has_peers: bool
) -> tuple[Remedy, str] | None:
    """Return the advice for a rejected result that has passed on another device."""
    lines = _diagnoses(setback, Diagnosis.PERSISTENT)
    own = next((line for line in lines if line.rank == cause.rank and line.slot != cause.slot), None)
    if own is None:
        return None
    ranks = {line.rank for line in lines}
    if len(ranks) > 1:
        suspects = wording.ranks(sorted(rank for rank in ranks if rank is not None))
        return Remedy.INVESTIGATE, f"have the devices of {suspects} in this round checked: one computes wrong results"
    device = own.fields["device"] if own.fields["device"].startswith("GPU") else "the CPU"
    # A job of one node cannot continue without it.
    remedy = Remedy.DRAIN_NODE if has_peers else Remedy.CHECK_NODE
    return remedy, f"drain the node and have {device} of {cause.slot} checked, which computes wrong results"


def _skipped_steps(setbacks: Sequence[IncidentCost]) -> set[int]:
    skipped: set[int] = set()
    for setback in setbacks:
        for line in setback.round.logged("skip"):
            if line.fields.get("withdrawn"):
                skipped.difference_update(line.fields["steps"])
            else:
                skipped.update(line.fields["steps"])
    return skipped


def _script_errors(setbacks: Sequence[IncidentCost], avoided: dict[AttemptHistory, set[str]]) -> set[RankFailure]:
    """Return the exceptions and exits that are no evidence against their node, whatever else has failed there.

    That such an error recurs on one node proves nothing, because a rank stays on its node. It counts only if the
    controller has tried a hot spare, and has blamed the node.
    """
    errors: set[RankFailure] = set()
    for setback in setbacks:
        cause = _cause(setback)
        if cause is not None and is_own_error(as_fault(cause)) and cause.node not in avoided[setback.attempt]:
            errors.add(cause)
    return errors


def _failures_of_any_node(setbacks: Sequence[IncidentCost]) -> set[RankFailure]:
    """Return the root causes that any node could have: a lack of memory, an outage, a deadlock, or a shared one."""
    failures: set[RankFailure] = set()
    causes = [(cause, setback) for setback in setbacks if (cause := _cause(setback))]
    clearing = [cause for cause, setback in causes if setback.round.logged("node_cleared")]
    refuted = {(symptom_of(as_fault(cause)), cause.step) for cause in clearing}
    # The controller has tested these with time or with other nodes, and has named a bad node itself if there is one.
    tested = {as_fault(cause).signature for cause, setback in causes if _has_doubted_infrastructure(setback)}
    for cause, setback in causes:
        fault = as_fault(cause)
        if fault.kind in _NODE_KINDS:
            continue
        if fault.signature in tested or fault.error == RESTORE_ERROR or _is_deadlock(setback):
            failures.add(cause)
            continue
        symptom = symptom_of(fault)
        # Ranks that fail for one reason may be a step apart.
        is_refuted = any((symptom, cause.step + offset) in refuted for offset in (-1, 0, 1))
        companions = setback.round.failure.companions if setback.round.failure else ()
        is_shared = any(
            other.node != cause.node and as_fault(other).signature == fault.signature for other in companions
        )
        exit = setback.attempt.exit_of(cause)  # the kernel may report its kill after the restart
        if is_refuted or is_shared or lacks_memory(fault) or (exit is not None and exit.oom):
            failures.add(cause)
    return failures


def _has_doubted_infrastructure(setback: IncidentCost) -> bool:
    return bool(setback.round.logged("outage") or setback.round.logged("sit_out"))


def _cause(setback: IncidentCost) -> RankFailure | None:
    """Return the root cause; None if all processes were lost together, which is no fault of one rank or node."""
    round = setback.round
    if round.failure is None or started_again_at(setback.attempt, round):
        return None
    return round.failure.cause


def _has_node_returned(setback: IncidentCost) -> bool:
    """Whether the root cause is the loss of a node that was given up early, and has turned out to be alive."""
    cause = _cause(setback)
    if cause is None or cause.kind not in (FaultKind.NODE_LOST, FaultKind.AGENT_LOST):
        return False
    return any(line.fields.get("node") == cause.node for line in setback.round.logged("node_back"))


def _shared_losses(setbacks: Sequence[IncidentCost]) -> set[RankFailure]:
    """Return the root causes that are the loss of one of several nodes that had gone silent together."""
    causes: set[RankFailure] = set()
    for setback in setbacks:
        cause = _cause(setback)
        if cause is None or cause.kind not in (FaultKind.NODE_LOST, FaultKind.AGENT_LOST):
            continue
        if setback.round.logged("silent_nodes") and len(setback.round.logged("node_lost")) > 1:
            causes.add(cause)
    return causes


def _is_injected(setback: IncidentCost, cause: RankFailure) -> bool:
    injected = (line for line in setback.round.logged("chaos") if not line.fields.get("missed"))
    is_lost = cause.kind in (FaultKind.NODE_LOST, FaultKind.AGENT_LOST)
    return any(line.slot == cause.slot or (is_lost and line.fields.get("node") == cause.node) for line in injected)


def _has_several_agents(attempt: AttemptHistory) -> bool:
    return (
        len({assignment.slot.rpartition("/")[0] for assignment in attempt.assignments(attempt.rounds[0]).values()}) > 1
    )


def _cost_s(setback: IncidentCost) -> float | None:
    """Return the cost that the log has stated, if any. The steps since then would change the estimate a little."""
    return next((line.fields["seconds"] for line in setback.round.logged("cost")), setback.cost_s)


def _incident(setback: IncidentCost, remedy: Remedy, action: str) -> Incident:
    round = setback.round
    incident = Incident(
        attempt=setback.attempt.header.attempt,
        round=round.index,
        began=setback.began,
        detected=setback.detected,
        kind=ATTEMPT_LOST,
        summary="the attempt was lost without an exit status",
        step=round.reached if round.reached >= 0 else None,
        remedy=remedy,
        action=action,
        restart_s=None if setback.entered is None else max(setback.entered - setback.detected, 0.0),
        lost_steps=setback.lost_steps,
        cost_s=_cost_s(setback),
        is_open=setback.is_open,
        is_rolled_back=setback.is_rolled_back,
    )
    if round.failure is None:
        return incident
    if started_again_at(setback.attempt, round):
        summary = "all processes were lost, and the job was started again"
        return replace(incident, kind=FaultKind.AGENT_LOST.value, summary=summary)
    failure = round.failure
    cause = failure.cause
    exit = setback.attempt.exit_of(cause)
    if failure.awaits_exit and exit is not None:  # the restart was over before the kernel reported the signal
        how = wording.killed(-exit.code, exit.error) if exit.code < 0 else f"exited with code {exit.code}"
        kind = FaultKind.OOM if exit.oom else FaultKind.SIGNAL if exit.code < 0 else FaultKind.EXIT
        cause = replace(cause, kind=kind.value, message=how, exit=exit)
    return replace(
        incident,
        kind=cause.kind,
        summary=wording.what(replace(as_fault(cause), step=-1), short=True),
        rank=None if cause.of_job else cause.rank,
        node="" if cause.of_job else cause.node,
        others=round.failed.ranks - 1,
        detail=cause.detail or (cause.exit.stderr if cause.exit else ""),
        hang=failure.hang,
        stacks=failure.stacks,
    )
