"""Finds the broken promises that are particular to a Bridge seed. Pure. oracle.py adds those of all seeds."""

import signal
from collections.abc import Iterator
from math import inf

from perdure.protocol.exit_codes import ExitCode

from ...exemptions import Exemption, is_exempt
from ..floors import NODE_FAULTS
from ..history import Action, Exit, History, Note, Point, Training, Violation
from ..schedule import SITE_OUTAGES, STEP_FAULTS, Kind
from . import outage_promises
from .schedule import SAVE_INTERVAL, SAVE_OUTAGES, STEPS

NODE_KILLS = {Kind.KILL_AGENT, Kind.LOSE_NODE}
FROZEN_WRITERS = {Kind.FREEZE_WRITER, Kind.FREEZE_SAVE_WORKER}
HARMLESS = {Kind.KILL_SPARE, Kind.KILL_FORK_SERVER, Kind.KILL_DAEMON, Kind.KILL_WRITER, *FROZEN_WRITERS}
"""These cost a preemption no step."""
TAKE_NODES = NODE_FAULTS | {Kind.SILENCE_NODES, Kind.STALL_ONE_NODE, Kind.READ_ONLY_NODE, Kind.GPU_ERROR, Kind.SLOW_GPU}
"""After these, the job may go on without a node."""
DOUBTS = {Kind.RAISE, Kind.HANG, Kind.GPU_ERROR, *STEP_FAULTS}
OUTAGES = SITE_OUTAGES | {Kind.FILL_DURABLE, Kind.FILL_LOCAL}
KILLED_CODES = {128 + signal.SIGKILL, ExitCode.BUDGET_SPENT, ExitCode.WORLD_TOO_SMALL, ExitCode.REQUEUE}
"""The codes of a job that has lost a rank or a node after `pretrain()`."""


def _notes(history: History, point: Point, start: float, end: float) -> list[Note]:
    return [note for note in history.notes if note.point is point and start <= note.at <= end]


def _kills_after_pretrain(history: History, start: float, end: float) -> list[float]:
    """Return when ranks were killed that may have left `pretrain()`. Nothing protects the rest of a script."""
    kills = []
    for action in history.during(start, end):
        if action.kind in (Kind.KILL_RANK, Kind.LOSE_NODE):
            entered = max((note.at for note in _notes(history, Point.ENTER, start, action.start)), default=inf)
            entered_next = min((note.at for note in _notes(history, Point.ENTER, action.start, end)), default=end)
            if _notes(history, Point.RETURN, entered, entered_next):
                kills.append(action.start)
    return kills


def _code_after_pretrain(history: History) -> Iterator[Violation]:
    """The rest of the script runs once for each rank, in the process that trained as that rank. Rank 0 exports."""
    for training in history.trainings:
        start = training.start
        entries = _notes(history, Point.ENTER, start, training.end)
        last_entries = [note for note in entries if note.round == entries[-1].round]
        kills = _kills_after_pretrain(history, start, training.end)
        if any(at < last_entries[0].at for at in kills):  # the job has rightly run the script again
            start = last_entries[0].at
        trained = _ranks_and_pids(last_entries)
        returned = _ranks_and_pids(_notes(history, Point.RETURN, start, training.end))
        if returned != trained:
            detail = f"the ranks and processes {trained} have trained, but {returned} have left pretrain()"
            yield Violation(training.end, "after pretrain", detail)
        exported = _ranks_and_pids(_notes(history, Point.EXPORT, start, training.end))
        if exported != trained[:1]:
            detail = f"process {trained[0][1]} has trained as rank 0, but {[pid for _, pid in exported]} have exported"
            yield Violation(training.end, "export", detail)
        for _, pid in exported:
            yield from _compare(history, training, "export", training.exported_bits.get(pid), STEPS)


def _ranks_and_pids(notes: list[Note]) -> list[tuple[int, int]]:
    return sorted((note.rank, note.pid) for note in notes)


def _contents_of_save(history: History) -> Iterator[Violation]:
    """Each `iter_N` is complete and has plain Bridge's model. The last step and the reported periodic ones exist."""
    for training in history.trainings:
        commits = {line.step for line in history.commits if training.start < line.at < training.end}
        periodic = {step for step in commits if step % SAVE_INTERVAL == 0}
        for step in sorted({STEPS, *periodic, *training.saved_bits}):
            yield from _compare(history, training, "stored checkpoint", training.saved_bits.get(step), step)


def _compare(history: History, training: Training, rule: str, found: str | None, step: int) -> Iterator[Violation]:
    expected = history.reference_saves.get(step)
    if history.reference_saves and found != expected:
        yield Violation(training.end, rule, f"reading step {step} gives {found or 'nothing'}, not {expected}")


def _lost_steps(history: History) -> Iterator[Violation]:
    """A round resumes at least from the newest checkpoint of each tier, and from the last step before a preemption."""
    for training in history.trainings:
        entries = _notes(history, Point.ENTER, training.start, training.end)
        for entry in entries:
            floor = max(source(history, training.start, entry) for source in (_committed, _local, _preempted))
            if entry.step < floor:
                detail = f"round {entry.round} resumes from step {entry.step}, not {floor}"
                yield Violation(entry.at, "lost steps", detail)
                break


def _stated_risks(history: History) -> Iterator[Violation]:
    """A fault keeps the step that the status had called safe from it, whether or not the job warns of the loss."""
    for training in history.trainings:
        statements = [each for each in history.stated_risks if training.start < each.at < training.end]
        for round in history.rounds():
            stated = next((each for each in reversed(statements) if each.at < round.entered < training.end), None)
            if stated is None:
                continue
            actions = history.unsettled(stated.at, round.entered)
            fault, steps = "process", stated.process_steps
            if any(action.kind in TAKE_NODES - {Kind.GPU_ERROR} for action in actions):
                fault, steps = "node", stated.node_steps
            if steps is None or round.resumed_step >= stated.step - steps:
                continue
            if not is_exempt(_unknowns(history, training, actions, round.entered)):
                risk = f"after step {stated.step}, the status had stated {steps} steps for a {fault}"
                yield Violation(
                    round.entered, "stated risk", f"round {round.name} resumes from {round.resumed_step}; {risk}"
                )


def _unknowns(history: History, training: Training, actions: list[Action], until: float) -> dict[Exemption, object]:
    """Return what the status could not foresee among the `actions` that have followed it."""
    kinds = [action.kind for action in actions]
    so_far = [action.kind for action in history.during(training.start, until)]
    blows = [kind for kind in kinds if kind not in {Kind.KILL_SPARE, Kind.KILL_FORK_SERVER, *FROZEN_WRITERS, *OUTAGES}]
    return {
        Exemption.SUSPECT_STATE: Kind.FAULTY_GPU in so_far
        or (DOUBTS & set(kinds) and sum(kind in DOUBTS for kind in so_far) > 1),
        Exemption.FURTHER_FAULT: len(blows) > 1,
        Exemption.OUTAGE: OUTAGES.intersection(kinds),
        Exemption.SLOW_WRITE: FROZEN_WRITERS.intersection(kinds),
    }


def _local(history: History, start: float, entry: Note) -> int:
    """Return the newest step that was complete on the local tier, unless the job may have lost one of its nodes."""
    earlier = [note.at for note in history.notes if note.at < entry.at and note.round != entry.round]
    saves = [line for line in history.local_saves if start < line.at < max(earlier, default=0)]
    if not saves:
        return 0
    actions = history.unsettled(saves[-1].at, entry.at)
    kinds = {action.kind for action in actions}
    conditions = {
        Exemption.FURTHER_FAULT: kinds & TAKE_NODES,
        Exemption.SUSPECT_STATE: any(action.kind is Kind.FAULTY_GPU for action in history.during(start, entry.at)),
        Exemption.OUTAGE: Kind.PREEMPT in kinds and kinds & SAVE_OUTAGES.keys(),
    }
    if entry.step < saves[-1].step and is_exempt(conditions):
        return 0
    return saves[-1].step


def _committed(history: History, start: float, entry: Note) -> int:
    """Return the newest step that was committed before the previous round's last note."""
    earlier = [note.at for note in history.notes if note.at < entry.at and note.round != entry.round]
    return max((line.step for line in history.commits if start < line.at < max(earlier, default=0)), default=0)


def _preempted(history: History, start: float, entry: Note) -> int:
    """Return the newest step that a preemption had to save, because no fault had ended its round."""
    floor = 0
    for preemption in history.during(start, entry.at):
        if preemption.kind is not Kind.PREEMPT:
            continue
        finished = _notes(history, Point.FINISH, start, preemption.start)
        kinds = {action.kind for action in history.unsettled(preemption.start, preemption.end)}
        if finished and kinds <= {Kind.PREEMPT, Kind.KILL_SAVE_WORKER, *HARMLESS}:
            last_steps = {note.rank: note.step for note in finished}
            is_save_lost = Kind.KILL_SAVE_WORKER in kinds and _may_be_saving(history, start, preemption.start)
            if not is_exempt({Exemption.FURTHER_FAULT: is_save_lost}):
                floor = max(floor, min(last_steps.values()))
    return floor


def _may_be_saving(history: History, start: float, at: float) -> bool:
    """Whether a periodic checkpoint was due, or about to be, and not yet committed."""
    furthest = max(note.step for note in _notes(history, Point.BEGIN, start, at))
    committed = max((line.step for line in history.commits if start < line.at < at), default=0)
    return furthest // SAVE_INTERVAL > committed // SAVE_INTERVAL


def _exit_codes(history: History) -> Iterator[Violation]:
    """An agent exits only for a reason that the actions have given it. Only the last step gives code 0."""
    for exit in history.exits:
        if not _has_reason(history, exit):
            yield Violation(exit.at, "exit code", f"the agent of {exit.node} exits with {exit.code}")


def _has_reason(history: History, exit: Exit) -> bool:
    actions = history.unsettled(exit.at, exit.at)
    kinds = {action.kind for action in actions}
    start = max((training.end for training in history.trainings if training.end < exit.at), default=0.0)
    if exit.code == ExitCode.COMPLETED:
        return bool(_notes(history, Point.RETURN, start, exit.at))
    if Kind.PREEMPT in kinds and exit.code in (ExitCode.TERMINATED, ExitCode.REQUEUE):
        return True
    if Kind.PREEMPT in kinds and kinds & SAVE_OUTAGES.keys() and exit.code == ExitCode.NOT_STORED:
        return True
    if exit.code == -signal.SIGKILL:
        return any(action.kind in NODE_KILLS and exit.node in action.nodes for action in actions)
    is_killed = any(action.start in _kills_after_pretrain(history, start, exit.at) for action in actions)
    return is_exempt({Exemption.AFTER_TRAINING: is_killed and exit.code in KILLED_CODES})


CHECKS = (_code_after_pretrain, _contents_of_save, _lost_steps, _stated_risks, _exit_codes, *outage_promises.CHECKS)
