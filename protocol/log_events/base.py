"""The base class of all log events."""

from typing import Any

import msgspec


class LogEvent(msgspec.Struct, frozen=True):
    """One line of the job's log. Subclasses add keyword-only fields; a field that is `UNSET` is not logged."""

    text: str
    """The message. Lines after the first, such as a traceback, go to the JSON key `detail`."""
    level: str = "info"
    """`debug`, `info`, `warning` or `error`."""
    rank: int | None = None
    slot: str | None = None
    host: str | None = None

    @classmethod
    def event_name(cls) -> str:
        return str(cls.__struct_config__.tag)

    @classmethod
    def field_names(cls) -> tuple[str, ...]:
        """Return the names of the fields that this event adds to those of every event."""
        return cls.__struct_fields__[len(LogEvent.__struct_fields__) :]

    def fields(self) -> dict[str, Any]:
        """Return the event's own keys for the JSON log."""
        return {name: value for name in self.field_names() if (value := getattr(self, name)) is not msgspec.UNSET}
