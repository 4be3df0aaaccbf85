"""Formats tracebacks for the agent and the controller, whose event loops must not wait for a source file."""

import traceback

CHAIN_LIMIT = 10
"""How many exceptions of a chain are shown. A chain may be a cycle."""


def format_without_source(error: BaseException) -> str:
    """Return the traceback of `error` and its causes as Python prints it, but without the lines of code."""
    parts: list[str] = []
    current: BaseException | None = error
    while current is not None and len(parts) < CHAIN_LIMIT:
        parts.append(_format_one(current))
        if current.__suppress_context__:
            current = current.__cause__
        else:
            current = current.__context__
    return "\nThe above exception has led to the following one:\n\n".join(reversed(parts))


def _format_one(error: BaseException) -> str:
    lines = ["Traceback (most recent call last):"]
    for frame, number in traceback.walk_tb(error.__traceback__):
        lines.append(f'  File "{frame.f_code.co_filename}", line {number}, in {frame.f_code.co_name}')
    try:
        message = str(error)
    except Exception:
        message = "<exception str() failed>"
    lines.append(f"{type(error).__qualname__}: {message}")
    return "\n".join(lines) + "\n"
