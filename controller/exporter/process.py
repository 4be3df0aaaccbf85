"""The exporter process, which serves a job's metrics and sends its notifications.

It reads the run directory as `perdure status` does, at a low priority. It shares neither an interpreter nor a socket
with the controller, and so it also reports a controller that is frozen or dead.

Each controller starts its own exporter. An exporter exits when the job has ended, when the history shows a newer
controller, or ORPHAN_S after its controller has died. Until then it keeps serving, so a failover on the same host
leaves only a short gap in the metrics.
"""

import contextlib
import functools
import os
import signal
import sys
import threading
import time
import traceback
from math import inf
from pathlib import Path

import msgspec

from ...protocol.checkpoints import CommitNotice
from ...protocol.config.monitoring import EVENTS
from ...protocol.host.background import start_thread
from ...protocol.host.signals import WARNINGS, ending_signals
from ...protocol.log_events.processes import ExporterEvent
from ...protocol.settings import Settings
from ..history.reader import HistoryReader
from ..history.records import HistoryError
from ..model.build import build_model
from ..model.types import HealthState, JobModel
from .checkpoint_calls import CheckpointCalls
from .metrics import JOB_LABEL
from .notifications import JobEvent, NotificationFinder
from .senders import Destination, NotifyCommand, post_to_webhook
from .server import MetricsServer
from .task import ENDED, LAST_MESSAGE_S, ExportTask

REFRESH_S = 1.0
CPU_SHARE = 0.02
"""The refresh of a long history slows down until it takes at most this share of one core, or LONGEST_REFRESH_S."""
LONGEST_REFRESH_S = 30.0

ORPHAN_S = 10.0
PORT_WAIT_S = 5.0
"""A busy port is reported after this time, because the previous exporter needs a moment to release it."""

TARGETS_NAME = "prometheus-targets.json"


def log(text: str, level: str = "info") -> None:
    """Send a line to the controller's log. The line is dropped if the controller is dead or does not read."""
    with contextlib.suppress(OSError):
        os.write(sys.stdout.fileno(), msgspec.json.encode(ExporterEvent(text, level=level)) + b"\n")


class MetricsOutput:
    """The metrics server, and the file through which Prometheus finds it on whichever host the controller runs."""

    def __init__(self, host: str, port: int, run_dir: Path) -> None:
        self._host = host
        self._port = port
        self._file = run_dir / TARGETS_NAME
        self._server: MetricsServer | None = None
        self._warn_at = time.monotonic() + PORT_WAIT_S

    def show(self, model: JobModel) -> None:
        if self._server is not None:
            self._server.show(model)
        elif model.end is None:
            self._listen(model)
        if self._server is not None:
            self._write_targets(model, self._server.target)

    def close(self) -> None:
        if self._server is not None:
            self._server.shutdown()
            self._server.server_close()

    def _listen(self, model: JobModel) -> None:
        try:
            self._server = server = MetricsServer(self._host, self._port)
        except OSError as error:
            if time.monotonic() > self._warn_at:
                self._warn_at = inf
                fix = "retrying; choose another metrics_host, or metrics_port = 0 for any free port"
                log(f"cannot serve metrics on {self._host} port {self._port}: {error.strerror}; {fix}", "warning")
            return
        server.show(model)
        start_thread("metrics", server.serve_forever, 0.1)
        log(f"serving http://{server.target}/metrics and /status.json")

    def _write_targets(self, model: JobModel, target: str) -> None:
        """Write a file for Prometheus's `file_sd_configs`, unless it is current.

        No server outlives the job, so the file reports the end. After a failure the target stays with the exit code as
        a label, and Prometheus finds it down. After any other end it is removed, so that no alert fires.
        """
        labels = {JOB_LABEL: model.job} | ({"exit_code": str(model.end.code)} if model.end else {})
        is_listed = model.end is None or model.health.state is HealthState.FAILED
        content = msgspec.json.encode([{"targets": [target], "labels": labels}] if is_listed else []) + b"\n"
        with contextlib.suppress(OSError):
            if self._file.read_bytes() == content:
                return
        # The controller already reports a run directory that cannot be written.
        with contextlib.suppress(OSError):
            temporary = self._file.with_suffix(".new")
            temporary.write_bytes(content)
            temporary.replace(self._file)


class Exporter:
    """Refreshes the job's model, and passes it to the metrics server and to the destinations of notifications."""

    def __init__(self, task: ExportTask, settings: Settings) -> None:
        self._task = task
        self._reader = HistoryReader(Path(task.run_dir), keeps_victims=False)
        self._finder = NotificationFinder(task.since, is_first=task.is_first)
        self._events = settings.notify_on.split(",")
        if "all" in self._events:
            self._events = EVENTS
        self._metrics = self._command = self._calls = None
        if settings.metrics_port is not None:
            self._metrics = MetricsOutput(settings.metrics_host, settings.metrics_port, Path(task.run_dir))
        self._destinations: list[Destination] = []
        if settings.notify_webhook:
            post = functools.partial(post_to_webhook, settings.notify_webhook)
            self._destinations.append(Destination("notify_webhook", post, settings.notify_interval, log))
        if settings.notify_command:
            self._command = NotifyCommand(settings.notify_command, task.run_dir)
            self._destinations.append(Destination("notify_command", self._command.run, settings.notify_interval, log))
        if settings.notify_command and settings.notifies_of_checkpoints:
            self._calls = CheckpointCalls(settings.notify_command, task, log)
        self._has_all_notices = threading.Event()
        self._is_replaced = False
        self._wake = threading.Event()
        self._exiting = threading.Lock()
        self._exit_at = self._deadline = inf
        """The monotonic times at which the last refresh is due, and at which the process exits regardless."""

    def watch_controller(self) -> None:
        """Block until the controller reports the end of the job or dies, and then enforce the deadline."""
        while (line := sys.stdin.buffer.readline()).endswith(b"\n") and line != ENDED:
            if self._calls is not None:
                self._calls.add(msgspec.json.decode(line, type=CommitNotice))
        self._exit_at = time.monotonic() + (0.0 if line == ENDED else ORPHAN_S)
        self._deadline = self._exit_at + LAST_MESSAGE_S
        self._has_all_notices.set()
        self._wake.set()
        time.sleep(self._deadline + 0.3 - time.monotonic())  # the main thread may be blocked in the file system
        self._exit(self._deadline)

    def run(self) -> None:
        while True:
            began = time.thread_time()
            if self._refresh(is_last=time.monotonic() >= self._exit_at):
                break
            pause_s = min(max((time.thread_time() - began) / CPU_SHARE, REFRESH_S), LONGEST_REFRESH_S)
            if self._wake.wait(pause_s if self._exit_at == inf else REFRESH_S):
                self._wake.clear()
        if self._metrics is not None:
            self._metrics.close()
        self._exit(min(self._deadline, time.monotonic() + LAST_MESSAGE_S))

    def _refresh(self, *, is_last: bool) -> bool:
        """Read the history, and export it if it is that of this exporter's controller. Return whether to exit."""
        try:
            attempts = self._reader.read()
        except HistoryError:
            return is_last
        header = attempts[-1].header
        own = (self._task.attempt, self._task.incarnation)
        if (header.attempt, header.incarnation) < own:
            return is_last
        model = build_model(attempts, time.time())
        if (header.attempt, header.incarnation) > own:
            self._is_replaced = True
            self._notify(model, self._finder.last_news(model, header.at), is_last=True)
            return True
        is_last = is_last or model.end is not None
        if self._metrics is not None:
            self._metrics.show(model)
        self._notify(model, self._finder.news(model), is_last=is_last)
        return is_last

    def _notify(self, model: JobModel, events: list[JobEvent], *, is_last: bool) -> None:
        for destination in self._destinations:
            destination.add(model, (each for each in events if each.event in self._events), is_last=is_last)

    def _exit(self, deadline: float) -> None:
        """Wait for the last notifications until `deadline`, log those that are late, and exit."""
        self._exiting.acquire()  # never released; the thread that holds it exits in a bounded time
        for destination in self._destinations:
            destination.wait(deadline)
        if self._command is not None:
            self._command.kill()
        if self._calls is not None:
            if not self._is_replaced:  # the history shows the job's end before the controller reports it
                self._has_all_notices.wait(ORPHAN_S)
            self._calls.stop(has_successor=self._is_replaced)
            self._calls.wait()
        os._exit(0)  # other threads may be blocked in a request or in stdin


def main() -> None:
    # A scheduler signals every process of a job, and the exporter must outlive the stop to report it. Unlike SIG_IGN,
    # a handler is not inherited by the user's command.
    for number in (*ending_signals(), *WARNINGS):
        signal.signal(number, lambda _number, _frame: None)
    os.nice(3)  # at a lower priority, a busy node could delay the last notification beyond its deadline
    os.set_blocking(sys.stdout.fileno(), False)
    if line := sys.stdin.buffer.readline():
        task = msgspec.json.decode(line, type=ExportTask)
        exporter = Exporter(task, task.chosen)
        start_thread("controller", exporter.watch_controller)
        try:
            exporter.run()
        except Exception:
            traceback.print_exc()
            os._exit(1)  # a normal exit would abort, because the other thread holds the lock of stdin


if __name__ == "__main__":
    main()
