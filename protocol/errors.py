"""The base class of the exceptions that perdure raises to its users."""


class PerdureError(Exception):
    """Base class of perdure's own exceptions.

    Each subclass also derives from the built-in class that fits it, such as `RuntimeError` or `ValueError`.
    `RoundInterrupted` is not a `PerdureError`: like `KeyboardInterrupt`, it must pass through `except Exception`.
    """
