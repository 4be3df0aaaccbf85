"""Version numbers, and the versions of torch and Python with which perdure was tested."""

import re
from functools import cache

TESTED_TORCH = ((2, 13), (2, 14), (2, 15), (2, 16))
"""Other versions run, but log a warning and have their checkpoint format checked at the first save."""
TESTED_PYTHON = ((3, 12), (3, 13), (3, 14), (3, 15))


@cache
def numbers(version: str) -> tuple[int, ...]:
    """Return the leading numbers of a version: 2.13.0+cpu gives (2, 13, 0)."""
    found = re.match(r"\d+(?:\.\d+)*", version)
    return tuple(int(part) for part in found[0].split(".")) if found else ()


def untested_torch(version: str) -> str:
    """Return a warning if perdure was not tested with this version of torch, else an empty string."""
    return _untested("torch", version, TESTED_TORCH)


def untested_python(version: str) -> str:
    """Return a warning if perdure was not tested with this version of Python, else an empty string."""
    return _untested("Python", version, TESTED_PYTHON)


def _untested(name: str, version: str, tested: tuple[tuple[int, int], ...]) -> str:
    if not version or numbers(version)[:2] in tested:
        return ""
    oldest, newest = (".".join(map(str, each)) for each in (tested[0], tested[-1]))
    return f"perdure was tested with {name} {oldest} to {newest}, and not with {name} {version}"
