"""Finds the broken promises that are particular to a Bridge seed. Pure. oracle.py adds those of all seeds."""

import signal
from collections.abc import Iterator
from math import inf

from perdure.protocol.exit_codes import ExitCode

from ..history import Exit, History, Note, Point, Training, Violation
from ..schedule import Kind
from . import outage_promises
from .schedule import SAVE_INTERVAL, SAVE_OUTAGES, STEPS

NODE_KILLS = {Kind.KILL_AGENT, Kind.LOSE_NODE}
HARMLESS = {Kind.KILL_SPARE, Kind.KILL_FORK_SERVER, Kind.FREEZE_WRITER, Kind.FREEZE_SAVE_WORKER}
"""These cost a preemption no step."""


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
    """A round resumes at least from the newest commit, and from the last step before a preemption."""
    for training in history.trainings:
        entries = _notes(history, Point.ENTER, training.start, training.end)
        for entry in entries:
            floor = max(_committed(history, training.start, entry), _preempted(history, training.start, entry))
            if entry.step < floor:
                detail = f"round {entry.round} resumes from step {entry.step}, not {floor}"
                yield Violation(entry.at, "lost steps", detail)
                break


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
            if not is_save_lost:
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
    return any(action.start in _kills_after_pretrain(history, start, exit.at) for action in actions)


CHECKS = (_code_after_pretrain, _contents_of_save, _lost_steps, _exit_codes, *outage_promises.CHECKS)
