"""Translates a path into the entries that perdure adds to a state to the name that the script has for that value."""

import re
from collections.abc import Mapping
from typing import Any

from ....checkpoint_io.format.names import described
from ...training.walk.record import change_behind

_OWN_ENTRY = re.compile(r"(^|\.)perdure(_changes|_epoch|_variables|_loop)?\.")
_OF_VARIABLES = ("perdure_epoch.", "perdure_variables.")
_BESIDE_RECORD = re.compile(r"\.(?:tensors|computed|changed)\.(?P<name>.+)#\d+")
"""The tensor of the attribute `model.bank` has a key such as `tensors.model.bank#0`."""
_IN_RECORD = re.compile(r"(?P<record>.+\.record(?:\.\d+)*)\.2\.(?P<number>\d+)\.2")
"""The data of an entry of `Record.objects`."""
_VARIABLE = re.compile(r"^[\w']+(?:\['([\w.]+)'\]|\.)")
"""A frame's variables are walked as a dict, so `best.loss` in the function `main` has the path `main['best'].loss`."""


def as_written(path: str, members: Mapping[str, Any]) -> str:
    """Return a phrase for the value at `path` in a state. members: the containers around that value, by path."""
    if not _OWN_ENTRY.search(path):
        return repr(path)
    name = _walked_name(path, members)
    if name is None:
        return f"a part of {describe_entry(path)}"
    if path.startswith(_OF_VARIABLES):
        variable = _VARIABLE.sub(r"\1", name)
        return f"the variable {variable!r}"
    return repr(name)


def describe_entry(name: str) -> str:
    """Return a phrase for a top-level entry of a state."""
    if not _OWN_ENTRY.search(f"{name}."):
        return repr(name)
    return described(name) or "the state outside the state dicts"


def _walked_name(path: str, members: Mapping[str, Any]) -> str | None:
    if beside := _BESIDE_RECORD.search(path):
        return beside["name"]
    inside = _IN_RECORD.fullmatch(path)
    if inside is None:
        return None
    change = change_behind(members[inside["record"]], int(inside["number"]))
    if change is None:
        return None
    if isinstance(change.key, str | int):
        return f"{change.path}.{change.key}"
    return change.path
