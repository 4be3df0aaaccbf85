"""Starts the controller's exporter process, logs its reports, and restarts it if it dies.

The controller sends the exporter only the notices of commits, in a task of their own, so nothing that the exporter does
can block the controller.
"""

import contextlib
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec
import trio
from msgspec.structs import replace

from ...protocol.blocking import wait_for
from ...protocol.checkpoints import CommitNotice
from ...protocol.config.monitoring import CALLS_END_S
from ...protocol.host.children import RestartLimiter
from ...protocol.log_events.processes import ExporterEvent
from ..log.logbook import Logbook
from ..options import ControllerOptions
from .task import ENDED, LAST_MESSAGE_S, ExportTask, exporter_settings

COMMAND = (sys.executable, "-P", "-m", f"{__package__}.process")
EXIT_TIMEOUT_S = LAST_MESSAGE_S + 1.0
MAX_LINE = 1 << 16


class ExporterKeeper:
    """Keeps one exporter running, if the settings ask for metrics or notifications."""

    def __init__(self, options: ControllerOptions, run_dir: Path, incarnation: int, logbook: Logbook) -> None:
        settings = exporter_settings(options.settings)
        is_first = incarnation == 1
        self._task = ExportTask(
            str(run_dir), options.attempt, incarnation, time.time(), is_first, settings, options.job
        )
        self._log = logbook
        self._job_ended = trio.Event()
        self._done = trio.Event()
        self._notices: Sequence[CommitNotice] = ()
        self._changed = trio.Event()
        """Set when there is something new to tell the exporter."""
        self._exit_timeout_s = EXIT_TIMEOUT_S + (CALLS_END_S if options.settings.notifies_of_checkpoints else 0.0)

    def announce(self, notices: Sequence[CommitNotice]) -> None:
        """Pass on those of the core's latest commits that are new."""
        if notices and (not self._notices or notices[-1] != self._notices[-1]):
            self._notices = tuple(notices)
            self._changed.set()

    async def run(self) -> None:
        limiter = RestartLimiter(free=2, window_s=600.0, first_pause_s=5.0, longest_pause_s=600.0)
        while self._task.settings and not self._job_ended.is_set():
            problem = await self._run_once()
            if not problem:
                break
            self._log.line(ExporterEvent(f"the exporter of metrics and notifications {problem}", level="warning"))
            pause_s = limiter.died(trio.current_time())
            self._task = replace(self._task, since=time.time(), is_first=False)
            if await wait_for(self._job_ended, pause_s) and self._notices:
                await self._run_once()  # for the last checkpoints
        self._done.set()

    async def finish(self) -> None:
        """Wait some time until the exporter has reported the end of the job, which the history must have."""
        self._job_ended.set()
        self._changed.set()
        if not self._task.settings:
            return
        if await wait_for(self._done, self._exit_timeout_s):
            return
        text = f"the exporter did not report the end of the job within {self._exit_timeout_s:g} s"
        self._log.line(ExporterEvent(text, level="warning"))

    async def _run_once(self) -> str:
        """Run one exporter until it exits. Return what went wrong, or an empty string."""
        try:
            # In its own session, the exporter does not receive Ctrl-C, and can report the stop that follows.
            process = await trio.lowlevel.open_process(
                COMMAND, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True
            )
        except OSError as error:
            return f"could not be started: {error.strerror}"
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            async with process.stdin, process.stdout, trio.open_nursery() as nursery:
                nursery.start_soon(self._instruct, process.stdin)
                other_output = await self._log_reports(process.stdout)
                code = await process.wait()
                nursery.cancel_scope.cancel()
                return f"exited with code {code}\n{other_output}".strip() if code else ""
        finally:
            # If this controller was replaced, its exporter sees that, and still has events to send.
            with trio.move_on_after(0.0 if self._job_ended.is_set() else 1.0, shield=True):
                await process.wait()
            process.kill()
            with trio.move_on_after(1.0, shield=True):
                await process.wait()
        return ""

    async def _instruct(self, stdin: trio.abc.SendStream) -> None:
        with contextlib.suppress(trio.BrokenResourceError):
            await stdin.send_all(msgspec.json.encode(self._task) + b"\n")
            sent = 0
            while True:
                self._changed = trio.Event()
                has_ended = self._job_ended.is_set()
                for notice in self._notices:
                    if notice.number > sent:
                        await stdin.send_all(msgspec.json.encode(notice) + b"\n")
                        sent = notice.number
                if has_ended:
                    break
                await self._changed.wait()
            await stdin.send_all(ENDED)

    async def _log_reports(self, stdout: trio.abc.ReceiveStream) -> str:
        """Log the exporter's events until it exits. Return the end of its other output, such as a traceback."""
        rest = other = b""
        async for data in stdout:
            *lines, rest = (rest[-MAX_LINE:] + data).split(b"\n")
            for line in lines:
                try:
                    self._log.line(msgspec.json.decode(line, type=ExporterEvent))
                except (msgspec.DecodeError, UnicodeError):
                    other = other[-MAX_LINE:] + line + b"\n"
        return other.decode(errors="replace")
