"""The job's logger, which writes to `perdure.log`, to stderr and, with all fields, to `perdure.jsonl`.

The files have every line. Stderr is the console, which shows the lines that `protocol/log_events` declares for it.
The console and `perdure.log` have the same name for an event, and the JSON has its released name.

The controller's event loop only formats a line and queues it. Each output has its own thread, so that a stalled
terminal delays neither the files nor the job. See `outputs.py` for lines that cannot be written.
"""

import itertools
import time
from datetime import datetime
from pathlib import Path
from typing import TextIO

from msgspec.structs import replace

from ...protocol.config.timeout_advice import with_advice
from ...protocol.host.text import counted
from ...protocol.log_events.base import LogEvent
from ...protocol.log_events.catalog import DECLARED
from ...protocol.log_events.processes import LogGapEvent
from ..core.state.commands import Log
from .lines import LogRecord, readable, structured
from .outputs import LogFile, Output, target_of
from .rotation import ROTATION, Rotation

READABLE_NAME = "perdure.log"
STRUCTURED_NAME = "perdure.jsonl"
_FOLLOW_FAULTS = ("rescue", "no_rescue", "standby", "checkpoint", "program")


class Logbook:
    """Writes one job's log. `line` and `write` are thread-safe, and never block or raise."""

    def __init__(
        self, directory: Path | None, job: str, host: str, stream: TextIO | None = None, rotation: Rotation = ROTATION
    ) -> None:
        """
        Args:
            directory: The directory for the two log files, or None to write no files.
            host: The controller's host name.
            stream: The console.
        """
        self._job = job
        self._host = host
        self._seq = itertools.count(1)
        self._awaits_signal = False
        self._held: list[tuple[LogRecord, str]] = []
        self._readable: list[Output] = []
        self._streams: list[Output] = []
        self._structured: list[Output] = []
        if directory is not None:
            text = LogFile(directory / READABLE_NAME, rotation, lambda: readable(self._removed(), host))
            self._readable.append(Output(text, self._readable_gap))
            data = LogFile(directory / STRUCTURED_NAME, rotation, lambda: structured(self._removed(), {}))
            self._structured.append(Output(data, self._structured_gap))
        if stream is not None:
            gap = self._readable_gap if directory is None else self._stream_gap
            self._streams.append(Output(target_of(stream), gap))

    def line(self, event: LogEvent) -> None:
        """Log an event that belongs to no round."""
        self.write(Log.of(event))

    def write(self, log: Log) -> None:
        """Log one line. Lines of its text after the first, such as a traceback, go to the JSON field `detail`."""
        event = log.event
        text = with_advice(log.text, log.timeout)
        fields = dict(log.fields)
        more = ""
        if self._structured and "\n" in text.strip():
            text, _, detail = text.partition("\n")
            fields.setdefault("detail", detail)
            more = f" [{counted(len(detail.splitlines()), 'more line')} in {STRUCTURED_NAME}]"
        record = self._record(log, text)
        kind = DECLARED[event]
        shown = replace(record, event=kind.console_name(fields))
        for output in self._readable:
            output.put(readable(shown, self._host, more))
        if event == "fault" and fields.get("awaits_exit"):
            self._awaits_signal = True
        if kind.is_on_console(log.level) and log.brief != "":
            if log.brief:  # it names its process by itself
                shown = replace(shown, text=log.brief, rank=None, slot=None, host=self._host)
            self._show(shown, more)
        for output in self._structured:
            output.put(structured(record, fields))

    def _show(self, record: LogRecord, more: str) -> None:
        """Write a line to the console.

        A recovery often begins before the kernel has reported how the rank has died. Its lines then wait for the next
        line, so that they follow their fault.
        """
        if self._awaits_signal and record.event in _FOLLOW_FAULTS:
            self._held.append((record, more))
            return
        self._awaits_signal = False
        lines, self._held = self._held, []
        lines.insert(0 if record.event == "fault" else len(lines), (record, more))
        for (line, remark), output in itertools.product(lines, self._streams):
            output.put(readable(replace(line, at=record.at), self._host, remark, is_console=True))

    @property
    def _outputs(self) -> list[Output]:
        return [*self._readable, *self._streams, *self._structured]

    @property
    def lost(self) -> dict[str, int]:
        """The number of dropped lines by output name, for the outputs that dropped any."""
        return {output.name: output.lost for output in self._outputs if output.lost}

    def close(self, deadline_s: float = 2.0) -> None:
        """Flush the queues for at most `deadline_s` seconds. Lines logged afterwards are dropped."""
        deadline = time.monotonic() + deadline_s
        for output in self._outputs:
            output.close(deadline)

    def _record(self, log: Log, text: str) -> LogRecord:
        now = datetime.now().astimezone()
        host = log.host or self._host
        return LogRecord(
            now, next(self._seq), log.level, self._job, log.round, log.rank, log.slot, host, log.event, text
        )

    def _gap(self, count: int, why: str = ": this output could not be written") -> LogRecord:
        text = f"{counted(count, 'line')} left out here{why}"
        return self._record(Log(LogGapEvent.event_name(), text, "warning"), text)

    def _removed(self) -> LogRecord:
        text = "earlier lines are missing: this file was removed while the job was running"
        return self._record(Log(LogGapEvent.event_name(), text, "warning"), text)

    def _readable_gap(self, count: int) -> bytes:
        return readable(self._gap(count), self._host)

    def _stream_gap(self, count: int) -> bytes:
        return readable(self._gap(count, f": this stream was not read in time; see {READABLE_NAME}"), self._host)

    def _structured_gap(self, count: int) -> bytes:
        return structured(self._gap(count), {"missing": count})
