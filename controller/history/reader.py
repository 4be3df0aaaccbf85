"""Finds a job's run directory and reads its history. Takes no lock and writes nothing, so the job may be running.

An unfinished last line is ignored. A damaged line is skipped and reported, and the records after it are still read.
A line of more than LINE_LIMIT bytes counts as damaged, and is never loaded.
"""

import contextlib
import os
import re
import time
from collections.abc import Iterator
from itertools import zip_longest
from math import inf
from pathlib import Path
from typing import BinaryIO

import msgspec

from ...protocol.exit_codes import ExitCode
from ...protocol.host.limited_reads import RECORD_LIMIT, FileTooLarge, check_size, read_limited
from ...protocol.host.process_id import ProcessId, boot_id, is_alive
from ...protocol.run_files.verdict import JobEnd
from ...protocol.run_files.versions import NewerFormat
from ..log.logbook import STRUCTURED_NAME
from ..log.rotation import HISTORY_NAME
from .attempt import END_IS_MISSING, AttemptHistory
from .migrations.early_releases import read_early_release
from .records import (
    LIVE_SUFFIX,
    OVERDUE_S,
    VERSION,
    AttemptEnded,
    ControllerReplaced,
    HistoryError,
    HistoryHeader,
    HistoryRecord,
    LiveStatus,
    RecordsLost,
)
from .writer import segment_paths

CHUNK_BYTES = 4 << 20
LINE_LIMIT = 512 << 20
"""The longest line is that of a round in which all ranks fail. This allows 5 kB for each of 100,000 ranks."""

_decoder = msgspec.json.Decoder(HistoryRecord)


class _HeaderVersion(msgspec.Struct):
    version: int


class HistoryReader:
    """Reads the history of a run directory, or of one `attempt-N` directory. A file stands for its directory.

    Each call of `read` decodes only the records that are new, and updates the objects that earlier calls returned.

    keeps_victims: see `AttemptHistory`. The job's model needs none.
    """

    def __init__(self, given: Path, *, keeps_victims: bool = True) -> None:
        self.path = given
        self._keeps_victims = keeps_victims
        self._readers: dict[Path, _AttemptReader] = {}

    def read(self) -> list[AttemptHistory]:
        """Return all attempts that have a history, oldest first. Raises HistoryError if there is none."""
        try:
            self.path = _directory_of(self.path)
            archived = [self.path / f"attempt-{number}" for number in _attempt_numbers(self.path)]
            if any(directory not in self._readers for directory in archived):
                self._readers.pop(self.path, None)  # the current attempt has been archived
            readers = [
                self._readers.setdefault(each, _AttemptReader(each, keeps_victims=self._keeps_victims))
                for each in (*archived, self.path)
            ]
            attempts = [attempt for reader in readers if (attempt := reader.read()) is not None]
        except PermissionError as error:
            raise HistoryError(f"you may not read {error.filename}: ask the job's owner for permission") from None
        except OSError as error:
            raise HistoryError(f"cannot read {error.filename or self.path}: {error.strerror}") from None
        if not attempts:
            raise HistoryError(
                f"{self.path} contains no history of a job; give the run directory of the job (--run-dir, "
                "PERDURE_RUN_DIR, or perdure-runs/JOB where it was started)"
            )
        return attempts


def _directory_of(given: Path) -> Path:
    if given.is_dir():
        return given
    if given.name != "journal":
        try:
            given.stat()  # from Python 3.14 on, `exists` hides a missing permission
        except (FileNotFoundError, NotADirectoryError):
            raise HistoryError(f"{given} does not exist; give the path of a run directory") from None
    if given.name not in ("journal", STRUCTURED_NAME):
        raise HistoryError(f"{given} is not a perdure journal; give the path of a run directory")
    return _directory_of(given.parent)


def _attempt_numbers(run_dir: Path) -> list[int]:
    return sorted(int(found[1]) for name in os.listdir(run_dir) if (found := re.fullmatch(r"attempt-(\d+)", name)))


def last_status(run_dir: Path) -> LiveStatus | None:
    """Return the newest live status in `run_dir` or in its last archived attempt, unless that attempt has ended."""
    with contextlib.suppress(OSError, HistoryError):
        archived = [run_dir / f"attempt-{number}" for number in _attempt_numbers(run_dir)[-1:]]
        for directory in (run_dir, *archived):
            end = _read_verdict(directory)
            if end is not None and end.code != ExitCode.CONTROLLER_LOST:
                return None
            statuses = filter(None, map(_read_live, (directory / HISTORY_NAME).glob(f"*{LIVE_SUFFIX}")))
            if newest := max(statuses, key=lambda status: status.at, default=None):
                return newest
    return None


def newest_run_dir(*parents: Path) -> Path | None:
    """Return the run directory in one of `parents` whose controller started last, or None."""
    started: dict[Path, float] = {}
    for path in (path for parent in parents for path in parent.glob("*/endpoint.json")):
        with contextlib.suppress(OSError):
            started[path.parent] = path.stat().st_mtime
    return max(started, key=started.__getitem__, default=None)


class _AttemptReader:
    """Reads one attempt's history files, and remembers how far it has read."""

    def __init__(self, directory: Path, *, keeps_victims: bool) -> None:
        self._directory = directory
        self._keeps_victims = keeps_victims
        self._history: AttemptHistory | None = None
        self._archived: AttemptHistory | None = None
        self._segment = directory
        self._offset = 0
        self._first_line = b""
        """The header of `_segment`, which identifies the file."""

    def read(self) -> AttemptHistory | None:
        if self._archived is not None:
            return self._archived
        end = _read_verdict(self._directory)  # first, because the controller writes it after its last record
        directory = self._directory / HISTORY_NAME
        segments = [path for path in segment_paths(directory) if _first_line(path)] if directory.is_dir() else []
        if self._segment not in segments or _first_line(self._segment) != self._first_line:
            self._history = None
            self._offset = 0
        else:
            segments = segments[segments.index(self._segment) :]
        for path, following in zip_longest(segments, segments[1:]):
            self._read_segment(path, following)
        history = self._history or read_early_release(self._directory)
        if history is None:
            return None
        if history.end is None and end is not None:
            # A later attempt writes the exit status of a lost one, so its time is not the time of the end.
            reason = end.cause or end.reason
            ended = AttemptEnded(
                history.last, end.code, reason, end.completes_training, end.remarks, timeout=end.timeout
            )
            history.add(ended)
            history.gaps.append(RecordsLost(history.last, history.last, END_IS_MISSING))
        history.live = _read_live(self._segment.with_suffix(LIVE_SUFFIX)) if self._history else None
        _note_if_oversized(history, self._directory / "verdict.json")
        if self._history:
            _note_if_oversized(history, self._segment.with_suffix(LIVE_SUFFIX))
        _note_controller(history)
        if self._directory.name.startswith("attempt-") and history.end is not None:
            self._archived = history
        return history

    def _read_segment(self, path: Path, following: Path | None) -> None:
        if path != self._segment:
            self._offset = 0
        self._segment, self._first_line = path, _first_line(path)
        header = _header(path, self._first_line)
        if self._history is None:
            self._history = AttemptHistory(self._directory, header, keeps_victims=self._keeps_victims)
        elif not self._offset:
            self._history.add(header)
        self._offset = self._offset or len(self._first_line)
        replaced_at = _header(following, _first_line(following)).at if following else inf
        with open(path, "rb") as file:
            until = replaced_at if following and _was_replaced(file) else inf
            for record in self._new_records(self._history, file):
                if record.at <= until:
                    self._history.add(record)
        live = _read_live(path.with_suffix(LIVE_SUFFIX)) if following else None
        if live and live.at <= replaced_at:
            self._history.add_last_status(live)

    def _new_records(self, history: AttemptHistory, file: BinaryIO) -> Iterator[HistoryRecord]:
        """Yield the records of the complete lines from `_offset` on, and advance `_offset`."""
        while True:
            length, is_complete = _measure_line(file, self._offset)
            if length > LINE_LIMIT:
                why = _describe_long_line(self._segment, self._offset)
                history.damage = history.damage or why
                if not is_complete:
                    return
                yield RecordsLost(history.last, history.last, why)
                self._offset += length
                continue
            if not is_complete:
                return
            file.seek(self._offset)
            data = file.read(max(length, CHUNK_BYTES))
            whole = data[: data.rfind(b"\n") + 1]
            yield from self._decode(history, whole, self._offset)
            self._offset += len(whole)

    def _decode(self, history: AttemptHistory, data: bytes, offset: int) -> list[HistoryRecord]:
        with contextlib.suppress(msgspec.DecodeError, UnicodeError):
            return _decoder.decode_lines(data)
        records: list[HistoryRecord] = []
        for line in data.split(b"\n")[:-1]:
            try:
                records.append(_decoder.decode(line))
            except (msgspec.DecodeError, UnicodeError):
                why = f"{self._segment} is damaged at offset {offset}"
                history.damage = history.damage or why
                if not records or not isinstance(records[-1], RecordsLost):
                    at = records[-1].at if records else history.last
                    records.append(RecordsLost(at, at, why))
            offset += len(line) + 1
        return records


def _measure_line(file: BinaryIO, offset: int) -> tuple[int, bool]:
    """Return the length of the line at `offset`, and whether it is complete, without keeping it in memory."""
    file.seek(offset)
    length = 0
    while piece := file.readline(CHUNK_BYTES):
        length += len(piece)
        if piece.endswith(b"\n"):
            return length, True
    return length, False


def _describe_long_line(path: Path, offset: int) -> str:
    return f"{path} is damaged at offset {offset}: the line is longer than the limit of {LINE_LIMIT:,} bytes"


def _was_replaced(file: BinaryIO) -> bool:
    """Whether the last record of the history file is `ControllerReplaced`."""
    file.seek(max(file.seek(0, os.SEEK_END) - 256, 0))
    try:
        return isinstance(_decoder.decode(file.read().splitlines()[-1]), ControllerReplaced)
    except (msgspec.DecodeError, UnicodeError):
        return False


def _first_line(path: Path) -> bytes:
    """Return the header line of a history file, or nothing if it has not been written completely."""
    with open(path, "rb") as file:
        length, _ = _measure_line(file, 0)
        if length > LINE_LIMIT:
            raise HistoryError(f"{_describe_long_line(path, 0)}; move the file away to see the other files")
        file.seek(0)
        line = file.read(length)
    return line if line.endswith(b"\n") else b""


def _header(path: Path, line: bytes) -> HistoryHeader:
    try:
        version = msgspec.json.decode(line, type=_HeaderVersion).version
        if version > VERSION:
            raise HistoryError(
                f"{path} has history format {version}, and this perdure reads formats up to {VERSION}: a newer perdure "
                "wrote it; upgrade perdure"
            )
        return msgspec.json.decode(line, type=HistoryHeader)
    except (msgspec.DecodeError, UnicodeError) as error:
        raise HistoryError(f"{path} is damaged at offset 0 ({error}); move it away to see the other files") from None


def _note_controller(history: AttemptHistory) -> None:
    live = history.live
    if live is None:
        history.is_controller_missing = False
        history.is_controller_gone = False
        return
    process = ProcessId(*live.controller)
    is_missing = process.boot == boot_id() and not is_alive(process)
    history.is_controller_missing = is_missing
    # A failover takes a moment, and a container hides a live controller's pid. So its status must also be overdue.
    history.is_controller_gone = is_missing and time.time() - live.at > OVERDUE_S


def _note_if_oversized(history: AttemptHistory, path: Path) -> None:
    try:
        check_size(path, path.stat().st_size, RECORD_LIMIT)
    except FileTooLarge as error:
        history.damage = history.damage or str(error)
    except OSError:
        pass  # the file is optional


def _read_verdict(directory: Path) -> JobEnd | None:
    try:
        return JobEnd.read(directory / "verdict.json")
    except NewerFormat as error:
        raise HistoryError(str(error)) from None
    except msgspec.MsgspecError:
        return None


def _read_live(path: Path) -> LiveStatus | None:
    try:
        return msgspec.json.decode(read_limited(path), type=LiveStatus)
    except (OSError, msgspec.DecodeError, UnicodeError):
        return None
