"""A job's story as text for a terminal.

It begins with the state of the job. Then there is one block for each round: when it ran and with how many ranks, how it
ended, and the cause. The block of a single round (`--round`) is complete; else long parts are cut.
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
from .story import Chapter, JobStory, Said, attempts

TOLD_ELSEWHERE = frozenset({"fault", "hang", "killed", "running", "recovered", "complete", "ending", "checkpoint"})
"""Events of the log that have a place of their own in a block."""

LEASE_NAME = "lock"

DETAIL_LINES = 30
OTHERS = 6
EVENTS = 12
"""The most lines of a traceback, other faults, and events that a block shows if the whole story is told."""

_LABEL = 11
_EDGE = "| "


Told = dict[object, int]
"""Texts that were shown, such as tracebacks, and in which round's block."""


def tell(story: JobStory) -> Iterator[str]:
    """The whole story, line by line."""
    yield from _head(story)
    told: Told = {}
    for chapter in story.chapters:
        if chapter.round is None and not _events(chapter):
            continue
        yield ""
        yield from _block(story, chapter, told, full=False)
    yield ""
    yield from _end(story, told)


def tell_round(story: JobStory, chapter: Chapter) -> Iterator[str]:
    """One round, complete."""
    yield from _block(story, chapter, {}, full=True)


# ---- the whole ------------------------------------------------------------------------------------------------


def _head(story: JobStory) -> Iterator[str]:
    header, settings = story.header, story.job.state.settings
    began = story.chapters[0].began
    yield f"job {one_line(header.job)}, attempt {header.attempt}: {_state(story)} after {_span(story.last - began)}"
    yield _row("journal", f"{one_line(str(story.path))}, {counted(story.events, 'event')}")
    yield _row("started", time.strftime("%Y-%m-%d %H:%M:%S %z", time.localtime(began)))
    yield _row("budget", spent(story))
    chosen = ", ".join(_chosen(settings))
    yield _row("settings", chosen or "all defaults")
    if old := attempts(story.path.parent):
        yield _row("earlier", f"attempts {', '.join(map(str, old))}: inspect {story.path.parent}/attempt-N")


def _state(story: JobStory) -> str:
    if story.ended is not None:
        return f"ended with code {story.ended.code} ({_code_name(story.ended.code)})"
    return f"{story.job.state.phase.value} (no end in the journal)"


def spent(story: JobStory) -> str:
    """The budgets, and what of them is used up."""
    settings, budget = story.job.state.settings, story.job.state.budget
    rounds = _of(len(story.rounds), settings.max_iterations, "round", "max_iterations")
    faults = _of(budget.rank_faults, settings.max_rank_faults, "rank fault", "max_rank_faults")
    incarnation = story.job.state.incarnation
    controllers = "" if incarnation == 1 else f", {incarnation} controller incarnations"
    return f"{rounds}, {faults}{controllers}"


def _of(count: int, limit: int | None, word: str, knob: str) -> str:
    return counted(count, word) if limit is None else f"{count} of {limit} {word}s ({knob})"


def _chosen(settings: Settings) -> Iterator[str]:
    defaults = Settings()
    for name in KNOBS:
        value = getattr(settings, name)
        if value != getattr(defaults, name):
            yield f"{name}={show(value)}"


def _end(story: JobStory, told: Told) -> Iterator[str]:
    if story.ended is None:
        yield f"NO END    {_clock(story.last)}   {story.job.state.phase.value} at its last event; {_leader(story)}"
        return
    code = story.ended.code
    reason, _, detail = with_advice(story.ended.reason).partition("\n")
    yield f"END       {_clock(story.last)}   code {code} ({_code_name(code)}): {one_line(reason)}"
    if detail.strip() and detail.strip() not in told:
        yield from _rows("detail", (_EDGE + line for line in detail.splitlines()))


def _leader(story: JobStory) -> str:
    """The controller of a job that has not ended, by the lease's file."""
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


def _block(story: JobStory, chapter: Chapter, told: Told, *, full: bool) -> Iterator[str]:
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
        yield from _cause(story, chapter, told, full=full)
    yield from _rows("events", _told_events(chapter, full=full))


def _run(story: JobStory, chapter: Chapter) -> str:
    """`4 ranks, 1 hot spare; formed in 0.7 s, ran 12.3 s to step 41`."""
    round = chapter.round
    assert round is not None
    said = [f"{counted(round.size, 'rank')}, {counted(chapter.reserves, 'hot spare')};"]
    if chapter is story.rounds[0]:
        said.append(f"formed in {_span(chapter.began - story.chapters[0].began)},")
    reached = f" to step {chapter.step}" if chapter.step >= 0 else ""
    until = chapter.fault or chapter.completed or (story.last if story.job.state.reason else None)
    if chapter.entered is None:
        said.append("not all ranks entered the training function")
    elif until is None:
        said.append(f"running since {_clock(chapter.entered)}")
    else:
        said.append(f"ran {_span(until - chapter.entered)}{reached}")
    return " ".join(said)


def _result(story: JobStory, chapter: Chapter) -> tuple[str, str]:
    if chapter.round is not None and chapter.verdict is not None:
        followed = "no round followed" if chapter is story.chapters[-1] else "not all ranks entered the next round"
        return "ended", one_line(chapter.story or f"{'; '.join(blamed(chapter.round, chapter.verdict))}; {followed}")
    if chapter.completed is not None:
        return "ended", f"completed {_clock(chapter.completed)}: every rank returned"
    if story.job.state.reason:
        return "ended", f"stopped: {one_line(story.job.state.reason.partition(chr(10))[0])}"
    return "running", "at the end of the journal"


# ---- its cause ------------------------------------------------------------------------------------------------


def _cause(story: JobStory, chapter: Chapter, told: Told, *, full: bool) -> Iterator[str]:
    verdict, round = chapter.verdict, chapter.round
    if verdict is None or round is None:
        return
    finding = verdict.cause
    fault = finding.fault
    same = (fault.kind, fault.message, fault.place, fault.detail)
    if same in told:
        yield _row("root cause", f"the same as in round {told[same]}; {who(story, chapter, finding)}")
    else:
        told[same] = round.index
        yield _row("root cause", f"{_at(chapter, finding)}   {who(story, chapter, finding)}")
        for line in (*fault.message.splitlines(), *facts(fault)):
            yield _row("", line)
        if round.hang.diagnosis:
            yield _row("hang", round.hang.diagnosis)
        if advice := advice_for(fault.message):
            yield _row("advice", advice)
        yield from _details(story, chapter, finding, told, full=full)
        yield from _stacks(round, finding.rank, full=full)
    yield from _others(story, chapter, verdict, full=full)
    yield from _rows("killed", _killed(story, chapter, finding, full=full))


def _killed(story: JobStory, chapter: Chapter, cause: Finding, *, full: bool) -> Iterator[str]:
    round = chapter.round
    assert round is not None
    told = _death(story, chapter, cause) is not None
    late = [(rank, why) for rank, why in sorted(round.faults.killed.items()) if not (told and rank == cause.rank)]
    shown = _some(late, full=full)
    for rank, why in shown:
        yield f"rank {rank} ({round.seats[rank].slot}): {with_advice(why)}"
    if len(late) > len(shown):
        yield f"and {len(late) - len(shown)} more: {wording.ranks(rank for rank, _ in late[len(shown) :])}"


def who(story: JobStory, chapter: Chapter, finding: Finding) -> str:
    """`soft_hang of rank 3: slot n0/3, generation 1, pid 4711, host n0`."""
    fault = finding.fault
    pid = story.pids.get(chapter.process_of(finding))
    assert chapter.round is not None
    host = chapter.round.seats[finding.rank].agent.host
    process = f"generation {fault.generation}, pid {pid}" if pid else f"generation {fault.generation}"
    return f"{fault.kind.value} of rank {finding.rank}: slot {fault.slot}, {process}, host {host}"


def facts(fault: Fault) -> Iterator[str]:
    """The facts of a fault beside its message, a line each."""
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


def how_it_died(exit: ExitRecord) -> str:
    """`killed by SIGKILL, by perdure: no progress for 6.0 s`."""
    if exit.oom:
        how = "killed by the kernel, out of memory"
    elif exit.code < 0:
        how = f"killed by {signal_name(-exit.code)}"
    else:
        how = f"exited with code {exit.code}"
    return f"{how}, by perdure: {exit.killed_by}" if exit.killed_by else how


def _details(story: JobStory, chapter: Chapter, finding: Finding, told: Told, *, full: bool) -> Iterator[str]:
    """The traceback or the last lines of stderr; if an earlier round had the same, its number."""
    fault = finding.fault
    assert chapter.round is not None
    exit = _death(story, chapter, finding)
    texts = [("traceback" if fault.kind is FaultKind.EXCEPTION else "stderr", fault.detail)]
    if exit is not None:
        yield _row("process", how_it_died(exit))
        texts.append(("stderr", exit.stderr))
    shown = ""
    for label, text in texts:
        if not text or text == shown:
            continue
        shown = text
        if text.strip() in told:
            yield _row(label, f"the same as in round {told[text.strip()]}")
            continue
        told[text.strip()] = chapter.round.index
        yield from _rows(label, (_EDGE + line for line in _clipped(text.splitlines(), full=full)))


def _stacks(round: RoundState, cause: int, *, full: bool) -> Iterator[str]:
    """Of the rank that held up the round; if all is told, also of one that waited for it."""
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


def _others(story: JobStory, chapter: Chapter, verdict: Blame, *, full: bool) -> Iterator[str]:
    for label, findings in (("also failed", verdict.companions), ("victims", verdict.victims)):
        groups = _alike(story, chapter, findings)
        shown = _some(groups, full=full)
        yield from _rows(label, (f"{_at(chapter, group[0])}   {text}" for text, group in shown))
        if len(groups) > len(shown):
            rest = [finding.rank for _, group in groups[len(shown) :] for finding in group]
            yield _row("", f"and {len(rest)} more: {wording.ranks(rest)}")
        for finding in findings if full else ():
            if finding.fault.detail:
                yield _row("", f"rank {finding.rank}:")
                yield from _rows("", (_EDGE + line for line in finding.fault.detail.splitlines()))


def _alike(story: JobStory, chapter: Chapter, findings: Sequence[Finding]) -> list[tuple[str, list[Finding]]]:
    """Findings with the same text, each group with its line."""
    groups: dict[str, list[Finding]] = {}
    for finding in findings:
        exit = _death(story, chapter, finding)
        text = wording.what(msgspec.structs.replace(finding.fault, step=-1), short=True)
        groups.setdefault(text if exit is None else f"{text}; {how_it_died(exit)}", []).append(finding)
    return [(_of_whom(text, group), group) for text, group in groups.items()]


def _of_whom(text: str, group: list[Finding]) -> str:
    if len(group) > 1:
        return f"{wording.ranks(finding.rank for finding in group)}: {text}"
    fault = group[0].fault
    step = f", step {fault.step}" if fault.step >= 0 else ""
    return f"rank {group[0].rank} ({fault.slot}): {text}{step}"


def _death(story: JobStory, chapter: Chapter, finding: Finding) -> ExitRecord | None:
    """How the process died in this round; None if it did not, or the fault says it already."""
    fault, process = finding.fault, chapter.process_of(finding)
    exit = story.exits.get(process) if process in chapter.deaths else None
    says_it = fault.kind in (FaultKind.EXIT, FaultKind.SIGNAL, FaultKind.OOM) and fault.code != 0
    return None if exit is None or (says_it and not exit.killed_by) else exit


# ---- what happened beside -------------------------------------------------------------------------------------


def _events(chapter: Chapter) -> list[Said]:
    return [n for n in chapter.notes if n.tell.event not in TOLD_ELSEWHERE and n.tell.level != "debug"]


def _told_events(chapter: Chapter, *, full: bool) -> Iterator[str]:
    notes = _events(chapter)
    shown = notes if full or len(notes) <= EVENTS else [*notes[: EVENTS // 2], *notes[-EVENTS // 2 :]]
    for number, note in enumerate(shown):
        if len(shown) < len(notes) and number == EVENTS // 2:
            hint = "" if chapter.round is None else ", shown with --round"
            yield f"... {len(notes) - len(shown)} more{hint} ..."
        yield f"{_clock(note.at)}   {note.tell.text.partition(chr(10))[0]}"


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


def _at(chapter: Chapter, finding: Finding) -> str:
    return _clock(chapter.evidence[finding.fault.slot, finding.fault.generation])


def _clock(at: float) -> str:
    return f"{time.strftime('%H:%M:%S', time.localtime(at))}.{int(at % 1 * 1000):03d}"


def _span(seconds: float) -> str:
    if seconds < 100:
        return f"{seconds:.1f} s" if seconds >= 1 else f"{seconds:.3f} s"
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours} h {minutes} min" if hours else f"{minutes} min {rest} s"
