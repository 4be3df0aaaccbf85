"""Describes a setting (`Knob`) and parses its value from text or TOML.

Values are never coerced: a wrong type, a zero timeout or a misspelled name is an error that suggests a fix. `off` (or
`none` or `null`) is accepted only by settings that can be disabled.
"""

import math
import re
from collections.abc import Mapping
from enum import Enum
from functools import cache
from types import MappingProxyType
from typing import Any, cast, get_args

import msgspec

from ..host.urls import URL_RULE, url_fix

Value = str | int | float | bool | None

OFF = math.inf
"""The value of a disabled timeout. No duration exceeds it, so comparisons need no special case."""


class KnobKind(Enum):
    """The type of a setting's value. Each enum value is the description used in error messages."""

    DURATION = "a duration: a number of seconds, or a string such as 90s, 2m, 500ms or 1.5h"
    COUNT = "a whole number"
    FLAG = "true or false"
    CHOICE = "one of a few words"
    FOLDER = "an absolute path, because agents may have different working directories"
    MODULES = "a comma-separated list of modules, or auto"
    LIMITS = "a duration for each section name, such as step=90s,setup=10m"
    SHARE = "a number between 0 and 1"


class Knob(msgspec.Struct, frozen=True):
    """The metadata of a setting, attached to its field in `Settings`.

    Attributes:
        meaning: The help text, for `--help` and the manual.
        group: The heading of the group that starts with this setting.
        off: What the value `off` does; empty if `off` is not allowed.
        zero: Whether zero is allowed.
        less_than: Settings that must be larger than this one, each with the reason.
        needs: Settings without which this one has no effect, each with the reason. `a or b` requires either.
        foreign: Values that other frameworks use for this setting, each with the advice to show.
        kind: Declared only for `str` fields; otherwise derived from the field's type.
        name, default, choices: Filled in from the field by `knobs_of`. A number may also have choices, such as `auto`.
    """

    meaning: str
    group: str = ""
    off: str = ""
    zero: bool = False
    less_than: Mapping[str, str] = {}
    needs: Mapping[str, str] = {}
    foreign: Mapping[str, str] = {}
    kind: KnobKind = KnobKind.CHOICE
    name: str = ""
    default: Value = None
    choices: tuple[str, ...] = ()

    @property
    def flag(self) -> str:
        return "--" + self.name.replace("_", "-")

    @property
    def variable(self) -> str:
        return "PERDURE_" + self.name.upper()


def knobs_of(settings: type[msgspec.Struct]) -> dict[str, Knob]:
    """Return the metadata of each setting that is a field of `settings`, by name, with derived attributes set."""
    knobs: dict[str, Knob] = {}
    group = ""
    for field in msgspec.structs.fields(settings):
        declared: tuple[Any, Knob] = get_args(field.type)
        allowed, knob = get_args(declared[0]) or declared[:1], declared[1]
        group = knob.group or group
        kind = {bool: KnobKind.FLAG, int: KnobKind.COUNT, float: KnobKind.DURATION}.get(allowed[0], knob.kind)
        words = tuple(word for each in allowed for word in get_args(each))
        choices = allowed if kind is KnobKind.CHOICE else words
        knobs[field.name] = msgspec.structs.replace(
            knob, name=field.name, default=field.default, group=group, kind=kind, choices=choices
        )
    return knobs


OFF_WORDS = frozenset({"off", "none", "null"})
FLAG_WORDS = {"true": True, "yes": True, "on": True, "1": True, "false": False, "no": False, "off": False, "0": False}
UNITS = {"ms": 0.001, "s": 1.0, "m": 60.0, "min": 60.0, "h": 3600.0}
DURATION = re.compile(r"\s*([+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?)\s*([a-zA-Z]*)\s*")


class Unusable(ValueError):
    """A value is invalid for its setting. `rule` states what is allowed, and `fix` what to write instead."""

    def __init__(self, rule: str, fix: str) -> None:
        super().__init__(f"{rule}; {fix}")
        self.rule = rule
        self.fix = fix


def parse(knob: Knob, given: object, *, text: bool) -> Value:
    """Parse `given` as a value of the setting `knob`, or raise Unusable.

    `text` is True for the environment and the command line, where every value is a string. In TOML, integers and
    booleans must have their native type.
    """
    try:
        if isinstance(given, str) and given.strip().lower() in OFF_WORDS and knob.kind is not KnobKind.FLAG:
            return off_value(knob)
        value = value_of(knob, given, text=text)
        if value is None:
            kinds = (*([] if knob.kind is KnobKind.CHOICE else [knob.kind.value]), *knob.choices)
            kind = " or ".join(kinds)
            raise Unusable(f"{knob.name} must be {kind}", EXAMPLES[knob.kind].format(knob.name, show(knob.default)))
        if knob.kind in (KnobKind.DURATION, KnobKind.COUNT) and value not in knob.choices:
            check_minimum(knob, value)
        return value
    except Unusable as error:
        known = knob.foreign.get(str(given).strip().lower())
        if known is None:
            raise
        raise Unusable(error.rule, known) from error


EXAMPLES = {
    KnobKind.DURATION: 'write for example {} = "90s"',
    KnobKind.COUNT: "write for example {} = 8",
    KnobKind.FLAG: "write {} = true, or false, without quotes",
    KnobKind.CHOICE: "write {} = {}",
    KnobKind.FOLDER: 'write a path that starts with "/"',
    KnobKind.MODULES: 'write for example {} = "transformers,datasets"',
    KnobKind.SHARE: "write for example {} = {}",
    KnobKind.LIMITS: 'write for example {} = "step=90s,setup=10m", or in the file {{ step = 90, setup = "10m" }}',
}


def off_value(knob: Knob) -> Value:
    if knob.off:
        return OFF if knob.kind is KnobKind.DURATION else None
    if knob.zero and knob.kind is KnobKind.COUNT:
        raise Unusable(f"{knob.name} must be {knob.kind.value}", f"write {knob.name} = 0")
    why = "every wait needs a timeout" if knob.kind is KnobKind.DURATION else "it always needs a value"
    raise Unusable(
        f"{knob.name} cannot be off: {why}", f"give a value, or leave it out for the default, {show(knob.default)}"
    )


def value_of(knob: Knob, given: object, *, text: bool) -> Value:
    """Convert `given` to the type of the setting `knob`, or return None if that is impossible."""
    word = given.strip().lower() if isinstance(given, str) else ""
    match knob.kind:
        case KnobKind.DURATION:
            return seconds_of(given)
        case KnobKind.COUNT:
            if word in knob.choices:
                return word
            number = int(word) if text and re.fullmatch(r"[+-]?\d{1,12}", word) else given
            return number if isinstance(number, int) and not isinstance(number, bool) else None
        case KnobKind.FLAG:
            flag = FLAG_WORDS.get(word) if text and isinstance(given, str) else given
            return flag if isinstance(flag, bool) else None
        case KnobKind.CHOICE:
            return given if isinstance(given, str) and given in knob.choices else None
        case KnobKind.FOLDER:
            return directory_of(given)
        case KnobKind.MODULES:
            return modules_of(knob, given)
        case KnobKind.LIMITS:
            return changed_limits(knob, given)
        case KnobKind.SHARE:
            return share_of(given)


def directory_of(given: object) -> str | None:
    """Return `given` if it is an absolute path, else None. Raises Unusable for a URL."""
    if not isinstance(given, str):
        return None
    if fix := url_fix(given):
        raise Unusable(URL_RULE, fix)
    return given if given.startswith("/") and "\0" not in given else None


def seconds_of(given: object) -> float | None:
    seconds = math.nan
    if isinstance(given, int | float) and not isinstance(given, bool):
        seconds = float(given)
    elif isinstance(given, str) and (found := DURATION.fullmatch(given)):
        seconds = float(found[1]) * UNITS.get(found[2].lower() or "s", math.nan)
    return seconds if math.isfinite(seconds) else None


def share_of(given: object) -> str | None:
    """Return a fraction in (0, 1) as text, or None. Text is used because float settings are durations."""
    try:
        share = float(given) if isinstance(given, int | float | str) and not isinstance(given, bool) else math.nan
    except ValueError:
        return None
    return f"{share:g}" if 0 < share < 1 else None


def modules_of(knob: Knob, given: object) -> str | None:
    """Normalize a comma-separated string or a TOML list of module names; return None if it is invalid."""
    words: list[object] = [*given.split(",")] if isinstance(given, str) else [*given] if isinstance(given, list) else []  # pyright: ignore[reportUnknownArgumentType]
    names = [word.strip() if isinstance(word, str) else "" for word in words]
    if not names or not all(part.isidentifier() for name in names for part in name.split(".")):
        return None
    if "auto" in names and len(names) > 1:
        raise Unusable(
            f"{knob.name} must be auto or module names, not both", f"leave out auto, or write {knob.name} = auto"
        )
    return ",".join(dict.fromkeys(names))


MAX_SECTIONS = 16
"""Maximum number of sections with a timeout, limited by the size of a rank's heartbeat page."""
LIMIT_NAME_BYTES = 24
LIMIT_NAME = re.compile(rf"[A-Za-z][\w.-]{{,{LIMIT_NAME_BYTES - 1}}}", re.ASCII)


@cache
def limits_of(text: str) -> Mapping[str, float]:
    """Parse normalized text such as `step=90,setup=off` into timeouts in seconds, by section name."""
    pairs = (pair.partition("=") for pair in text.split(","))
    return MappingProxyType({name: OFF if limit == "off" else float(limit) for name, _, limit in pairs})


def changed_limits(knob: Knob, given: object) -> str | None:
    """Merge the given section timeouts into the defaults; return None if they are invalid."""
    if isinstance(given, str):
        pairs = [pair.partition("=") for pair in given.split(",")]
        given = {name.strip(): limit.strip() for name, _, limit in pairs}
    if not isinstance(given, dict) or not given:
        return None
    limits = dict(limits_of(str(knob.default)))
    for name, limit in sorted(cast("dict[object, object]", given).items(), key=str):
        seconds = OFF if isinstance(limit, str) and limit.lower() in OFF_WORDS else seconds_of(limit)
        if not isinstance(name, str) or not LIMIT_NAME.fullmatch(name) or seconds is None or seconds <= 0:
            return None
        limits[name] = seconds
    if len(limits) > MAX_SECTIONS:
        rule = f"{knob.name} allows at most {MAX_SECTIONS} names, including {', '.join(limits_of(str(knob.default)))}"
        raise Unusable(rule, "use one name for similar sections")
    return written_limits(limits)


def written_limits(limits: Mapping[str, float]) -> str:
    """Format section timeouts as text such as `step=90,setup=off`; the inverse of `limits_of`."""
    return ",".join(f"{name}={'off' if limit == OFF else f'{limit:g}'}" for name, limit in limits.items())


def check_minimum(knob: Knob, value: Value) -> None:
    assert isinstance(value, int | float)
    if value > 0 or (value == 0 and knob.zero):
        return
    fix = 'write "off" to disable it' if knob.off else f"leave it out for the default, {show(knob.default)}"
    if knob.kind is KnobKind.DURATION:
        raise Unusable(f"{knob.name} must be {'0 or more' if knob.zero else 'more than 0'} seconds", fix)
    raise Unusable(f"{knob.name} must be {0 if knob.zero else 1} or more", fix)


def show(value: object) -> str:
    """Format the value of a setting for display."""
    if value is None or value == OFF:
        return "off"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float):
        return f"{value:g} s"
    return str(value)
