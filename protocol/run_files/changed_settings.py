"""`settings.json` in the run directory: the settings that `perdure set` has changed, for the job's later attempts."""

from pathlib import Path

import msgspec

from ..config.changeable import refusal_of
from ..config.knobs import Value, parse
from ..config.rules import UnreadableConfiguration, Violation
from ..settings import KNOBS
from .versions import decode_versioned, encode_readable

NAME = "settings.json"


class ChangedSetting(msgspec.Struct, frozen=True):
    """An operator's value of a setting. It applies as long as the launcher has the value that it `replaces`."""

    value: Value
    replaces: Value


class _Entry(msgspec.Struct, frozen=True):
    """A `ChangedSetting` with its values written as on the command line."""

    value: str
    replaces: str


class _Content(msgspec.Struct, frozen=True):
    settings: dict[str, _Entry]
    version: int = 1


def encode_changed(changed: dict[str, ChangedSetting]) -> bytes:
    def entry(name: str) -> _Entry:
        return _Entry(*map(KNOBS[name].text_of, (changed[name].value, changed[name].replaces)))

    return encode_readable(_Content({name: entry(name) for name in changed}))


def read_changed(run_dir: Path) -> dict[str, ChangedSetting]:
    """Return the changed settings of the job in `run_dir`. Raises UnreadableConfiguration."""
    path = run_dir / NAME
    try:
        entries = decode_versioned(path.read_bytes(), _Content, path).settings
        return {name: _parsed(name, entry) for name, entry in entries.items()}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, msgspec.MsgspecError) as error:
        rule = f"the settings that `perdure set` has changed cannot be read ({error})"
        fix = "repair the file, or delete it and pass those settings to the launcher"
        raise UnreadableConfiguration([Violation((), rule, fix, str(path))]) from None


def _parsed(name: str, entry: _Entry) -> ChangedSetting:
    if refusal := refusal_of(name):
        raise ValueError(refusal)
    return ChangedSetting(parse(KNOBS[name], entry.value), parse(KNOBS[name], entry.replaces))
