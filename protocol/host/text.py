"""Formats numbers and text for log and error messages."""

import re
import shlex
import signal
import unicodedata
from collections.abc import Iterable, Sequence

from rich import filesize

ELLIPSIS = "..."

USER_TEXT_LIMIT = 2000
"""The maximum length of user-supplied text, such as an exception's message, when a log message quotes it.

The limit only guards against huge values. The log messages themselves are never truncated.
"""


def counted(number: int, word: str) -> str:
    """Format a count with its noun: `1 rank`, `3 ranks`."""
    return f"{number} {plural(number, word)}"


def plural(number: int, word: str) -> str:
    """Return `word`, with an `s` appended unless `number` is 1."""
    return word if number == 1 else f"{word}s"


def first_few(names: Sequence[str], limit: int) -> str:
    """Join at most `limit` names, and count the rest: `a, b and 3 more`."""
    return and_more(names[:limit], len(names) - limit)


def and_more(shown: Iterable[str], omitted: int) -> str:
    """Join the names that are `shown`, and add the number of `omitted` ones if it is positive."""
    text = ", ".join(shown)
    return f"{text} and {omitted} more" if omitted > 0 else text


def size(nbytes: int) -> str:
    """Format a byte count in decimal units, such as `1.2 GB`."""
    return filesize.decimal(nbytes)


def lasting(seconds: float) -> str:
    """Format a duration, such as `0.8 s`, `41 s`, `12 min` or `3.5 h`."""
    if seconds < 100:
        return f"{seconds:.1f} s" if seconds < 9.95 else f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 6000 else f"{seconds / 3600:.1f} h"


def spans(numbers: Iterable[int]) -> list[tuple[int, int]]:
    """Group ascending numbers into consecutive (first, last) ranges: 0, 1, 2, 7 gives (0, 2), (7, 7)."""
    found: list[tuple[int, int]] = []
    for number in numbers:
        if found and number == found[-1][1] + 1:
            found[-1] = (found[-1][0], number)
        else:
            found.append((number, number))
    return found


def signal_name(number: int) -> str:
    """Return a signal's name, such as `SIGKILL`, or `signal 40` if it has none."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


def clean(text: str) -> str:
    """Make `text` encodable as UTF-8 by escaping lone surrogates, which come from non-UTF-8 file names."""
    return text.encode("utf-8", "backslashreplace").decode("utf-8")


def printable(text: str) -> str:
    """Escape line breaks, terminal codes and all other unprintable characters."""
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode("ascii") for c in text)


def shell_word(text: str) -> str:
    """Quote `text` as one printable word for a command that the user pastes into a shell."""
    if text.isprintable():
        return shlex.quote(text)
    data = text.encode("utf-8", "surrogateescape")  # escaping for display would change the word, so bash unescapes it
    return "$'" + "".join(chr(b) if 32 <= b < 127 and b not in b"\\'" else f"\\x{b:02x}" for b in data) + "'"


def excerpt(text: str, limit: int = 200) -> str:
    """Return about `limit` characters of a user's `text` as one printable line. The middle of a longer text is cut.

    A web address is cut after its scheme, because it may be a credential, such as a webhook's. So is any other URL
    with a password or a query.
    """
    text = re.sub(r"(?i)(https?://)[^\s'\"]+", rf"\1{ELLIPSIS}", text)
    text = re.sub(r"(\w://)(?:[^\s'\"/]*:[^\s'\"]*@|[^\s'\"]*\?)[^\s'\"]*", rf"\1{ELLIPSIS}", text)
    return printable(text if len(text) <= limit else text[: limit * 3 // 4] + ELLIPSIS + text[-limit // 4 :])


def clip(text: str, limit: int) -> str:
    """Shorten `text` to `limit` characters by replacing its middle with a marker that gives the amount cut."""
    if len(text) <= limit:
        return text
    mark = f"\n... [{len(text) - limit} characters cut] ...\n"
    head = (limit - len(mark)) // 4
    return text[:head] + mark + text[-(limit - len(mark) - head) :]


def shortened(text: str, limit: int) -> str:
    """Return the first line of `text` in at most `limit` columns, ending in `...` if anything was cut.

    A number is never split, because `step 10...` would be misread as step 10.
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
    """Return an upper bound on the terminal width of `text`. East Asian characters and most emoji are two columns."""
    if text.isascii():
        return len(text)
    return sum(2 if unicodedata.east_asian_width(character) in "WF" else 1 for character in text)
