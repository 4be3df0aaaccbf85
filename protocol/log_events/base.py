"""The base class of all log events."""

from collections.abc import Mapping
from typing import Any, ClassVar

import msgspec

from ..faults import ExpiredTimeout


class LogEvent(msgspec.Struct, frozen=True):
    """One line of the job's log. Subclasses add keyword-only fields; a field that is `UNSET` is not logged."""

    text: str
    """The message. Lines after the first, such as a traceback, go to the JSON key `detail`."""
    level: str = "info"
    """`debug`, `info`, `warning` or `error`."""
    rank: int | None = None
    slot: str | None = None
    host: str | None = None
    brief: str | None = None
    """What the console shows in place of `text`. If this is empty, only the log files get the line."""
    timeout: ExpiredTimeout | None = None
    """The timeout that `text` reports. The log appends the advice for it."""

    shown_as: ClassVar[str] = ""
    """The event's name on the console and in `perdure.log`, if its released name means nothing to a newcomer."""
    is_routine: ClassVar[bool] = False
    """Whether the console leaves out the event's lines of level `info`, because they need no attention."""

    @classmethod
    def event_name(cls) -> str:
        return str(cls.__struct_config__.tag)

    @classmethod
    def console_name(cls, fields: Mapping[str, Any]) -> str:
        """Return the name under which the console and `perdure.log` show a line with these JSON `fields`."""
        return cls.shown_as or cls.event_name()

    @classmethod
    def is_on_console(cls, level: str) -> bool:
        """Whether the console shows the event's lines of `level`. The log files have all lines."""
        return level != "debug" and not (cls.is_routine and level == "info")

    @classmethod
    def field_names(cls) -> tuple[str, ...]:
        """Return the names of the fields that this event adds to those of every event."""
        return cls.__struct_fields__[len(LogEvent.__struct_fields__) :]

    def fields(self) -> dict[str, Any]:
        """Return the event's own keys for the JSON log."""
        return {name: value for name in self.field_names() if (value := getattr(self, name)) is not msgspec.UNSET}
