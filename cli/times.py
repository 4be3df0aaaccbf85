"""Parses a time in the past, as people type it: `7d`, `2 weeks ago`, `monday`, `Jan 4` or `2027-01-04 09:00`."""

import argparse
import re
import time
from contextlib import suppress
from datetime import date, datetime, timedelta
from datetime import time as time_of_day

from ..protocol.config.values import seconds_of
from ..protocol.host.text import excerpt

_WEEKDAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_DAY_S = 86_400.0
_LONG_TERM = re.compile(r"(\d+(?:\.\d+)?)\s*(?:(w|wks?|weeks?)|mo|months?)(?![a-z])\s*(.*)")
_CLOCK = re.compile(r"(.*?)\s*\b(\d{1,2}):(\d\d)(?::(\d\d))?")
_DATES = ("%Y-%m-%d", "%Y/%m/%d", "%d.%m.%Y", "%b %d %Y", "%B %d %Y", "%d %b %Y", "%d %B %Y")
_FORMS = "a duration such as 7d, 2w or 12h, or a day such as monday, 2027-01-04 or 'Jan 4 09:00'"


def past_time(text: str) -> float:
    """Return the Unix time that `text` means, as the type of an option."""
    now = time.time()
    at = parse_time(text, now)
    if at is None:
        raise argparse.ArgumentTypeError(f"`{excerpt(text)}` is not a time: write {_FORMS}")
    if at > now:
        raise argparse.ArgumentTypeError(f"`{excerpt(text)}` is in the future: write {_FORMS}")
    return at


def parse_time(text: str, now: float) -> float | None:
    """Return the Unix time that `text` means at `now`, or None. A time without a zone is local."""
    with suppress(ValueError, OverflowError):
        return max(datetime.fromisoformat(text.strip()).timestamp(), 0.0)
    words = " ".join(text.lower().replace(",", " ").split())
    with suppress(ValueError, OverflowError):
        if (moment := _moment(words, datetime.fromtimestamp(now))) is not None:
            return max(moment.timestamp(), 0.0)
    # Slurm's commands take `now-7days`.
    seconds = _duration_s(words.removeprefix("now").removeprefix("-").removesuffix(" ago").strip())
    return None if seconds is None else max(now - seconds, 0.0)


def _duration_s(words: str) -> float | None:
    if not words[-1:].isalpha():
        return None  # `7` may be days or seconds
    term = _LONG_TERM.fullmatch(words)
    if term is None:
        return seconds_of(words)
    rest_s = _duration_s(term[3]) if term[3] else 0.0
    days = 7 if term[2] else 30
    return None if rest_s is None else float(term[1]) * days * _DAY_S + rest_s


def _moment(words: str, now: datetime) -> datetime | None:
    """Return the time for a day, a time of day, or both. Raises ValueError for an impossible one."""
    clock = time_of_day()
    if found := _CLOCK.fullmatch(words):
        words = found[1]
        clock = time_of_day(int(found[2]), int(found[3]), int(found[4] or 0))
        words = words or ("today" if clock <= now.time() else "yesterday")
    day = _day(words, now.date())
    return None if day is None else datetime.combine(day, clock)


def _day(words: str, today: date) -> date | None:
    """Return the latest day that fits `words`."""
    if words in ("today", "yesterday"):
        return today - timedelta(days=words == "yesterday")
    for number, name in enumerate(_WEEKDAYS):
        if words in (name, name[:3]):
            return today - timedelta(days=(today.weekday() - number) % 7)
        if words == f"last {name}":
            return today - timedelta(days=(today.weekday() - number) % 7 or 7)
    for form in _DATES:
        with suppress(ValueError):
            return datetime.strptime(words, form).date()
        for year in (today.year, today.year - 1):
            with suppress(ValueError):
                if (day := datetime.strptime(f"{words} {year}", form).date()) <= today:
                    return day
    return None
