"""What the controller and its exporter process share."""

import os
import re
from collections.abc import Mapping
from urllib.parse import urlsplit

import msgspec

from ...protocol.config.monitoring import FROM_VARIABLE
from ...protocol.config.rules import ConfigurationError, Violation
from ...protocol.settings import Settings

LAST_MESSAGE_S = 4.0
"""How long the exporter tries to deliver its last notification."""

ENDED = b"ended\n"

MAX_URL = 4096


class ExportTask(msgspec.Struct, frozen=True):
    """The first line of the exporter's stdin. A line for each `CommitNotice` follows, and ENDED when the job has ended.

    since: the Unix time before which events were the task of an earlier exporter.
    is_first: whether no earlier exporter has run in this attempt.
    """

    run_dir: str
    attempt: int
    incarnation: int
    since: float
    is_first: bool
    settings: dict[str, str | int | float | None]
    job: str = ""

    @property
    def chosen(self) -> Settings:
        return msgspec.convert(self.settings, Settings)


def exporter_settings(settings: Settings) -> dict[str, str | int | float | None]:
    """Return the settings that the exporter reads, or nothing if the job needs no exporter."""
    if settings.metrics_port is None and not settings.notify_webhook and not settings.notify_command:
        return {}
    names = (name for name in Settings.__struct_fields__ if name.startswith(("metrics_", "notify_")))
    return {name: getattr(settings, name) for name in names}


class NotDelivered(Exception):
    """A notification cannot be sent. The message never contains any part of the webhook's URL."""


def webhook_url(source: str, environ: Mapping[str, str]) -> str:
    """Return the URL in the file or variable that the setting `notify_webhook` names. Raises NotDelivered."""
    if source.startswith(FROM_VARIABLE):
        place = f"the variable {source.removeprefix(FROM_VARIABLE)}"
        url = environ.get(source.removeprefix(FROM_VARIABLE), "").strip()
        if not url:
            raise NotDelivered(f"{place} is unset or empty in the controller's environment")
    else:
        place = f"the file {source}"
        try:
            with open(os.open(source, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:  # a FIFO must not block
                data = file.read(MAX_URL + 1) or b""
        except OSError as error:
            raise NotDelivered(f"{place} cannot be read: {error.strerror}") from None
        if len(data) > MAX_URL:
            raise NotDelivered(f"{place} must contain only the URL, in at most {MAX_URL:,} bytes")
        url = data.decode("utf-8-sig", "replace").strip()
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or not re.fullmatch(r"[!-~]+", url):
        raise NotDelivered(f"{place} must contain one http or https URL in ASCII, and nothing else")
    return url


def check_webhook(settings: Settings, environ: Mapping[str, str]) -> None:
    """Raise ConfigurationError if `notify_webhook` leads to no URL, so that no job starts with a silent alarm."""
    try:
        if settings.notify_webhook:
            webhook_url(settings.notify_webhook, environ)
    except NotDelivered as error:
        fix = "put the webhook's URL there, or leave out notify_webhook"
        given = f"notify_webhook = {settings.notify_webhook}"
        raise ConfigurationError([Violation(("notify_webhook",), str(error), fix, given)]) from None
