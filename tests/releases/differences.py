"""The outcomes that are meant to differ from those of the latest release, and the rule by which two are compared."""

from typing import NamedTuple


class Intended(NamedTuple):
    """One change of perdure's behaviour.

    Attributes:
        rows: For each row that shows the change, the keys of its outcome that differ, with the checkout's values.
    """

    reason: str
    rows: dict[str, dict[str, list]]


INTENDED: tuple[Intended, ...] = ()


def problems(name, released, current, intended=INTENDED):
    """Return a line for each difference that is not intended, and for each intended one that does not occur."""
    expected = {}
    for change in intended:
        expected |= change.rows.get(name, {})
    lines = []
    for key, value in current.items():
        both = f"{name}: {key} is {released[key]} with the release, and {value} with the checkout"
        if key not in expected:
            if value != released[key]:
                lines.append(both)
        elif value == released[key]:
            lines.append(f"{both}, so the listed difference does not occur")
        elif value != expected[key]:
            lines.append(f"{both}, but {expected[key]} is listed")
    return lines
