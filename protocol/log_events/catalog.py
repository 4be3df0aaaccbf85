"""All declared log events. Only these can be logged."""

from . import blame, checkpoints, faults, job, processes
from .base import LogEvent

SUBJECTS = {
    "The job": job,
    "Faults": faults,
    "Root causes": blame,
    "Checkpoints": checkpoints,
    "Controller and agents": processes,
}
"""The modules that declare events, by their heading in the log reference."""

DECLARED: dict[str, type[LogEvent]] = {
    kind.event_name(): kind
    for kind in LogEvent.__subclasses__()
    if any(kind.__module__ == module.__name__ for module in SUBJECTS.values())
}
"""The type of each event, by its name in the log."""


def check_declared(name: str) -> None:
    """Raise ValueError unless `name` is the name of a declared event."""
    if name not in DECLARED:
        raise ValueError(f"{name[:80]!r} is not a log event; declare it in protocol/log_events")
