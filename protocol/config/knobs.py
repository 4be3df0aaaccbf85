"""What a knob is, and how it is written: how a text or a TOML value becomes its value.

A value is never bent into shape: a wrong type, a zero where time must pass and a misspelt name are errors that say what
to write instead. `off` (also `none`, `null`) is allowed only where doing without has a meaning.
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
"""The value of a time limit that is switched off: nothing takes longer, so comparisons need no special case."""


class KnobKind(Enum):
    """What a knob's value is."""

    DURATION = "a time: seconds as a number, or a text such as 90s, 2m, 500ms or 1.5h"
    COUNT = "a whole number"
    FLAG = "true or false"
    CHOICE = "one of a few words"
    FOLDER = "an absolute path of a folder, since agents run in different folders"
    MODULES = "names of modules, with commas between them, or auto"
    LIMITS = "a time for each name, such as step=90s,setup=10m"
    SHARE = "a number between 0 and 1"


class Knob(msgspec.Struct, frozen=True):
    """What is declared of a knob beside its field's name, type and default.

    meaning: what it does, for `--help` and docs/configuration.md.
    group: heading of the group that begins with this knob.
    off: what the value `off` means; empty: `off` is no value of this knob.
    zero: zero is a value of this time or number.
    less_than: other knobs that must have a larger value, each with the reason.
    needs: other knobs without which this one has no effect (`a or b`: without both), each with the reason.
    foreign: values that other frameworks know under this name, each with what to write here instead.
    kind: only a field whose type is `str` says it; that of others follows from the type.

    name, default, choices: those of the field; `knobs_of` fills them in. A number may have choices, too: words that
        stand for one which the job finds itself.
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
    """The knobs that the fields of `settings` declare, by name: each complete, with its group."""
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
    """A value that a knob does not allow. rule: what is allowed. fix: what to write."""

    def __init__(self, rule: str, fix: str) -> None:
        super().__init__(f"{rule}; {fix}")
        self.rule = rule
        self.fix = fix


def parse(knob: Knob, given: object, *, text: bool) -> Value:
    """The value of `knob` that `given` stands for.

    text: it comes from the environment or the command line, where all is text; from a file a number must be a number.
        Raises Unusable.
    """
    try:
        if isinstance(given, str) and given.strip().lower() in OFF_WORDS and knob.kind is not KnobKind.FLAG:
            return off_value(knob)
        value = value_of(knob, given, text=text)
        if value is None:
            kinds = (*([] if knob.kind is KnobKind.CHOICE else [knob.kind.value]), *knob.choices)
            kind = " or ".join(kinds)
            raise Unusable(f"{knob.name} is {kind}", EXAMPLES[knob.kind].format(knob.name, show(knob.default)))
        if knob.kind in (KnobKind.DURATION, KnobKind.COUNT) and value not in knob.choices:
            check_least(knob, value)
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
    KnobKind.FOLDER: 'write it from "/" on',
    KnobKind.MODULES: 'write for example {} = "transformers,datasets"',
    KnobKind.SHARE: "write for example {} = {}",
    KnobKind.LIMITS: 'write for example {} = "step=90s,setup=10m", or in the file {{ step = 90, setup = "10m" }}',
}


def off_value(knob: Knob) -> Value:
    if knob.off:
        return OFF if knob.kind is KnobKind.DURATION else None
    if knob.zero and knob.kind is KnobKind.COUNT:
        raise Unusable(f"{knob.name} is {knob.kind.value}", f"write {knob.name} = 0")
    why = "every wait has an end" if knob.kind is KnobKind.DURATION else "there is no doing without it"
    raise Unusable(f"{knob.name} cannot be off: {why}", f"give a value, or leave it out for {show(knob.default)}")


def value_of(knob: Knob, given: object, *, text: bool) -> Value:
    """`given` as a value of the knob's kind, None if it is none."""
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
    """The number as a text, which `float` reads: a float is a time."""
    try:
        share = float(given) if isinstance(given, int | float | str) and not isinstance(given, bool) else math.nan
    except ValueError:
        return None
    return f"{share:g}" if 0 < share < 1 else None


def modules_of(knob: Knob, given: object) -> str | None:
    """The names with commas between them; in a file a list is allowed, too."""
    words: list[object] = [*given.split(",")] if isinstance(given, str) else [*given] if isinstance(given, list) else []  # pyright: ignore[reportUnknownArgumentType]
    names = [word.strip() if isinstance(word, str) else "" for word in words]
    if not names or not all(part.isidentifier() for name in names for part in name.split(".")):
        return None
    if "auto" in names and len(names) > 1:
        raise Unusable(f"{knob.name} is auto or names, not both", f"leave out auto, or write {knob.name} = auto")
    return ",".join(dict.fromkeys(names))


LIMITS_MOST = 16
"""Names with a limit: the beat page of a rank has room for so many."""
LIMIT_NAME_BYTES = 24
LIMIT_NAME = re.compile(rf"[A-Za-z][\w.-]{{,{LIMIT_NAME_BYTES - 1}}}", re.ASCII)


@cache
def limits_of(text: str) -> Mapping[str, float]:
    """The times, in seconds, that the value of a knob of the kind LIMITS stands for, by name."""
    pairs = (pair.partition("=") for pair in text.split(","))
    return MappingProxyType({name: OFF if limit == "off" else float(limit) for name, _, limit in pairs})


def changed_limits(knob: Knob, given: object) -> str | None:
    """The default with the given limits in place of those of the same names, or beside them."""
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
    if len(limits) > LIMITS_MOST:
        rule = f"{knob.name} has at most {LIMITS_MOST} names, {', '.join(limits_of(str(knob.default)))} among them"
        raise Unusable(rule, "give one name to sections that do the same")
    return written_limits(limits)


def written_limits(limits: Mapping[str, float]) -> str:
    """The reverse of `limits_of`."""
    return ",".join(f"{name}={'off' if limit == OFF else f'{limit:g}'}" for name, limit in limits.items())


def check_least(knob: Knob, value: Value) -> None:
    assert isinstance(value, int | float)
    if value > 0 or (value == 0 and knob.zero):
        return
    fix = 'write "off" to do without it' if knob.off else f"leave it out for {show(knob.default)}"
    if knob.kind is KnobKind.DURATION:
        raise Unusable(f"{knob.name} is {'0 or more' if knob.zero else 'more than 0'} seconds", fix)
    raise Unusable(f"{knob.name} is {0 if knob.zero else 1} or more", fix)


def show(value: object) -> str:
    """A value as a person writes it."""
    if value is None or value == OFF:
        return "off"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float):
        return f"{value:g} s"
    return str(value)
