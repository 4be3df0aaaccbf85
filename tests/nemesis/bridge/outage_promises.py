"""Finds the broken promises about the outages of a Bridge seed. Pure.

That the job survives each outage with plain Bridge's bits is among the promises of all actions.
"""

from collections.abc import Iterator
from itertools import pairwise

from ..history import Action, History, Incident, Point, Round, Training, Violation
from ..schedule import SITE_OUTAGES, Kind
from .schedule import NEED_RUN_DIR, TEST_WRITE_S

FULL = {Kind.FILL_DURABLE, Kind.FILL_SITE, Kind.FILL_LOCAL}
NODE_FAULTS = NEED_RUN_DIR - SITE_OUTAGES
"""These may cost a node or the controller."""
LOSSES = {"node_lost", "agent_lost"}
TAKEOVERS = {"deputy", "controller_back"}
SCRIPT_IS_BLAMED = "must ask at the same steps"
SPARE_TAKES_OVER = "a hot spare takes over"


def _rounds(history: History, training: Training) -> list[Round]:
    return [round for round in history.rounds() if training.start < round.entered < training.end]


def _incidents(history: History, event: str, start: float, end: float) -> list[Incident]:
    return sorted(
        (line for line in history.incidents if line.event == event and start < line.at < end), key=lambda line: line.at
    )


def _kinds(actions: list[Action]) -> set[Kind]:
    return {action.kind for action in actions}


def _restarts(history: History) -> Iterator[Violation]:
    """A file system that is full, or that stalls on all nodes, ends no round.

    Only Megatron's save worker, which needs /dev/shm, may cost one restart.
    """
    for training in history.trainings:
        allowance = int(history.setup.has_megatrons_writer)
        for ended, following in pairwise(_rounds(history, training)):
            kinds = _kinds(history.unsettled(ended.whole_until, following.entered))
            if not kinds or not kinds <= FULL | {Kind.STALL_SITE}:
                continue
            if Kind.FILL_LOCAL in kinds and allowance:
                allowance -= 1
            else:
                causes = " and ".join(sorted(kind.value for kind in kinds))
                yield Violation(following.entered, "restart", f"round {ended.name} has ended for {causes}")


def _lost_nodes(history: History) -> Iterator[Violation]:
    """No outage costs a node or the controller."""
    for incident in history.incidents:
        if incident.event not in LOSSES | TAKEOVERS:
            continue
        kinds = _kinds(history.unsettled(incident.at, incident.at))
        if kinds & SITE_OUTAGES and not kinds & NODE_FAULTS:
            yield Violation(incident.at, "lost node", incident.text)


def _blamed_scripts(history: History) -> Iterator[Violation]:
    """A rank that waits for a silent node reports a lost connection."""
    for silence in history.actions:
        if silence.kind is Kind.SILENCE_NODES:
            for fault in _incidents(history, "fault", silence.start, silence.settled):
                if SCRIPT_IS_BLAMED in fault.text:
                    yield Violation(fault.at, "wrong blame", fault.text)


def _unwritable_nodes(history: History) -> Iterator[Violation]:
    """The job names the node that cannot write, and no other. A spare takes over if the job says so."""
    outages = [action for action in history.actions if action.kind is Kind.READ_ONLY_NODE]
    for verdict in history.incidents:
        if verdict.event != "unwritable_node":
            continue
        causes = [action for action in history.unsettled(verdict.at, verdict.at) if action in outages]
        if not any(verdict.node in action.nodes for action in causes):
            yield Violation(verdict.at, "unwritable node", f"a healthy node is blamed: {verdict.text}")
        elif verdict.text.endswith(SPARE_TAKES_OVER):
            yield from _takeover(history, verdict)
    for outage in outages:
        yield from _missing_verdict(history, outage)


def _is_undisturbed(history: History, start: float, end: float) -> bool:
    return _kinds(history.during(start, end)) <= {Kind.READ_ONLY_NODE, Kind.FILL_LOCAL}


def _takeover(history: History, verdict: Incident) -> Iterator[Violation]:
    """The next round does without the node, and does not start over."""
    following = next((round for round in history.rounds() if round.entered > verdict.at), None)
    if following is None or not _is_undisturbed(history, verdict.at, following.entered):
        return
    if any(note.node == verdict.node for note in following.notes):
        detail = f"{verdict.node} still has a rank in round {following.name}"
        yield Violation(following.entered, "unwritable node", detail)
    if following.resumed_step == 0:
        detail = f"the move from {verdict.node} has lost all steps"
        yield Violation(following.entered, "unwritable node", detail)


def _missing_verdict(history: History, outage: Action) -> Iterator[Violation]:
    """Two failed saves in a row on that node lead to a verdict."""
    if _incidents(history, "unwritable_node", outage.start, outage.settled):
        return
    for round in history.rounds():
        start = max(round.entered, outage.start)
        failures = _incidents(history, "save_failed", start, outage.end - TEST_WRITE_S)
        failures = [failure for failure in failures if "Read-only" in failure.text]
        has_rank = any(note.node in outage.nodes and note.at > start for note in round.notes)
        if has_rank and len(failures) >= 2 and _is_undisturbed(history, start, outage.end):
            detail = f"{len(failures)} saves have failed on {outage.nodes[0]}, but the job does not name that node"
            yield Violation(outage.end, "unwritable node", detail)
            return


def _plots(history: History) -> Iterator[Violation]:
    """After a full quota, TensorBoard can read the loss of each step that the last round has begun since."""
    for training in history.trainings:
        for outage in history.during(training.start, training.end):
            if outage.kind is not Kind.FILL_SITE:
                continue
            begun = _rounds(history, training)[-1].at_point(Point.BEGIN)
            steps = {note.step for note in begun if note.at > outage.end}
            if missing := sorted(steps - set(training.plotted_steps)):
                yield Violation(
                    training.end, "TensorBoard", f"the steps {missing} are missing, although there was room"
                )


CHECKS = (_restarts, _lost_nodes, _blamed_scripts, _unwritable_nodes, _plots)
