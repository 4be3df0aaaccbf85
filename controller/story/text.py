"""Formats a job's history for the terminal, as `perdure inspect` prints it.

The state of the job comes first. One block per round follows, with its times, its ranks, its outcome and the root cause
of its fault. Long parts are shortened unless `--round` selects a single round.
"""

import time
from collections.abc import Iterator, Sequence
from typing import TypeVar

import msgspec

from ...protocol.config.knobs import show
from ...protocol.config.timeout_advice import advice_for, with_advice
from ...protocol.exit_codes import ExitCode
from ...protocol.faults import Fault, FaultKind
from ...protocol.host.text import counted, signal_name
from ...protocol.messages.controller_agent import ExitRecord
from ...protocol.settings import KNOBS, Settings
from ..core.policies.round_summary import blamed
from ..core.state import wording
from ..core.state.blame import Blame, Finding
from ..core.state.round import RoundState
from ..journal.lease import Condition, read_holder
from ..log.lines import one_line
from . import checkpoints
from .story import JobHistory, LoggedLine, RoundHistory, attempts

EVENTS_WITH_OWN_ROW = frozenset({"fault", "hang", "killed", "running", "recovered", "complete", "ending", "checkpoint"})
"""Log events that a block shows in dedicated rows rather than under "events"."""

LEASE_NAME = "lock"

DETAIL_LINES = 30
OTHERS = 6
EVENTS = 12
"""Without `--round`, a block shows at most these numbers of traceback lines, other faults and events."""

_LABEL = 11
_EDGE = "| "


Printed = dict[object, int]
"""Texts that were already shown, such as tracebacks, with the round in which each first appeared."""


def format_history(story: JobHistory) -> Iterator[str]:
    """Yield the lines of the whole job history, as `perdure inspect` prints it."""
    yield from _head(story)
    printed: Printed = {}
    for chapter in story.chapters:
        if chapter.round is None and not _events(chapter):
            continue
        yield ""
        yield from _block(story, chapter, printed, full=False)
    yield ""
    yield from _end(story, printed)


def format_round(story: JobHistory, chapter: RoundHistory) -> Iterator[str]:
    """Yield the lines that describe one round of the job history, without shortening anything."""
    yield from _block(story, chapter, {}, full=True)


# ---- the job --------------------------------------------------------------------------------------------------


def _head(story: JobHistory) -> Iterator[str]:
    header, settings = story.header, story.job.state.settings
    began = story.chapters[0].began
    yield f"job {one_line(header.job)}, attempt {header.attempt}: {_state(story)} after {_span(story.last - began)}"
    yield _row("journal", f"{one_line(str(story.path))}, {counted(story.events, 'event')}")
    yield _row("started", time.strftime("%Y-%m-%d %H:%M:%S %z", time.localtime(began)))
    yield _row("budget", _budget_used(story))
    chosen = ", ".join(_non_default(settings))
    yield _row("settings", chosen or "all defaults")
    if old := attempts(story.path.parent):
        yield _row("earlier", f"attempts {', '.join(map(str, old))}: inspect {story.path.parent}/attempt-N")


def _state(story: JobHistory) -> str:
    if story.ended is not None:
        return f"ended with code {story.ended.code} ({_code_name(story.ended.code)})"
    return f"{story.job.state.phase.value} (no end in the journal)"


def _budget_used(story: JobHistory) -> str:
    """Describe how many of its allowed rounds and rank faults the job has used, and its controllers if several."""
    settings, budget = story.job.state.settings, story.job.state.budget
    rounds = _of(len(story.rounds), settings.max_iterations, "round", "max_iterations")
    faults = _of(budget.rank_faults, settings.max_rank_faults, "rank fault", "max_rank_faults")
    incarnation = story.job.state.incarnation
    controllers = "" if incarnation == 1 else f", {incarnation} controller incarnations"
    return f"{rounds}, {faults}{controllers}"


def _of(count: int, limit: int | None, word: str, setting: str) -> str:
    return counted(count, word) if limit is None else f"{count} of {limit} {word}s ({setting})"


def _non_default(settings: Settings) -> Iterator[str]:
    defaults = Settings()
    for name in KNOBS:
        value = getattr(settings, name)
        if value != getattr(defaults, name):
            yield f"{name}={show(value)}"


def _end(story: JobHistory, printed: Printed) -> Iterator[str]:
    if story.ended is None:
        phase = story.job.state.phase.value
        yield f"NO END    {_clock(story.last)}   {phase} at its last event; {_controller_status(story)}"
        return
    code = story.ended.code
    reason, _, detail = with_advice(story.ended.reason).partition("\n")
    yield f"END       {_clock(story.last)}   code {code} ({_code_name(code)}): {one_line(reason)}"
    if detail.strip() and detail.strip() not in printed:
        yield from _rows("detail", (_EDGE + line for line in detail.splitlines()))


def _controller_status(story: JobHistory) -> str:
    """Describe the controller of an unfinished job, based on the lease file."""
    holder = read_holder(story.path.parent / LEASE_NAME)
    if holder is None:
        return "no controller is running"
    match holder.condition():
        case Condition.ELSEWHERE:
            return f"its controller is on another machine and may be running: {holder.describe()}"
        case Condition.GONE:
            return f"its controller is gone: {holder.describe()}"
        case condition:
            return f"its controller is {condition.value}: {holder.describe()}"


def _code_name(code: int) -> str:
    try:
        return ExitCode(code).name
    except ValueError:
        return "from the training script"


# ---- a round --------------------------------------------------------------------------------------------------


def _block(story: JobHistory, chapter: RoundHistory, printed: Printed, *, full: bool) -> Iterator[str]:
    round = chapter.round
    if round is None:
        yield f"FORMING   {_clock(chapter.began)}"
    else:
        yield f"ROUND {round.index:<3} {_clock(chapter.began)}   {_run(story, chapter)}"
        if full or chapter is story.rounds[0]:
            yield _row("ranks", wording.seating(round))
        if resumed := checkpoints.resumed_from(chapter):
            yield _row("resumed", f"from {resumed}")
        saved = checkpoints.lines(chapter, full=full)
        yield from _rows("saved", (f"{_clock(at)}   {text}" if at else text for at, text in saved))
        yield _row(*_result(story, chapter))
        yield from _cause(story, chapter, printed, full=full)
    yield from _rows("events", _event_lines(chapter, full=full))


def _run(story: JobHistory, chapter: RoundHistory) -> str:
    """Summarize the round, for example `4 ranks, 1 hot spare; formed in 0.7 s, ran 12.3 s to step 41`."""
    round = chapter.round
    assert round is not None
    parts = [f"{counted(round.size, 'rank')}, {counted(chapter.reserves, 'hot spare')};"]
    if chapter is story.rounds[0]:
        parts.append(f"formed in {_span(chapter.began - story.chapters[0].began)},")
    reached = f" to step {chapter.step}" if chapter.step >= 0 else ""
    until = chapter.fault or chapter.completed or (story.last if story.job.state.reason else None)
    if chapter.entered is None:
        parts.append("not all ranks entered the training function")
    elif until is None:
        parts.append(f"running since {_clock(chapter.entered)}")
    else:
        parts.append(f"ran {_span(until - chapter.entered)}{reached}")
    return " ".join(parts)


def _result(story: JobHistory, chapter: RoundHistory) -> tuple[str, str]:
    if chapter.round is not None and chapter.verdict is not None:
        followed = "no round followed" if chapter is story.chapters[-1] else "not all ranks entered the next round"
        return "ended", one_line(chapter.story or f"{'; '.join(blamed(chapter.round, chapter.verdict))}; {followed}")
    if chapter.completed is not None:
        return "ended", f"completed {_clock(chapter.completed)}: every rank returned"
    if story.job.state.reason:
        return "ended", f"stopped: {one_line(story.job.state.reason.partition(chr(10))[0])}"
    return "running", "at the end of the journal"


# ---- the root cause -------------------------------------------------------------------------------------------


def _cause(story: JobHistory, chapter: RoundHistory, printed: Printed, *, full: bool) -> Iterator[str]:
    root_cause, round = chapter.verdict, chapter.round
    if root_cause is None or round is None:
        return
    finding = root_cause.cause
    fault = finding.fault
    same = (fault.kind, fault.message, fault.place, fault.detail)
    if same in printed:
        yield _row("root cause", f"the same as in round {printed[same]}; {_describe_process(story, chapter, finding)}")
    else:
        printed[same] = round.index
        yield _row("root cause", f"{_at(chapter, finding)}   {_describe_process(story, chapter, finding)}")
        for line in (*fault.message.splitlines(), *_fault_details(fault)):
            yield _row("", line)
        if round.hang.diagnosis:
            yield _row("hang", round.hang.diagnosis)
        if advice := advice_for(fault.message):
            yield _row("advice", advice)
        yield from _details(story, chapter, finding, printed, full=full)
        yield from _stacks(round, finding.rank, full=full)
    yield from _others(story, chapter, root_cause, full=full)
    yield from _rows("killed", _killed(story, chapter, finding, full=full))


def _killed(story: JobHistory, chapter: RoundHistory, cause: Finding, *, full: bool) -> Iterator[str]:
    round = chapter.round
    assert round is not None
    printed = _death(story, chapter, cause) is not None
    late = [(rank, why) for rank, why in sorted(round.faults.killed.items()) if not (printed and rank == cause.rank)]
    shown = _some(late, full=full)
    for rank, why in shown:
        yield f"rank {rank} ({round.seats[rank].slot}): {with_advice(why)}"
    if len(late) > len(shown):
        yield f"and {len(late) - len(shown)} more: {wording.ranks(rank for rank, _ in late[len(shown) :])}"


def _describe_process(story: JobHistory, chapter: RoundHistory, finding: Finding) -> str:
    """Identify the failed process, for example `soft_hang of rank 3: slot n0/3, generation 1, pid 4711, host n0`."""
    fault = finding.fault
    if fault.of_job:
        return f"{fault.kind.value} of an unknown rank"
    pid = story.pids.get(chapter.process_of(finding))
    assert chapter.round is not None
    host = chapter.round.seats[finding.rank].agent.host
    process = f"generation {fault.generation}, pid {pid}" if pid else f"generation {fault.generation}"
    return f"{fault.kind.value} of rank {finding.rank}: slot {fault.slot}, {process}, host {host}"


def _fault_details(fault: Fault) -> Iterator[str]:
    """Yield lines with the details of `fault` other than its message."""
    if fault.place:
        yield f"at {fault.place}"
    known: list[str] = []
    if fault.kind is FaultKind.EXIT:
        known.append(f"exit code {fault.code}")
    elif fault.kind is FaultKind.SIGNAL and fault.code:
        known.append(f"signal {fault.code}")
    if fault.stale_s:
        known.append(f"{fault.stale_s:.2f} s without progress at detection")
    known.append(f"step {fault.step}" if fault.step >= 0 else "no step known")
    if not fault.entered:
        known.append("before entering the training function")
    if fault.in_collective:
        known.append("inside a collective")
    if fault.peer_error:
        known.append("a communication error that follows the failure of another rank")
    yield ", ".join(known)


def _describe_exit(exit: ExitRecord) -> str:
    """Describe a process exit, for example `killed by SIGKILL, by perdure: no progress for 6.0 s`."""
    if exit.oom:
        how = "killed by the kernel, out of memory"
    elif exit.code < 0:
        how = f"killed by {signal_name(-exit.code)}"
    else:
        how = f"exited with code {exit.code}"
    return f"{how}, by perdure: {exit.killed_by}" if exit.killed_by else how


def _details(
    story: JobHistory, chapter: RoundHistory, finding: Finding, printed: Printed, *, full: bool
) -> Iterator[str]:
    """Yield the traceback or the stderr tail, or refer to an earlier round that had the same text."""
    fault = finding.fault
    assert chapter.round is not None
    exit = _death(story, chapter, finding)
    texts = [("traceback" if fault.kind is FaultKind.EXCEPTION else "stderr", fault.detail)]
    if exit is not None:
        yield _row("process", _describe_exit(exit))
        texts.append(("stderr", exit.stderr))
    shown = ""
    for label, text in texts:
        if not text or text == shown:
            continue
        shown = text
        if text.strip() in printed:
            yield _row(label, f"the same as in round {printed[text.strip()]}")
            continue
        printed[text.strip()] = chapter.round.index
        yield from _rows(label, (_EDGE + line for line in _clipped(text.splitlines(), full=full)))


def _stacks(round: RoundState, cause: int, *, full: bool) -> Iterator[str]:
    """Yield the stacks of the rank that caused a hang and, with `full`, also those of a rank that waited for it."""
    for rank, position in sorted(round.hang.positions.items(), key=lambda item: (item[0] != cause, item[0])):
        if position.stacks and (full or rank == cause):
            yield _row("stacks", f"of rank {rank}, most recent call first in each thread")
            yield from _rows("", (_EDGE + line for line in _clipped(position.stacks.splitlines(), full=full)))


def _clipped(lines: list[str], *, full: bool) -> list[str]:
    if full or len(lines) <= DETAIL_LINES:
        return lines
    head = DETAIL_LINES // 5
    gone = len(lines) - DETAIL_LINES
    return [*lines[:head], f"... {gone} lines omitted, shown with --round ...", *lines[head - DETAIL_LINES :]]


def _others(story: JobHistory, chapter: RoundHistory, root_cause: Blame, *, full: bool) -> Iterator[str]:
    for label, findings in (("also failed", root_cause.companions), ("victims", root_cause.victims)):
        groups = _group_by_text(story, chapter, findings)
        shown = _some(groups, full=full)
        yield from _rows(label, (f"{_at(chapter, group[0])}   {text}" for text, group in shown))
        if len(groups) > len(shown):
            rest = [finding.rank for _, group in groups[len(shown) :] for finding in group]
            yield _row("", f"and {len(rest)} more: {wording.ranks(rest)}")
        for finding in findings if full else ():
            if finding.fault.detail:
                yield _row("", f"rank {finding.rank}:")
                yield from _rows("", (_EDGE + line for line in finding.fault.detail.splitlines()))


def _group_by_text(
    story: JobHistory, chapter: RoundHistory, findings: Sequence[Finding]
) -> list[tuple[str, list[Finding]]]:
    """Group the findings that have the same description, and return each group with its line."""
    groups: dict[str, list[Finding]] = {}
    for finding in findings:
        exit = _death(story, chapter, finding)
        text = wording.what(msgspec.structs.replace(finding.fault, step=-1), short=True)
        groups.setdefault(text if exit is None else f"{text}; {_describe_exit(exit)}", []).append(finding)
    return [(_group_line(text, group), group) for text, group in groups.items()]


def _group_line(text: str, group: list[Finding]) -> str:
    if len(group) > 1:
        return f"{wording.ranks(finding.rank for finding in group)}: {text}"
    fault = group[0].fault
    step = f", step {fault.step}" if fault.step >= 0 else ""
    return f"rank {group[0].rank} ({fault.slot}): {text}{step}"


def _death(story: JobHistory, chapter: RoundHistory, finding: Finding) -> ExitRecord | None:
    """Return the process's exit record, or None if it survived the round or the fault already describes the exit."""
    fault, process = finding.fault, chapter.process_of(finding)
    exit = story.exits.get(process) if process in chapter.deaths else None
    describes_exit = fault.kind in (FaultKind.EXIT, FaultKind.SIGNAL, FaultKind.OOM) and fault.code != 0
    return None if exit is None or (describes_exit and not exit.killed_by) else exit


# ---- other events ---------------------------------------------------------------------------------------------


def _events(chapter: RoundHistory) -> list[LoggedLine]:
    return [n for n in chapter.notes if n.log.event not in EVENTS_WITH_OWN_ROW and n.log.level != "debug"]


def _event_lines(chapter: RoundHistory, *, full: bool) -> Iterator[str]:
    notes = _events(chapter)
    shown = notes if full or len(notes) <= EVENTS else [*notes[: EVENTS // 2], *notes[-EVENTS // 2 :]]
    for number, note in enumerate(shown):
        if len(shown) < len(notes) and number == EVENTS // 2:
            hint = "" if chapter.round is None else ", shown with --round"
            yield f"... {len(notes) - len(shown)} more{hint} ..."
        yield f"{_clock(note.at)}   {note.log.text.partition(chr(10))[0]}"


# ---- small helpers --------------------------------------------------------------------------------------------


T = TypeVar("T")


def _some(items: Sequence[T], *, full: bool) -> Sequence[T]:
    return items if full else items[:OTHERS]


def _row(label: str, text: str) -> str:
    return f"  {label:<{_LABEL}} {one_line(text)}".rstrip()


def _rows(label: str, texts: Iterator[str]) -> Iterator[str]:
    for text in texts:
        yield _row(label, text)
        label = ""


def _at(chapter: RoundHistory, finding: Finding) -> str:
    return _clock(chapter.evidence[finding.fault.slot, finding.fault.generation])


def _clock(at: float) -> str:
    return f"{time.strftime('%H:%M:%S', time.localtime(at))}.{int(at % 1 * 1000):03d}"


def _span(seconds: float) -> str:
    if seconds < 100:
        return f"{seconds:.1f} s" if seconds >= 1 else f"{seconds:.3f} s"
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours} h {minutes} min" if hours else f"{minutes} min {rest} s"
