"""The base class of the exceptions that perdure raises to its users."""

_PERMANENT = "_perdure_is_permanent"
_OTHER_CHECKPOINT = "_perdure_can_read_other_checkpoint"


class PerdureError(Exception):
    """Base class of perdure's own exceptions.

    Each subclass also derives from the built-in class that fits it, such as `RuntimeError` or `ValueError`.
    `RoundInterrupted` is not a `PerdureError`: like `KeyboardInterrupt`, it must pass through `except Exception`.
    """


def deliberate[E: BaseException](error: E) -> E:
    """Mark an error of a built-in class, so that it does not count as the failure of an optional part."""
    vars(error)["is_deliberate"] = True
    return error


def is_deliberate(error: BaseException) -> bool:
    """Whether perdure has raised `error` on purpose. An internal class declares that with `is_deliberate = True`."""
    return isinstance(error, PerdureError) or getattr(error, "is_deliberate", False)


def permanent[E: BaseException](error: E) -> E:
    """Mark an error that no outage has caused, so that a retry is useless; see `Fault.is_permanent`."""
    vars(error)[_PERMANENT] = True
    return error


def is_permanent(error: BaseException) -> bool:
    return _PERMANENT in vars(error)


def note_other_checkpoint(error: BaseException, *, is_readable: bool | None) -> None:
    """Record in the error of a restore what `Fault.can_read_other_checkpoint` reports."""
    vars(error)[_OTHER_CHECKPOINT] = is_readable


def can_read_other_checkpoint(error: BaseException) -> bool | None:
    return vars(error).get(_OTHER_CHECKPOINT)
