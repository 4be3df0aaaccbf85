"""Expands and writes Slurm's host lists, such as `n[0-3,7],gpu[01-02]-ib`. Pure.

The size of a list is computed before any name is built, because a short text such as `n[0-9999999999]` would
otherwise exhaust the memory of the controller.
"""

import itertools
import math
import re
from collections.abc import Iterable

from .text import excerpt, spans

MAX_NAMES = 65_536
"""The most names that a list may stand for. Slurm has the same limit for one range."""
MAX_NAME_LENGTH = 255

_ITEM = re.compile(r"(?:[^\s,\[\]]|\[[^\[\]]*\])+|[\[\]]")
_RANGE = re.compile(r"([0-9]{1,18})(?:-([0-9]{1,18}))?")
_PLAIN_NAME = re.compile(r"\w[\w.-]*", re.ASCII)
_NUMBERED = re.compile(r"(.*?)([0-9]{1,9})")


class BadHostList(ValueError):
    """A text is no host list, or stands for too many names. The message gives the rule and the fix."""

    def __init__(self, text: str, why: str) -> None:
        super().__init__(f"`{excerpt(text)}` is not a usable host list: {why}")


def expand(text: str) -> list[str]:
    """Return the distinct names in the host list `text`, in order: `n[08-10],x` gives n08, n09, n10 and x.

    Commas or white space separate the items. An item may have several pairs of brackets. Raises BadHostList.
    """
    names: list[str] = []
    for item in _ITEM.findall(text):
        if item in ("[", "]"):
            raise BadHostList(text, "its brackets do not match; write for example n[0-3,7]")
        parts = re.split(r"\[(.*?)\]", item, flags=re.DOTALL)
        groups = [[_range(text, each) for each in group.split(",")] for group in parts[1::2]]
        longest = sum(map(len, parts[::2])) + sum(max(max(w, len(str(r[-1]))) for r, w in group) for group in groups)
        if longest > MAX_NAME_LENGTH:
            raise BadHostList(text, f"a name has at most {MAX_NAME_LENGTH} characters; separate names with commas")
        if len(names) + math.prod(sum(len(numbers) for numbers, _ in group) for group in groups) > MAX_NAMES:
            raise BadHostList(text, f"it stands for more than {MAX_NAMES} names; narrow its ranges")
        choices = [[part] for part in parts]
        choices[1::2] = [[f"{n:0{width}}" for numbers, width in group for n in numbers] for group in groups]
        names += map("".join, itertools.product(*choices))
    if not names:
        raise BadHostList(text, "it has no name; write for example n0,n1")
    return list(dict.fromkeys(names))


def _range(text: str, given: str) -> tuple[range, int]:
    """Return the numbers of a range such as `08-10`, and the width to which they are padded with zeros."""
    found = _RANGE.fullmatch(given.strip())
    if found is None or int(found[1]) > int(found[2] or found[1]):
        raise BadHostList(text, f"`{excerpt(given, 40)}` is no number or ascending range; write for example n[0-3,7]")
    return range(int(found[1]), int(found[2] or found[1]) + 1), len(found[1])


def is_plain_name(name: str) -> bool:
    """Whether `name` means only itself in a host list, an option's value and a shell."""
    return len(name) <= MAX_NAME_LENGTH and _PLAIN_NAME.fullmatch(name) is not None


def compress(names: Iterable[str]) -> str:
    """Return a sorted host list for plain `names`: n0, n1, n3 and x give `n[0-1,3],x`."""
    numbered: dict[tuple[str, int], list[int]] = {}
    for name in set(names):
        found = _NUMBERED.fullmatch(name)
        key = (found[1], len(found[2])) if found else (name, 0)
        numbered.setdefault(key, []).append(int(found[2]) if found else 0)
    items: list[str] = []
    for (prefix, width), numbers in sorted(numbered.items()):
        ranges = ("-".join(f"{n:0{width}}" for n in sorted(set(span))) for span in spans(sorted(numbers)))
        inside = ",".join(ranges) if width else ""
        items.append(f"{prefix}[{inside}]" if len(numbers) > 1 else prefix + inside)
    return ",".join(items)
