"""Delivers notifications. Each destination has its own thread, so that a stuck one delays nothing else.

Neither a server's response nor a command's output is logged, because either may repeat the webhook's URL.
"""

import base64
import contextlib
import html
import http.client
import os
import signal
import ssl
import subprocess
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterable, Mapping
from math import inf
from typing import Any, cast
from urllib.parse import unquote, urlsplit

import msgspec

from ...protocol.config.monitoring import COMMAND_TIMEOUT_S
from ...protocol.host.background import start_thread
from ..model.types import JobModel
from .notifications import JobEvent, UnsentEvents, message
from .task import NotDelivered, webhook_url

WEBHOOK_TIMEOUT_S = 10.0


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    """urllib would follow a redirect with a GET request, which drops the message and reports success."""

    def redirect_request(self, *_: object, **__: object) -> None:
        return None


def post_to_webhook(source: str, content: dict[str, Any]) -> None:
    """Post `content` to the URL that `source` names, which is read for each message. Raises NotDelivered."""
    parts = urlsplit(webhook_url(source, os.environ))
    account, _, host = parts.netloc.rpartition("@")
    headers = {"Content-Type": "application/json", "User-Agent": "perdure"}
    if account:
        headers["Authorization"] = f"Basic {base64.b64encode(unquote(account).encode()).decode()}"
    body = msgspec.json.encode(_escaped({**content, "mrkdwn": False}))
    try:
        request = urllib.request.Request(parts._replace(netloc=host).geturl(), body, headers)
        urllib.request.build_opener(_NoRedirects).open(request, timeout=WEBHOOK_TIMEOUT_S).close()
    except urllib.error.HTTPError as error:
        error.close()
        raise NotDelivered(f"the server answered with HTTP status {error.code}") from None
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise NotDelivered(_reason(error.reason if isinstance(error, urllib.error.URLError) else error)) from None


def _escaped(value: object) -> object:
    """Escape `&`, `<` and `>` in every string, because Slack reads `<!channel>` as a command, and others read HTML."""
    if isinstance(value, dict):
        return {key: _escaped(each) for key, each in cast("dict[str, object]", value).items()}
    if isinstance(value, list):
        return [_escaped(each) for each in cast("list[object]", value)]
    return html.escape(value, quote=False) if isinstance(value, str) else value


def _reason(error: object) -> str:
    if isinstance(error, TimeoutError):
        return f"the server did not answer within {WEBHOOK_TIMEOUT_S:g} s"
    if isinstance(error, ssl.SSLError):  # its message names the host
        return f"TLS failed: {error.reason}"
    return (error.strerror if isinstance(error, OSError) else None) or f"the request failed ({type(error).__name__})"


class NotifyCommand:
    """The user's shell command, which receives a notification on stdin."""

    def __init__(self, command: str, run_dir: str) -> None:
        self._command = command
        self._run_dir = run_dir
        self._process: subprocess.Popen[bytes] | None = None

    def run(self, content: dict[str, Any], added: Mapping[str, str] | None = None) -> None:
        """Run the command for at most COMMAND_TIMEOUT_S. added: further variables. Raises NotDelivered."""
        # A job that a checkpoint's call has submitted inherits that call's variables.
        variables = {name: value for name, value in os.environ.items() if name not in ("NOTIFY_STEP", "NOTIFY_PATH")}
        variables |= {"PERDURE_RUN_DIR": self._run_dir, "NOTIFY_TEXT": content["text"], **(added or {})}
        quiet = subprocess.DEVNULL
        try:
            self._process = process = subprocess.Popen(
                self._command, shell=True, env=variables, stdin=subprocess.PIPE, stdout=quiet, stderr=quiet,
                process_group=0,
            )  # fmt: skip
        except OSError as error:
            raise NotDelivered(f"the command could not be started: {error.strerror}") from None
        with process:
            try:
                process.communicate(msgspec.json.encode(content) + b"\n", COMMAND_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                self.kill()
                raise NotDelivered(f"the command was killed after {COMMAND_TIMEOUT_S:g} s") from None
        if process.returncode:
            raise NotDelivered(f"the command exited with code {process.returncode}")

    def kill(self) -> None:
        """Kill the command and its children, if it is running."""
        if self._process is not None and self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)


class Destination:
    """Sends at most one message per `interval_s`, and repeats the events of a message that failed in the next one."""

    def __init__(
        self, setting: str, send: Callable[[dict[str, Any]], None], interval_s: float, log: Callable[[str, str], None]
    ) -> None:
        """`log` takes a text and a level."""
        self._setting = setting
        self._send = send
        self._log = log
        self._outbox = UnsentEvents(interval_s)
        self._changed = threading.Condition()
        self._model: JobModel | None = None
        self._is_closing = False
        self._problem = ""
        self._thread = start_thread(setting, self._run)

    def add(self, model: JobModel, events: Iterable[JobEvent], *, is_last: bool = False) -> None:
        """Queue `events`. With `is_last`, all waiting events are sent at once, in one last attempt."""
        with self._changed:
            self._model = model
            self._is_closing = is_last
            self._outbox.add(events)
            self._changed.notify()

    def wait(self, deadline: float) -> None:
        """Wait for the last message until the monotonic time `deadline`."""
        self._thread.join(max(deadline - time.monotonic(), 0.0))
        if self._thread.is_alive():
            self._log(f"{self._setting}: the last notification was not delivered in time", "warning")

    def _run(self) -> None:
        is_last = False
        while not is_last:
            with self._changed:
                while not self._is_closing and (wait_s := self._outbox.due_at - time.monotonic()) > 0:
                    self._changed.wait(min(wait_s, 3600.0))
                if self._model is None or self._outbox.due_at == inf:
                    return
                is_last, content = self._is_closing, message(self._model, *self._outbox.take(time.monotonic()))
            self._deliver(content)

    def _deliver(self, content: dict[str, Any]) -> None:
        was = self._problem
        self._problem = ""
        try:
            self._send(content)
        except NotDelivered as error:
            self._problem = str(error)
            if self._problem != was:
                self._log(f"{self._setting}: a notification was not delivered: {error}", "warning")
        else:
            with self._changed:
                self._outbox.delivered()
            events = ", ".join(dict.fromkeys(each["event"] for each in content["events"]))
            self._log(f"{self._setting}: delivered a notification of {events}", "info" if was else "debug")
