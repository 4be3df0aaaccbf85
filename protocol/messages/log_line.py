"""A line for the job log, forwarded unchanged from any process to the controller."""

from typing import Self

import msgspec

from ..faults import ExpiredTimeout
from ..log_events.base import LogEvent
from ..log_events.catalog import check_declared


class LogLine(msgspec.Struct, frozen=True, tag="log_line", omit_defaults=True):
    """One log line, created with `LogLine.of`. It is not acknowledged, because losing it does not affect the job."""

    event: str
    """The name of a declared event, such as `rank`, `depot` or `link`."""
    text: str
    level: str = "info"
    """`debug`, `info`, `warning` or `error`."""
    slot: str = ""
    """The slot that the line concerns; empty if none."""
    once: bool = False
    """Log only the first copy, because every rank may send the same line."""
    timeout: ExpiredTimeout | None = None

    def __post_init__(self) -> None:
        check_declared(self.event)

    @classmethod
    def of(cls, event: LogEvent, *, once: bool = False) -> Self:
        """Return the message for `event`. Only its text, level, slot and timeout are sent."""
        return cls(event.event_name(), event.text, event.level, event.slot or "", once, event.timeout)
