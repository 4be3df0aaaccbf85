"""Writes the ranks' log files and error files where torchrun does, and selects what reaches the console.

    LOG_DIR/JOB_RANDOM/attempt_N/LOCAL_RANK/{stdout.log,stderr.log,error.json}
    LOG_DIR/JOB_RANDOM/attempt_N/filtered_{stdout,stderr}.log

Each agent has its own JOB_RANDOM, and N is the round. A process that lives through several rounds moves on to each
round's directory. The agent reads every stream itself, so hang detection and fault reports also see redirected output.

Without `--log-dir`, torchrun fills a temporary directory. perdure uses the run directory instead, and limits the size
of each file and the number of attempts, because the user has not chosen that place.
"""

import json
import os
import secrets
import socket
import tempfile
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from string import Template
from typing import Any

import msgspec
import trio

from ....protocol.blocking import run_abandonable
from ....protocol.faults import Fault
from ....protocol.host.notes import Note
from ...shared.peer_errors import blames_a_peer
from .console_buffer import ConsoleBuffer
from .output import Outlet, Outlets
from .output_files import OutputFiles

ERROR_FILE = "TORCHELASTIC_ERROR_FILE"
"""The variable that names the file to which torch's `@record` writes an exception."""
ERROR_BYTES = 1 << 20
"""The largest error file that the agent reads."""
DEFAULT_DIRECTORY = "ranks"
"""The directory in the run directory that is used without `--log-dir`."""
DEFAULT_FILE_BYTES, DEFAULT_ATTEMPTS = 32 << 20, 10
"""The size at which a file in DEFAULT_DIRECTORY is rotated, and the number of attempts that are kept there."""
QUEUE_BYTES = 64 << 20
CLOSE_S = 10.0
"""How much output may wait for the disk, and how long at the end of the job. These files may be the only copy."""
DISK_S = 1.0
"""How long the start or exit of a rank may wait for the log directory's file system."""

STREAMS = {"stdout": 1, "stderr": 2}
"""The bit of each stream in the values of `--redirects` and `--tee`."""
EVERY_RANK = -1
"""The key of the value that applies to all local ranks."""


class LogOptions(msgspec.Struct, frozen=True):
    """torchrun's options for the ranks' output."""

    directory: str | None = None
    redirects: Mapping[int, int] = {}
    tee: Mapping[int, int] = {}
    """redirects, tee: the bits of STREAMS, by local rank or for EVERY_RANK."""
    shown: frozenset[int] = frozenset()
    """The local ranks whose output reaches the console; empty for all."""
    prefix: str = "[${role_name}${local_rank}]:"
    """The template for the start of each line that `tee` shows."""
    filters: Mapping[str, tuple[str, ...]] = {}
    """For each stream, the strings that select the lines for its filtered_*.log."""

    @property
    def has_streams(self) -> bool:
        """Whether any output goes to a file."""
        return any((*self.redirects.values(), *self.tee.values()))


class RankLogs:
    """The log files of one agent's ranks."""

    def __init__(self, options: LogOptions, job: str, role: str, run_dir: Path, log: Note) -> None:
        self.options = options
        self.role = role
        self.files: OutputFiles | None = None
        """None if no option asks for a log directory."""
        name = f"{job.replace('/', '-')}_{secrets.token_hex(4)}"
        if options.directory:
            self.files = OutputFiles(os.path.join(options.directory, name), log, queue_bytes=QUEUE_BYTES)
        elif options.has_streams:
            directory = str(run_dir / DEFAULT_DIRECTORY / name)
            self.files = OutputFiles(directory, log, queue_bytes=QUEUE_BYTES, file_bytes=DEFAULT_FILE_BYTES)
        self.temporary_directory = tempfile.gettempdir()
        """Found before the agent's loop starts, because that writes a file."""
        self._attempts: list[int] = []
        self._error: tuple[tuple[int, bool], dict[str, Any]] | None = None
        """The first recorded error of the latest attempt that had one."""

    def begin_attempt(self, attempt: int) -> None:
        """Delete the oldest attempt's directory if too many are in the default location."""
        if self.files is not None and not self.options.directory and attempt not in self._attempts:
            self._attempts.append(attempt)
            if len(self._attempts) > DEFAULT_ATTEMPTS:
                self.files.remove(f"attempt_{self._attempts.pop(0)}")

    def recorded(self, attempt: int, error: dict[str, Any]) -> None:
        """Keep the first error of the latest attempt, but prefer one that is not caused by another rank's failure."""
        name, _, text = str(error["message"].get("message")).partition(": ")
        order = attempt, not blames_a_peer((name,), text)
        if self._error is None or order > self._error[0]:
            self._error = order, error

    def close(self, launcher_error_file: str | None) -> None:
        """Flush the files, and pass a recorded error on to the program that started this agent, as torchrun does."""
        if self.files is not None:
            self.files.close(CLOSE_S)
        if launcher_error_file and self._error is not None:
            with suppress(OSError):
                Path(launcher_error_file).write_text(json.dumps(self._error[1]))


class RankLog:
    """The destinations of one process's output, and its error file."""

    def __init__(self, logs: RankLogs, local_rank: int) -> None:
        self._logs = logs
        self._local_rank = local_rank
        self._attempt = 0
        self.prefix = b""
        # A file without a directory of its own costs nothing until a rank fails.
        self.error_file = os.path.join(logs.temporary_directory, f"perdure-error-{secrets.token_hex(8)}.json")

    def assign(self, attempt: int, rank: int) -> None:
        """Use the files of round `attempt` from now on."""
        logs = self._logs
        self._attempt = attempt
        names = {"role_name": logs.role, "rank": rank, "local_rank": self._local_rank, "hostname": socket.gethostname()}
        self.prefix = os.fsencode(Template(logs.options.prefix).safe_substitute(names))
        if logs.files is not None:
            logs.begin_attempt(attempt)
            self.error_file = os.path.join(logs.files.directory, self._file("error.json"))
            for stream in STREAMS:
                if self._is_in(logs.options.redirects, stream) or self._is_in(logs.options.tee, stream):
                    self.write(stream, b"")
                if logs.options.filters.get(stream):
                    self.write_filtered(stream, b"")

    async def create_directory(self) -> None:
        """Create the directory of the error file, which `@record` expects to exist."""
        if self._logs.files is not None:
            create = partial(os.makedirs, os.path.dirname(self.error_file), exist_ok=True)
            with trio.move_on_after(DISK_S), suppress(OSError):
                await run_abandonable(create)

    def _file(self, name: str) -> str:
        return f"attempt_{self._attempt}/{self._local_rank}/{name}"

    def _is_in(self, chosen: Mapping[int, int], stream: str) -> bool:
        return bool(chosen.get(self._local_rank, chosen.get(EVERY_RANK, 0)) & STREAMS[stream])

    def write(self, stream: str, data: bytes) -> None:
        assert self._logs.files is not None
        self._logs.files.put(self._file(f"{stream}.log"), data)

    def write_filtered(self, stream: str, data: bytes) -> None:
        assert self._logs.files is not None
        self._logs.files.put(f"attempt_{self._attempt}/filtered_{stream}.log", data)

    def outlets(self, usual: Outlets, *, watches: bool = False) -> Outlets:
        """Return the process's outlets, given those that it would have without torchrun's options.

        watches: the agent must see the process's stdout for `output_timeout`, even if its own stdout is /dev/null.
        """
        stdout = self._route("stdout", usual.stdout or ())
        stderr = self._route("stderr", usual.stderr)
        stderr_terminal = -1
        if stderr == usual.stderr:
            stderr_terminal = usual.stderr_terminal
        if stdout == (usual.stdout or ()):
            return Outlets(stdout if watches else usual.stdout, stderr, usual.terminal, stderr_terminal)
        return Outlets(stdout, stderr, stderr_terminal=stderr_terminal)

    def _route(self, stream: str, usual: tuple[Outlet, ...]) -> tuple[Outlet, ...]:
        options = self._logs.options
        is_shown = not options.shown or self._local_rank in options.shown
        screens = tuple(outlet for outlet in usual if isinstance(outlet, ConsoleBuffer))
        copies = tuple(outlet for outlet in usual if outlet not in screens)
        is_teed = self._is_in(options.tee, stream)
        if is_teed and is_shown:
            return (_StreamFile(self, stream), _Tee(self, stream, screens, options.filters.get(stream, ())), *copies)
        if is_teed or self._is_in(options.redirects, stream):
            return (_StreamFile(self, stream), *copies)
        return usual if is_shown else copies

    async def recorded_traceback(self, code: int) -> str:
        """Return the traceback that `@record` wrote before the process exited with `code`, or an empty string."""
        data = b""
        if code > 0:
            with trio.move_on_after(DISK_S), suppress(OSError):
                data = await run_abandonable(_read, self.error_file)
        try:
            error = json.loads(data)
            traceback = error["message"]["extraInfo"]["py_callstack"]
            error["message"]["errorCode"] = code
        except (ValueError, LookupError, TypeError, RecursionError):
            return ""
        self._logs.recorded(self._attempt, error)
        return str(traceback)

    def record(self, fault: Fault) -> None:
        """Record an exception as `@record` does, for a process that was killed before it could."""
        extra = {"py_callstack": fault.detail, "timestamp": str(int(time.time()))}
        error = {"message": {"message": fault.message, "extraInfo": extra, "errorCode": fault.code or 1}}
        self._logs.recorded(self._attempt, error)

    async def remove_error_file(self) -> None:
        """Remove the error file of a process that has exited, if it is a temporary one."""
        if self._logs.files is None:
            with trio.move_on_after(DISK_S, shield=True), suppress(OSError):
                await run_abandonable(os.unlink, self.error_file)


def _read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read(ERROR_BYTES)


@dataclass(frozen=True, slots=True)
class _StreamFile:
    """The outlet for a stream's file in the current attempt."""

    log: RankLog
    stream: str

    def put(self, _name: str, data: bytes, /) -> None:
        self.log.write(self.stream, data)


class _Tee:
    """The outlet that shows a stream with a prefix before each line, and copies selected lines to filtered_*.log."""

    def __init__(self, log: RankLog, stream: str, screens: tuple[Outlet, ...], filters: tuple[str, ...]) -> None:
        self._log = log
        self._stream = stream
        self._screens = screens
        self._filters = [os.fsencode(text) for text in filters]
        self._at_line_start = True

    def put(self, name: str, data: bytes, /) -> None:
        prefix = self._log.prefix
        shown = (prefix if self._at_line_start else b"") + data[:-1].replace(b"\n", b"\n" + prefix) + data[-1:]
        self._at_line_start = data.endswith(b"\n")
        for screen in self._screens:
            screen.put(name, shown)
        lines = data.splitlines() if self._filters else ()
        if chosen := [prefix + line + b"\n" for line in lines if any(text in line for text in self._filters)]:
            self._log.write_filtered(self._stream, b"".join(chosen))
