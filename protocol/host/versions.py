"""Versions of torch: how they are compared, and with which of them perdure was tested."""

import re
from functools import cache

TESTED_TORCH = ((2, 13), (2, 14), (2, 15))
"""2.13 and 2.15 with the whole suite, 2.14 with parts of it. A newer torch runs, too, and the log names it."""


@cache
def numbers(version: str) -> tuple[int, ...]:
    """The leading numbers of a version: 2.13.0+cpu -> (2, 13, 0)."""
    found = re.match(r"\d+(?:\.\d+)*", version)
    return tuple(int(part) for part in found[0].split(".")) if found else ()


def is_tested(torch: str) -> bool:
    return numbers(torch)[:2] in TESTED_TORCH
