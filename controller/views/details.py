"""Formats an attempt's rounds as plain text, for `perdure inspect --details` and `--round`.

Each round has a block with its times, its ranks, its outcome and the root cause of its fault. Long parts are shortened
unless `--round` selects a single round.
"""

import time
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby

from msgspec.structs import replace

from ...protocol.config.timeout_advice import advice_for, with_advice
from ...protocol.faults import GIL_HELD, FaultKind
from ...protocol.host.text import counted
from ..core.state import wording
from ..history.attempt import AttemptHistory, RoundHistory
from ..history.records import AssignmentRecord, LoggedLine, ProcessEnd, RankFailure, ResumedFrom, RoundFailed
from ..log.lines import one_line
from ..model.incidents import as_fault
from ..model.moves import count_rounds
from ..model.restarts import restart_into
from .frames import without_own_frames
from .restarts import describe_parts, describe_slowest
from .words import duration, exit_code_name
from .wrapping import wrap_after

EVENTS_WITH_OWN_ROW = frozenset(
    {"fault", "hang", "killed", "running", "recovered", "complete", "ending", "checkpoint", "restored", "cost"}
)
"""Log events that a block shows in dedicated rows rather than under "events"."""

DETAIL_LINES = 30
OTHERS = 6
EVENTS = 12
CHECKPOINTS = 6
"""Without `--round`, a block shows at most these numbers of traceback lines, other faults, events and checkpoints."""

_LABEL = 11
_HEADING = 10
_EDGE = "| "


def format_history(history: AttemptHistory, *, all_frames: bool = False) -> Iterator[str]:
    """Yield the lines of all rounds of an attempt, and of its end."""
    blocks = _Blocks(history, full=False, all_frames=all_frames)
    yield f"ATTEMPT {history.header.attempt}"
    yield _row("started", time.strftime("%Y-%m-%d %H:%M:%S %z", time.localtime(history.began)))
    yield _row("budget", _budget_used(history))
    chosen = ", ".join(f"{name}={value}" for name, value in history.header.settings.items())
    yield _row("settings", chosen or "all defaults")
    for round in history.periods:
        if round.index is not None or _events(round):
            yield ""
            yield from blocks.block(round)
    yield ""
    yield from blocks.end()


def format_round(history: AttemptHistory, round: RoundHistory, *, all_frames: bool = False) -> Iterator[str]:
    """Yield the lines that describe one round, without shortening anything."""
    return _Blocks(history, full=True, all_frames=all_frames).block(round)


def wrapped(lines: Iterable[str], width: int) -> Iterator[str]:
    """Wrap the lines of a history or a round. Tracebacks and stacks keep their lines."""
    for line in lines:
        indent = len(f"  {'':<{_LABEL}} ") if line.startswith(" ") else _HEADING
        if line.startswith(_EDGE, indent):
            yield line
        else:
            yield from wrap_after(line, indent, width)


class _Blocks:
    """Formats the rounds of one attempt. A text that has been shown, such as a traceback, is not repeated."""

    def __init__(self, history: AttemptHistory, *, full: bool, all_frames: bool) -> None:
        self._history = history
        self._full = full
        self._all_frames = all_frames
        self._printed: dict[object, int | None] = {}
        """The round in which each text first appeared."""

    def block(self, round: RoundHistory) -> Iterator[str]:
        if round.index is None:
            yield f"FORMING   {_clock(round.began)}"
        else:
            yield f"ROUND {round.index:<3} {_clock(round.began)}   {self._run(round)}"
            if self._full or round is self._history.rounds[0]:
                yield _row("ranks", _assigning(self._history.assignments(round).values()) or "not recorded")
            yield from _rows("restart", self._restart(round))
            if round.resume is not None:
                yield _row("resumed", f"from {_describe_resume(round.resume, round.sources)}")
            yield from _rows("saved", self._timed(round.logged("checkpoint"), CHECKPOINTS, round))
            yield _row(*self._result(round))
            yield from _rows("cost", (line.text for line in round.logged("cost")))
            if round.failure is not None:
                yield from self._failure(round, round.failure)
        yield from _rows("events", self._timed(_events(round), EVENTS, round))
        omitted = (f"{counted(count, 'line')} of the event {event}" for event, count in round.omitted.items())
        yield from _rows("only in log", omitted)

    def end(self) -> Iterator[str]:
        history = self._history
        if history.end is None:
            yield f"NO END    {_clock(history.last)}   {history.phase} at its last record"
            return
        code = history.end.code
        reason, _, detail = with_advice(history.end.reason, history.end.timeout).partition("\n")
        yield f"END       {_clock(history.last)}   code {code} ({exit_code_name(history.end)}): {one_line(reason)}"
        if detail.strip() and detail.strip() not in self._printed:
            yield from _rows("detail", self._quoted(detail))

    def _run(self, round: RoundHistory) -> str:
        """Summarize the round, for example `4 ranks, 1 hot spare; formed in 0.7 s, ran 12.3 s to step 41`."""
        parts = [f"{counted(round.world_size, 'rank')}, {counted(round.spares, 'hot spare')};"]
        if round is self._history.rounds[0]:
            parts.append(f"formed in {duration(round.began - self._history.began)},")
        reached = f" to step {round.reached}" if round.reached >= 0 else ""
        until = round.fault or round.left
        if round.entered is None:
            parts.append("not all ranks entered the training code")
        elif until is None:
            parts.append(f"running since {_clock(round.entered)}" if round is self._history.latest else f"ran{reached}")
        else:
            parts.append(f"ran {duration(until - round.entered)}{reached}")
        return " ".join(parts)

    def _restart(self, round: RoundHistory) -> Iterator[str]:
        restart = restart_into(self._history, round)
        if restart is None or not self._full:  # the summary has a table of all restarts
            return
        yield describe_parts(restart)
        if restart.slowest is not None:
            yield f"the slowest was {describe_slowest(restart)}"
        if restart.note:
            yield restart.note
        yield from restart.advice

    def _result(self, round: RoundHistory) -> tuple[str, str]:
        history = self._history
        is_last = round is history.latest
        if round.failure is not None:
            followed = "no round followed" if is_last else "not all ranks entered the next round"
            return "ended", round.recovery or f"{'; '.join(_blamed(round.failure))}; {followed}"
        if round.completed is not None:
            return "ended", f"every rank returned at {_clock(round.completed)}"
        if not is_last and round.logged("rollback"):
            return "ended", "for a rollback"
        if not is_last:
            return "ended", "for a planned restart" if round.left else "the record of its end is missing"
        if history.ending:
            return "ended", f"stopped: {history.ending_reason}"
        return "running", "at the end of the history"

    def _timed(self, lines: Sequence[LoggedLine], limit: int, round: RoundHistory) -> Iterator[str]:
        """Yield the time and text of each line. Unless the round is shown in full, a long list is cut in the middle."""
        shown = lines if self._full or len(lines) <= limit else [*lines[: limit // 2], *lines[-limit // 2 :]]
        for number, line in enumerate(shown):
            if len(shown) < len(lines) and number == limit // 2:
                yield f"... {len(lines) - len(shown)} more{'' if round.index is None else ', shown with --round'} ..."
            yield f"{_clock(line.at)}   {line.text.partition(chr(10))[0]}"

    def _quoted(self, text: str) -> Iterator[str]:
        lines = (text if self._all_frames else without_own_frames(text)).splitlines()
        if not self._full and len(lines) > DETAIL_LINES:
            head = DETAIL_LINES // 5
            gone = len(lines) - DETAIL_LINES
            lines = [*lines[:head], f"... {gone} lines omitted, shown with --round ...", *lines[head - DETAIL_LINES :]]
        return (_EDGE + line for line in lines)

    def _some[T](self, items: Sequence[T]) -> Sequence[T]:
        return items if self._full else items[:OTHERS]

    # ---- the root cause ---------------------------------------------------------------------------------------

    def _failure(self, round: RoundHistory, failure: RoundFailed) -> Iterator[str]:
        cause = failure.cause
        same = (cause.kind, cause.message, cause.place, cause.detail)
        if same in self._printed:
            yield _row("root cause", f"the same as in round {self._printed[same]}; {_describe_process(cause)}")
        else:
            self._printed[same] = round.index
            yield _row("root cause", f"{_clock(cause.at or failure.at)}   {_describe_process(cause)}")
            yield from _rows("", (*cause.message.splitlines(), *_fault_details(cause)))
            if failure.hang:
                yield _row("hang", failure.hang)
            if advice := advice_for(cause.timeout):
                yield _row("advice", advice)
            yield from self._details(round, cause)
            yield from self._stacks(failure)
        yield from self._others("also failed", failure.companions, failure.at)
        yield from self._others("victims", failure.victims, failure.at)
        yield from _rows("killed", self._killed(round, failure))

    def _details(self, round: RoundHistory, cause: RankFailure) -> Iterator[str]:
        """Yield the traceback or the stderr tail, or refer to an earlier round that had the same text."""
        texts = {cause.detail: "traceback" if cause.kind == FaultKind.EXCEPTION else "stderr"}
        if (exit := _death(cause)) is not None:
            yield _row("process", _describe_exit(exit))
            texts.setdefault(exit.stderr, "stderr")
        for text, label in texts.items():
            if text.strip() in self._printed:
                yield _row(label, f"the same as in round {self._printed[text.strip()]}")
            elif text.strip():
                self._printed[text.strip()] = round.index
                yield from _rows(label, self._quoted(text))

    def _stacks(self, failure: RoundFailed) -> Iterator[str]:
        """Yield the stacks of the rank that caused a hang and, in full, also those of a rank that waited for it."""
        cause = failure.cause.rank
        for rank in sorted(failure.stacks, key=lambda rank: (rank != cause, rank)):
            if self._full or rank == cause:
                yield _row("stacks", f"of rank {rank}, most recent call first in each thread")
                yield from _rows("", self._quoted(failure.stacks[rank]))

    def _others(self, label: str, failures: Sequence[RankFailure], at: float) -> Iterator[str]:
        groups: dict[str, list[RankFailure]] = {}
        for each in failures:
            text = wording.what(replace(as_fault(each), step=-1), short=True)
            exit = _death(each)
            groups.setdefault(text if exit is None else f"{text}; {_describe_exit(exit)}", []).append(each)
        shown = self._some(list(groups.items()))
        yield from _rows(label, (f"{_clock(group[0].at or at)}   {_group_line(text, group)}" for text, group in shown))
        if rest := [each.rank for group in list(groups.values())[len(shown) :] for each in group]:
            yield _row("", f"and {len(rest)} more: {wording.ranks(rest)}")
        for each in failures if self._full else ():
            if each.detail:
                yield from _rows("", (f"rank {each.rank}:", *self._quoted(each.detail)))

    def _killed(self, round: RoundHistory, failure: RoundFailed) -> Iterator[str]:
        described = failure.cause.rank if _death(failure.cause) is not None else None
        killed = [(rank, why) for rank, why in sorted(failure.killed.items()) if rank != described]
        shown = self._some(killed)
        assignments = self._history.assignments(round) if killed else {}
        for rank, why in shown:
            reason = with_advice(why, failure.kill_timeouts.get(rank))
            yield f"rank {rank}{f' ({assignments[rank].slot})' if rank in assignments else ''}: {reason}"
        if rest := [rank for rank, _ in killed[len(shown) :]]:
            yield f"and {len(rest)} more: {wording.ranks(rest)}"


def _budget_used(history: AttemptHistory) -> str:
    """Describe how many of its allowed rounds and rank faults the attempt has used, and its controllers if several."""
    header = history.header
    rounds = _of(count_rounds(history), header.max_iterations, "round", "max_iterations")
    faults = _of(history.rank_faults, header.max_rank_faults, "rank fault", "max_rank_faults")
    controllers = "" if header.incarnation == 1 else f", {header.incarnation} controller incarnations"
    return f"{rounds}, {faults}{controllers}"


def _of(count: int, limit: int | None, word: str, setting: str) -> str:
    return counted(count, word) if limit is None else f"{count} of {limit} {word}s ({setting})"


def _assigning(assignments: Iterable[AssignmentRecord]) -> str:
    """Describe a rank assignment: `ranks 0-7: n0/0-7, rank 8: n4/0`."""

    def run_of(assignment: AssignmentRecord) -> tuple[str, int]:
        agent, _, index = assignment.slot.rpartition("/")
        return agent, int(index) - assignment.rank

    runs = [list(run) for _, run in groupby(assignments, run_of)]
    ends = ["" if len(run) == 1 else f"-{run[-1].slot.rpartition('/')[2]}" for run in runs]
    return wording.listing(
        f"{wording.ranks(assignment.rank for assignment in run)}: {run[0].slot}{end}"
        for run, end in zip(runs, ends, strict=True)
    )


def _describe_resume(resume: ResumedFrom, sources: dict[str, int] | None) -> str:
    """Describe a checkpoint: `step 100 (round 2), read from memory (2.0 GB), saved by 8 ranks`."""
    if sources:
        where = f"read from {wording.sources(sources)}"
    elif resume.local:
        where = "local tier (also on the durable tier)" if resume.durable else "local tier"
    else:
        where = "durable tier" if resume.durable else "still being written"
    if not resume.world_size:
        return f"step {resume.step}, {where}"
    return f"step {resume.step} (round {resume.round}), {where}, saved by {counted(resume.world_size, 'rank')}"


def _blamed(failure: RoundFailed) -> Iterator[str]:
    yield f"after {wording.describe(as_fault(failure.cause), failure.cause.rank, short=True)}"
    for label, others in (("also failed", failure.companions), ("victims", failure.victims)):
        if others:
            yield f"{label}: {wording.ranks(each.rank for each in others)}"
    if failure.killed:
        yield f"killed: {wording.given_up(failure.killed, failure.kill_timeouts)}"


def _describe_process(failure: RankFailure) -> str:
    """Identify the failed process, for example `soft_hang of rank 3: slot n0/3, generation 1, pid 4711, host n0`."""
    if failure.of_job:
        return f"{failure.kind} of an unknown rank"
    process = f"generation {failure.generation}" + (f", pid {failure.pid}" if failure.pid else "")
    return f"{failure.kind} of rank {failure.rank}: slot {failure.slot}, {process}, host {failure.host}"


def _fault_details(fault: RankFailure) -> Iterator[str]:
    """Yield lines with the details of `fault` other than its message."""
    if fault.place:
        yield f"at {fault.place}"
    known: list[str] = []
    if fault.kind == FaultKind.EXIT:
        known.append(f"exit code {fault.code}")
    elif fault.kind == FaultKind.SIGNAL and fault.code:
        known.append(f"signal {fault.code}")
    if fault.stale_s:
        known.append(f"{fault.stale_s:.2f} s without progress at detection")
    known.append(f"after {counted(fault.step, 'step')}" if fault.step >= 0 else "no step known")
    if not fault.entered:
        known.append("before entering the training code")
    if fault.in_collective:
        known.append("inside a collective")
    if fault.peer_error and fault.error != GIL_HELD:
        known.append("a communication error that follows the failure of another rank")
    yield ", ".join(known)


def _describe_exit(exit: ProcessEnd) -> str:
    """Describe a process exit, for example `killed by SIGKILL, by perdure: no progress for 6.0 s`."""
    if exit.oom:
        how = "killed by the kernel, out of memory"
    elif exit.code < 0:
        how = wording.killed(-exit.code, exit.error)
    else:
        how = f"exited with code {exit.code}"
    return f"{how}, by perdure: {exit.killed_by}" if exit.killed_by else how


def _group_line(text: str, group: list[RankFailure]) -> str:
    if len(group) > 1:
        return f"{wording.ranks(each.rank for each in group)}: {text}"
    step = f", after {counted(group[0].step, 'step')}" if group[0].step >= 0 else ""
    return f"rank {group[0].rank} ({group[0].slot}): {text}{step}"


def _death(failure: RankFailure) -> ProcessEnd | None:
    """Return how the process ended, or None if it survived the round or the fault already describes the exit."""
    describes_exit = failure.kind in (FaultKind.EXIT, FaultKind.SIGNAL, FaultKind.OOM) and failure.code != 0
    return None if failure.exit is None or (describes_exit and not failure.exit.killed_by) else failure.exit


def _events(round: RoundHistory) -> list[LoggedLine]:
    return [line for line in round.lines if line.event not in EVENTS_WITH_OWN_ROW and line.level != "debug"]


def _row(label: str, text: str) -> str:
    return f"  {label:<{_LABEL}} {one_line(text)}".rstrip()


def _rows(label: str, texts: Iterable[str]) -> Iterator[str]:
    for text in texts:
        yield _row(label, text)
        label = ""


def _clock(at: float) -> str:
    return f"{time.strftime('%H:%M:%S', time.localtime(at))}.{int(at % 1 * 1000):03d}"
