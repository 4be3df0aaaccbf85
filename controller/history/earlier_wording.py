"""Derives the fields that the histories of earlier releases lack from the wording of their messages.

The texts here are stored data, so they stay as they are when a message is reworded. They never apply to a file whose
header has `has_typed_fields`, because a user's exception may contain the same words.
"""

from msgspec.structs import replace

from .records import HistoryRecord, LoggedLine, RoundFailed

_DYING = "the process has died; its signal or exit code is not known yet"
_STOPPED = "is stopped (SIGSTOP, or a debugger)"
_BUSY = ("skipped: both buffers are in use", "skipped: its only buffer is in use")


def with_typed_fields(record: HistoryRecord) -> HistoryRecord:
    """Return the record of an earlier release with the fields that the model and the views read."""
    match record:
        case RoundFailed():
            return replace(record, was_stopped=_STOPPED in record.hang, awaits_exit=record.cause.message == _DYING)
        case LoggedLine(event="save_failed"):
            is_busy = any(text in record.text for text in _BUSY)
            return replace(record, fields={**record.fields, "busy": is_busy})
        case LoggedLine(event="chaos"):
            obstacle = record.text.partition("did not strike: ")[2]
            return replace(record, fields={**record.fields, "cause": obstacle})
        case LoggedLine(event="ending"):
            reason = record.text.partition(": ")[2].partition("\n")[0]
            return replace(record, fields={**record.fields, "reason": reason})
        case _:
            return record
