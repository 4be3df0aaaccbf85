"""Parses the settings for metrics and notifications.

Settings are logged, journaled, sent to every rank and written into batch scripts. A webhook's URL is a credential, so
no setting holds it: `notify_webhook` only names the file or the environment variable that does.
"""

import difflib
import ipaddress
import re
import unicodedata
from typing import cast

from .values import PathContext, Unusable, directory_of

EVENTS = (
    "started", "incident", "moved", "failover", "degraded", "stalled", "unresponsive", "healthy",
    "completed", "stopped", "failed",
)  # fmt: skip
"""The events that `notify_on` selects with `all`."""
CHECKPOINT = "checkpoint"
"""The event that `all` does not include."""

COMMAND_TIMEOUT_S = 30.0
LAST_CALLS_S = 30.0
"""After the end of a job, the calls of `notify_command` for its checkpoints may still begin for this long."""
CALLS_END_S = LAST_CALLS_S + COMMAND_TIMEOUT_S + 1.0
"""How much longer the controller of such a job may take to exit."""

FROM_VARIABLE = "env:"

_NO_URL = "must not contain a URL, because settings are logged and stored where other users can read them"


def webhook_source_of(name: str, given: object, context: PathContext) -> str | None:
    """Return `env:NAME` or an absolute path, or None if `given` is neither. Raises Unusable for a URL."""
    fix = "save the URL in a file that only you can read and give its path, or export the URL and write"
    if isinstance(given, str) and given.startswith(FROM_VARIABLE):
        if re.fullmatch(r"env:[A-Za-z_]\w*", given, re.ASCII):
            return given
        raise Unusable(f"{name} must name one variable after env:", fix, "env:SLACK_WEBHOOK_URL")
    # `$URL` is refused too, before a message could quote its value as a path.
    values = (context.variables.get(variable, "") for variable in re.findall(r"\$\{?(\w+)", str(given)))
    if any(":/" in text for text in (str(given), *values)):
        raise Unusable(f"{name} {_NO_URL}", fix, "env:SLACK_WEBHOOK_URL")
    return directory_of(name, given, context)


def command_of(name: str, given: object) -> str | None:
    """Return a shell command of one line, or None. Raises Unusable if it has a URL or a control character."""
    if not isinstance(given, str) or not given.strip():
        return None
    if re.search(r"https?://", given, re.IGNORECASE):
        raise Unusable(f"{name} {_NO_URL}", "move the command into a script, or use an environment variable in it")
    if found := next((each for each in given if unicodedata.category(each) in ("Cc", "Cs", "Zl", "Zp")), None):
        rule = f"{name} must be one line without control characters, but contains {found!a}"
        raise Unusable(rule, "remove that character, or move the command into a script")
    return given.strip()


def address_of(given: object) -> str | None:
    """Return an IPv4 or IPv6 address in its normal form, or None."""
    try:
        return str(ipaddress.ip_address(given.strip().strip("[]"))) if isinstance(given, str) else None
    except ValueError:
        return None


def events_of(name: str, given: object) -> str | None:
    """Normalize `all`, a comma-separated string or a TOML list of events. Raises Unusable for an unknown event."""
    items = given.split(",") if isinstance(given, str) else cast("list[object]", given) if type(given) is list else []
    names = [str(item).strip().lower() for item in items]
    for unknown in (each for each in names if each not in ("all", *EVENTS, CHECKPOINT)):
        meant = difflib.get_close_matches(unknown[:100], (*EVENTS, CHECKPOINT), n=1) or [
            "incident",
            "stalled",
            "failed",
        ]
        raise Unusable(f"{name} must be all, or a list of {', '.join(EVENTS)}, {CHECKPOINT}", example=",".join(meant))
    if "all" in names:
        names = [each for each in ("all", CHECKPOINT) if each in names]
    return ",".join(dict.fromkeys(names)) or None
