"""Numbers and texts in messages for people."""

import re
import signal
import unicodedata
from collections.abc import Iterable

ELLIPSIS = "..."

USER_TEXT_LIMIT = 2000
"""The maximum length of user-supplied text, such as an exception's message, when a log message quotes it.

The limit only guards against huge values. The log messages themselves are never truncated.
"""


def counted(number: int, word: str) -> str:
    """`1 rank`, `3 ranks`."""
    return f"{number} {plural(number, word)}"


def plural(number: int, word: str) -> str:
    """`rank` of one, `ranks` of any other number."""
    return word if number == 1 else f"{word}s"


def size(nbytes: int) -> str:
    """`1.2 GB`: a number of bytes in three digits at most, in powers of 1,000."""
    if nbytes < 1000:
        return f"{nbytes} B"
    amount, units = nbytes / 1000, iter(("kB", "MB", "GB", "TB"))
    unit = next(units)
    while amount >= 999.5 and unit != "TB":
        amount, unit = amount / 1000, next(units)
    return f"{amount:.{0 if amount >= 99.95 else 1}f} {unit}"


def lasting(seconds: float) -> str:
    """`0.8 s`, `41 s`, `12 min`, `3.5 h`."""
    if seconds < 100:
        return f"{seconds:.1f} s" if seconds < 9.95 else f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 6000 else f"{seconds / 3600:.1f} h"


def spans(numbers: Iterable[int]) -> list[tuple[int, int]]:
    """Numbers in ascending order as runs without a gap, each with its first and last: 0, 1, 2, 7 are (0, 2), (7, 7)."""
    found: list[tuple[int, int]] = []
    for number in numbers:
        if found and number == found[-1][1] + 1:
            found[-1] = (found[-1][0], number)
        else:
            found.append((number, number))
    return found


def signal_name(number: int) -> str:
    """`SIGKILL`; `signal 40` of one that has no name."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


def clean(text: str) -> str:
    """`text` as UTF-8 can express it: lone surrogates (a file name that is not UTF-8) become escapes (`\\udcff`)."""
    return text.encode("utf-8", "backslashreplace").decode("utf-8")


def clip(text: str, limit: int) -> str:
    """`text` in at most `limit` characters: head and tail are kept, and a mark between them says how much was cut."""
    if len(text) <= limit:
        return text
    mark = f"\n... [{len(text) - limit} characters cut] ...\n"
    head = (limit - len(mark)) // 4
    return text[:head] + mark + text[-(limit - len(mark) - head) :]


def shortened(text: str, limit: int) -> str:
    """The first line of `text` in at most `limit` columns; `...` at its end if anything was cut.

    A number stays whole or goes: `step 10...` would be read as step 10.
    """
    line, _, rest = text.strip().partition("\n")
    if columns(line) <= limit and not rest:
        return line
    kept = line
    while columns(kept) > limit - len(ELLIPSIS):
        kept = kept[: min(limit, len(kept) - 1)]
    if re.match(r"[.,]?\d", line[len(kept) :]):
        kept = kept.rstrip("0123456789.,")
    return kept.rstrip() + ELLIPSIS


def columns(text: str) -> int:
    """How wide `text` is on a terminal, at most: letters of East Asia and most emoji take two columns."""
    if text.isascii():
        return len(text)
    return sum(2 if unicodedata.east_asian_width(character) in "WF" else 1 for character in text)
