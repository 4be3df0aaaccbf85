"""Converts the retry counts that an attempt of an earlier release has left, before the core sees them.

Up to 0.9.0, a function that returned for a stop counted as complete, and all later attempts passed that count on. Such
a file looks like that of a program with one more function. The last function therefore counts as incomplete, and the
retry count is reset. At worst, the job is retried more often than its limit allows, once.

Releases with journal format 1 wrote no `retries.json`. Their counts are read from the journal's first event, which
holds what the attempt inherited, and from the decisions in its log.
"""

import re
from datetime import datetime
from pathlib import Path

import msgspec
from msgspec.structs import replace

from ...protocol.host.limited_reads import limited_lines
from ...protocol.run_files.verdict import JobEnd
from ..core.state.retries import AttemptCarryover, Retries
from .journal import read_records

# ---- stops that were counted as completions -----------------------------------------------------------------------


class _StoredPast(msgspec.Struct, frozen=True):
    stopped_step: int | None = None
    """Written by 0.10.0 if it has inherited such a count: the highest known step of the function before the last."""


class _StoredStops(msgspec.Struct, frozen=True):
    """The keys of `retries.json` that bear on stops."""

    past: _StoredPast = _StoredPast()
    framework_saved: tuple[int, int] = (0, -1)
    knows_stops: bool = False


def without_miscounted_stop(past: AttemptCarryover, end: JobEnd, data: bytes = b"{}") -> AttemptCarryover:
    """Return `past` with only the progress that is certain. `data` is the content of its `retries.json`."""
    stored = msgspec.json.decode(data, type=_StoredStops)
    step = stored.past.stopped_step if stored.knows_stops else _step_of_stop(past, stored, end)
    if step is None or not past.function:
        return past
    return replace(past, function=past.function - 1, step=step, retries=0)


def _step_of_stop(past: AttemptCarryover, stored: _StoredStops, end: JobEnd) -> int:
    """Return the highest step that is known of the function before `past.function`."""
    # `past.step` is that of the stop's checkpoint, if the checkpoint was completed after the function had returned.
    steps = [past.step, end.safe_step]
    framework_function, framework_step = stored.framework_saved
    if framework_function == past.function - 1:
        steps.append(framework_step)
    if past.function == 1:  # otherwise the failure may have been in a still earlier function
        steps.append(past.failed_at)
    return max(steps)


# ---- attempts with journal format 1 -------------------------------------------------------------------------------


class _FirstEvent(msgspec.Struct):
    past: AttemptCarryover = AttemptCarryover()


class _OldLogLine(msgspec.Struct):
    """The keys of `perdure.jsonl` that bear on the counts."""

    time: datetime
    event: str
    text: str
    step: int | None = None
    faults: int | None = None


class _OldCounts:
    """Accumulates an attempt's counts from its log."""

    def __init__(self, inherited: AttemptCarryover) -> None:
        self._inherited = inherited
        self._retries = Retries()
        self._retries.follow(inherited)
        self._reached: tuple[int, int] = (0, -1)
        """The function and step, as in `AttemptCarryover`."""
        self._reached_at_restart: tuple[int, int] = (0, -1)
        self._running_since: datetime | None = None
        self._rank_faults = self._restarts = 0
        self._has_injected = False

    def take(self, line: _OldLogLine) -> None:
        function = self._reached[0]
        if line.event in ("checkpoint", "local_save") and line.step is not None:
            self._reached = max(self._reached, (function, line.step))
        elif line.event == "complete":
            self._reached = function + 1, -1
        elif line.event in ("fault", "hang"):
            step = int(found[-1]) if (found := re.findall(r", step (\d+)", line.text)) else -1
            self._reached = max(self._reached, (function, step))
            if self._running_since is not None:  # the round's first fault
                self._retries.failed(step, (line.time - self._running_since).total_seconds())
            self._running_since = None
        elif line.event in ("running", "recovered"):
            self._running_since = line.time
            if line.faults is not None and line.faults > self._rank_faults:
                self._restarts = 1 + (self._restarts if self._reached <= self._reached_at_restart else 0)
                self._rank_faults, self._reached_at_restart = line.faults, self._reached
        elif line.event == "ending" and re.search(r": retry \d+.*\(num_job_retries_on_failure\)", line.text):
            self._retries.ask(None, self._reached)
        self._has_injected = self._has_injected or line.event == "chaos"

    def result(self) -> AttemptCarryover:
        return replace(
            self._retries.for_next_attempt(self._reached),
            simulated=self._inherited.simulated or self._has_injected,
            cases=self._inherited.cases,
            rank_faults=self._rank_faults,
            restarts=self._restarts,
        )


def counts_of_format_1(journal: Path, log: Path, end: JobEnd) -> AttemptCarryover:
    """Return the counts of an attempt that has written no `retries.json`."""
    first = next((payload for _, payload in read_records(journal)), None)
    counts = _OldCounts(
        msgspec.msgpack.decode(first, type=tuple[float, _FirstEvent])[1].past if first else AttemptCarryover()
    )
    if log.exists():
        with log.open("rb") as file:
            for line in filter(None, map(_decode_line, limited_lines(file))):
                counts.take(line)
    return without_miscounted_stop(counts.result(), end)


def _decode_line(line: bytes) -> _OldLogLine | None:
    try:
        return msgspec.json.decode(line, type=_OldLogLine)
    except msgspec.MsgspecError:
        return None  # a killed controller may have left half a line
