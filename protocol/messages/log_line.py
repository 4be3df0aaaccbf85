"""A line for the job log, forwarded unchanged from any process to the controller."""

import msgspec


class LogLine(msgspec.Struct, frozen=True, tag="log_line", omit_defaults=True):
    """One log line. It is not acknowledged, because losing it does not affect the job."""

    event: str
    """A one-word event name for programs, such as `rank`, `depot` or `link`."""
    text: str
    level: str = "info"
    """`debug`, `info`, `warning` or `error`."""
    slot: str = ""
    """The slot that the line concerns; empty if none."""
    once: bool = False
    """Log only the first copy, because every rank may send the same line."""
