"""`settings.json` in the run directory: the settings that `perdure set` has changed, for the job's later attempts."""

from pathlib import Path

import msgspec

from ..config.changeable import refusal_of
from ..config.given_sections import DEFAULT_LIMITS, SECTIONS, as_fields
from ..config.knobs import Value, limits_of, parse, written_limits
from ..config.rules import UnreadableConfiguration, Violation
from ..host.limited_reads import read_limited
from ..settings import KNOBS
from .versions import decode_versioned, encode_readable

NAME = "settings.json"


class ChangedSetting(msgspec.Struct, frozen=True):
    """An operator's value of a setting. It applies as long as the launcher has the value that it `replaces`.

    is_edit: `perdure reload` has taken the value from a settings file. A launch that reads that file again drops it.
    """

    value: Value
    replaces: Value
    is_edit: bool = False


class _Entry(msgspec.Struct, frozen=True, omit_defaults=True):
    """A `ChangedSetting` with its values written as on the command line."""

    value: str
    replaces: str
    is_edit: bool = False


class _Content(msgspec.Struct, frozen=True):
    settings: dict[str, _Entry]
    version: int = 1
    has_default_sections: bool = True
    """The value of `rank_section_timeouts` also lists sections that were not given, as up to release 0.5.0."""


def encode_changed(changed: dict[str, ChangedSetting]) -> bytes:
    def entry(name: str) -> _Entry:
        change = changed[name]
        return _Entry(KNOBS[name].text_of(change.value), KNOBS[name].text_of(change.replaces), change.is_edit)

    return encode_readable(_Content({name: entry(name) for name in changed}, has_default_sections=False))


def read_changed(run_dir: Path) -> dict[str, ChangedSetting]:
    """Return the changed settings of the job in `run_dir`. Raises UnreadableConfiguration."""
    path = run_dir / NAME
    try:
        content = decode_versioned(read_limited(path), _Content, path)
        changed = {name: _parsed(name, entry) for name, entry in content.settings.items()}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, msgspec.MsgspecError) as error:
        rule = f"the settings that `perdure set` has changed cannot be read ({error})"
        fix = "repair the file, or delete it and pass those settings to the launcher"
        raise UnreadableConfiguration([Violation((), rule, fix, str(path))]) from None
    if content.has_default_sections and SECTIONS in changed:
        changed[SECTIONS] = _without_default_sections(changed[SECTIONS])
    return changed


def _without_default_sections(change: ChangedSetting) -> ChangedSetting:
    """Leave out the sections with their default timeouts, which the release that wrote them took as not given."""
    limits = limits_of(str(change.value))
    given = {name: limit for name, limit in limits.items() if limit != DEFAULT_LIMITS.get(name)}
    if not given:
        # The operator has returned to the defaults. A value needs one section, and this one changes nothing.
        given = {"checkpointing": DEFAULT_LIMITS["checkpointing"]}
    return ChangedSetting(written_limits(given), change.replaces)


def _parsed(name: str, entry: _Entry) -> ChangedSetting:
    if refusal := refusal_of(name):
        raise ValueError(refusal)
    launched = as_fields({name: parse(KNOBS[name], entry.replaces)})
    return ChangedSetting(parse(KNOBS[name], entry.value), launched[name], entry.is_edit)
