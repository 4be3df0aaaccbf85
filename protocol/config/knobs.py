"""Describes a setting (`Knob`) and parses its value from text or TOML.

Every source accepts the same spellings. An invalid or ambiguous value is an error that suggests a valid one. `off` (or
`none` or `null`) is accepted only by settings that can be disabled.
"""

import difflib
import math
import re
from collections.abc import Mapping
from enum import Enum, auto
from functools import cache
from types import MappingProxyType
from typing import Annotated, Any, cast, get_args, get_origin

import msgspec
from msgspec.structs import replace

from .monitoring import address_of, command_of, events_of, webhook_source_of
from .values import PathContext, directory_of, number_of, refuse_ambiguous_duration, whole_number_of
from .values import Unusable as Unusable
from .values import seconds_of as seconds_of

Value = str | int | float | bool | None

OFF = math.inf
"""The value of a disabled timeout. No duration exceeds it, so comparisons need no special case."""


class KnobKind(Enum):
    """The type of a setting's value. Each enum value is the description used in error messages."""

    DURATION = "a duration: a number of seconds, or a string such as 90s, 1h30m or 00:30:00"
    COUNT = "a whole number"
    FLAG = "true or false"
    CHOICE = "one of a few words"
    DIRECTORY = "the path of a directory"
    MODULES = "a comma-separated list of modules, or auto"
    INTERFACES = "the name of a network interface, or a comma-separated list of them"
    LIMITS = "a duration for each section name, such as step=90s,setup=10m"
    SHARE = "a number between 0 and 1"
    FACTOR = "a number, 1 or more"
    ADDRESS = "an IPv4 or IPv6 address"
    WEBHOOK = "the path of a file, or env:NAME for a variable"
    COMMAND = "a shell command of one line"
    EVENTS = "all, or a comma-separated list of events"


class Settable(Enum):
    """How late a setting can be set and still take effect. Each member includes the ones before it."""

    AT_LAUNCH = auto()
    """The setting is in use before any script runs, so `perdure.configure` warns of it."""
    BY_SCRIPT = auto()
    """`perdure.configure` can apply the setting."""
    WHILE_RUNNING = auto()
    """`perdure set` can change the setting at any time."""
    AT_ONE_STEP = auto()
    """Like WHILE_RUNNING, but all ranks must change it at the same step, because it decides where or when they save."""


class Knob(msgspec.Struct, frozen=True):
    """The metadata of a setting, attached to its field in `Settings`.

    Attributes:
        meaning: The help text, for `--help` and the manual.
        settable: How late the setting can be set. This depends on when the code reads it, so there is no default.
        group: The heading of the group that starts with this setting.
        off: What the value `off` does; empty if `off` is not allowed.
        zero: Whether zero is allowed.
        less_than: Settings that must be larger than this one, each with the reason.
        needs: Settings without which this one has no effect, each with the reason. `a or b` requires either.
        aliases: Other spellings of values in lower case, such as those of other frameworks, each with its meaning.
        unit_s: For a whole number that measures time, its unit in seconds. A duration is then accepted too.
        max_days: The longest duration. Timers overflow after centuries, and those of poll and ZeroMQ after 24 days.
        kind: Derived from the field's type, unless it is declared.
        name, default, choices: Filled in from the field by `knobs_of`. A number may also have choices, such as `auto`.
    """

    meaning: str
    settable: Settable
    group: str = ""
    off: str = ""
    zero: bool = False
    less_than: Mapping[str, str] = {}
    needs: Mapping[str, str] = {}
    aliases: Mapping[str, Value] = {}
    unit_s: int = 0
    max_days: int = 36_500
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

    def show(self, value: object) -> str:
        """Format a value of this setting for display."""
        return f"{value:g}" if self.kind is KnobKind.FACTOR and value is not None else show(value)

    def text_of(self, value: Value) -> str:
        """Return the text for a variable or an option that is parsed to exactly `value`."""
        if isinstance(value, float) and value != OFF:
            return repr(value).removesuffix(".0") + ("s" if self.kind is KnobKind.DURATION else "")
        return show(value).replace("$", "$$") if self.kind in (KnobKind.DIRECTORY, KnobKind.WEBHOOK) else show(value)


def knobs_of(settings: type[msgspec.Struct]) -> dict[str, Knob]:
    """Return the metadata of each setting that is a field of `settings`, by name, with derived attributes set."""
    knobs: dict[str, Knob] = {}
    group = ""
    for field in msgspec.structs.fields(settings):
        if get_origin(field.type) is not Annotated:
            continue
        declared: tuple[Any, Knob] = get_args(field.type)
        allowed = get_args(declared[0]) or declared[:1]
        knob = declared[1]
        group = knob.group or group
        by_type = {bool: KnobKind.FLAG, int: KnobKind.COUNT, float: KnobKind.DURATION}
        kind = by_type.get(allowed[0], knob.kind) if knob.kind is KnobKind.CHOICE else knob.kind
        words = tuple(word for each in allowed for word in get_args(each))
        choices = allowed if kind is KnobKind.CHOICE else words
        knobs[field.name] = replace(
            knob, name=field.name, default=field.default, group=group, kind=kind, choices=choices
        )
    return knobs


OFF_WORDS = frozenset({"off", "none", "null"})
FLAG_WORDS = {"true": True, "yes": True, "on": True, "1": True, "false": False, "no": False, "off": False, "0": False}
DAY_S = 86_400
MEANT_AS_OFF = frozenset({"0", "-1", "false", "no", "never", "disabled", "inf", "infinite", "unlimited"})
"""Words for which an error suggests `off`. They are not accepted, because each has another meaning for some setting."""

EXAMPLES: dict[KnobKind, Value] = {
    KnobKind.DURATION: "30m",
    KnobKind.COUNT: 1,
    KnobKind.FACTOR: 10,
    KnobKind.WEBHOOK: "env:SLACK_WEBHOOK_URL",
    KnobKind.COMMAND: "./notify.sh",
    KnobKind.DIRECTORY: "./directory",
    KnobKind.MODULES: "transformers,datasets",
    KnobKind.INTERFACES: "eth0",
    KnobKind.LIMITS: "step=90s,setup=10m",
}


def parse(knob: Knob, given: object, *, text: bool = False, context: PathContext | None = None) -> Value:
    """Parse `given` as a value of the setting `knob`, or raise Unusable.

    `text` is True for the environment and the command line, where quotes that no shell has removed are dropped.
    `context` completes paths; without it they must be absolute.
    """
    if text and isinstance(given, str):
        given = unquoted(given)
    word = str(given).strip().lower() if isinstance(given, str | int) else ""
    if word in knob.aliases:
        return knob.aliases[word]
    if word in OFF_WORDS and knob.kind is not KnobKind.FLAG:
        return off_value(knob)
    value = value_of(knob, given, word, context or PathContext())
    if knob.kind is KnobKind.DURATION and isinstance(value, float) and value > knob.max_days * DAY_S:
        longest = "off" if knob.off else f"{knob.max_days}d"
        raise Unusable(f"{knob.name} must be at most {knob.max_days} days", example=longest)
    rule = " or ".join((*([] if knob.kind is KnobKind.CHOICE else [knob.kind.value]), *knob.choices))
    if knob.kind in (KnobKind.DURATION, KnobKind.COUNT) and isinstance(value, int | float):
        rule = f"{0 if knob.zero else 1} or more"
        if knob.kind is KnobKind.DURATION:
            rule = f"{'0 or more' if knob.zero else 'more than 0'} seconds"
        value = value if value > 0 or (value == 0 and knob.zero) else None
    if value is not None:
        return value
    if knob.off and word in MEANT_AS_OFF:
        raise Unusable(f"{knob.name} must be {rule}", "to disable it, write", "off")
    raise Unusable(f"{knob.name} must be {rule}", example=example_of(knob, word))


def unquoted(text: str) -> str:
    """Remove the quotes and the carriage return that an environment file leaves around a value."""
    text = text.rstrip("\r\n")
    return text[1:-1] if len(text) > 1 and text[0] == text[-1] and text[0] in "\"'" else text


def example_of(knob: Knob, word: str) -> Value:
    """Return a valid value: the choice that `word` resembles, or else the default, which conflicts with no other."""
    choices = {choice.lower(): choice for choice in knob.choices}
    if close := difflib.get_close_matches(word[:100], choices, n=1):
        return choices[close[0]]
    if knob.default in (None, OFF) or knob.kind in (KnobKind.MODULES, KnobKind.LIMITS):
        return EXAMPLES[knob.kind]
    if knob.kind is KnobKind.SHARE:
        return number_of(knob.default)
    return knob.text_of(knob.default) if knob.kind is KnobKind.DURATION else knob.default


def off_value(knob: Knob) -> Value:
    if "off" in knob.choices:
        return "off"
    if knob.off:
        return OFF if knob.kind is KnobKind.DURATION else None
    why = "every wait needs a timeout" if knob.kind is KnobKind.DURATION else "it always needs a value"
    raise Unusable(f"{knob.name} cannot be off: {why}", example=example_of(knob, ""))


def value_of(knob: Knob, given: object, word: str, context: PathContext) -> Value:
    """Convert `given`, which is `word` in lower case, to the type of `knob`. Return None if that is impossible."""
    choice = next((choice for choice in knob.choices if choice.lower() == word.replace("-", "_")), None)
    match knob.kind:
        case KnobKind.DURATION:
            refuse_ambiguous_duration(knob.name, given)
            return choice or seconds_of(given)
        case KnobKind.COUNT:
            seconds = seconds_of(given) if knob.unit_s and number_of(given) is None else None
            return choice or whole_number_of(given if seconds is None else seconds / knob.unit_s)
        case KnobKind.FLAG:
            return flag_of(given)
        case KnobKind.CHOICE:
            return choice
        case KnobKind.DIRECTORY:
            return directory_of(knob.name, given, context)
        case KnobKind.MODULES:
            return "auto" if word == "auto" else modules_of(knob, given)
        case KnobKind.INTERFACES:
            return interfaces_of(given)
        case KnobKind.ADDRESS:
            return address_of(given)
        case KnobKind.WEBHOOK:
            return webhook_source_of(knob.name, given, context)
        case KnobKind.COMMAND:
            return command_of(knob.name, given)
        case KnobKind.EVENTS:
            return events_of(knob.name, given)
        case KnobKind.LIMITS:
            return given_limits(knob, given)
        case KnobKind.SHARE:  # kept as text, because `show` takes a float for a duration
            share = number_of(given) or 0.0
            return repr(share) if 0 < share < 1 else None
        case KnobKind.FACTOR:
            factor = number_of(given) or 0.0
            return (int(factor) if factor.is_integer() else factor) if factor >= 1 else None


def flag_of(given: object) -> bool | None:
    """Return the truth value of `true`, `"yes"`, `"off"`, `1` and the like, or None."""
    return FLAG_WORDS.get(str(given).strip().lower()) if isinstance(given, str | int) else None


def _names_in(given: object) -> list[str]:
    """Return the items of a comma-separated string or a TOML list. An item that is no string becomes empty."""
    if isinstance(given, str):
        given = given.split(",")
    if not isinstance(given, list):
        return []
    return [word.strip() if isinstance(word, str) else "" for word in cast("list[object]", given)]


def modules_of(knob: Knob, given: object) -> str | None:
    """Normalize a comma-separated string or a TOML list of module names; return None if it is invalid."""
    names = _names_in(given)
    if not names or not all(part.isidentifier() for name in names for part in name.split(".")):
        return None
    if "auto" in names and len(names) > 1:
        raise Unusable(f"{knob.name} must be auto or module names, not both", "leave out auto, or write", "auto")
    return ",".join(dict.fromkeys(names))


def interfaces_of(given: object) -> str | None:
    """Normalize a comma-separated string or a TOML list of network interface names; return None if it is invalid."""
    names = _names_in(given)
    return ",".join(names) if names and all(re.fullmatch(r"\w[\w.:@-]{0,14}", name) for name in names) else None


MAX_SECTIONS = 16
"""Maximum number of sections with a timeout, limited by the size of a rank's heartbeat page."""
LIMIT_NAME_BYTES = 24
LIMIT_NAME = re.compile(rf"[A-Za-z][\w.-]{{,{LIMIT_NAME_BYTES - 1}}}", re.ASCII)


@cache
def limits_of(text: str) -> Mapping[str, float]:
    """Parse normalized text such as `step=90,setup=off` into timeouts in seconds, by section name."""
    pairs = (pair.partition("=") for pair in text.split(","))
    return MappingProxyType({name: OFF if limit == "off" else float(limit) for name, _, limit in pairs})


def given_limits(knob: Knob, given: object) -> str | None:
    """Normalize the given section timeouts, without adding the defaults. Return None if they are invalid."""
    if isinstance(given, str):
        pairs = [[*re.split("[=:]", pair, maxsplit=1), ""] for pair in given.strip().removesuffix(",").split(",")]
        given = {pair[0].strip(): pair[1].strip() for pair in pairs}
        if len(given) < len(pairs):
            return None  # a section has two timeouts
    if not isinstance(given, dict) or not given:
        return None
    defaults = limits_of(str(knob.default))
    limits: dict[str, float] = {}
    for name, limit in sorted(cast("dict[object, object]", given).items(), key=str):
        seconds = OFF if isinstance(limit, str) and limit.strip().lower() in OFF_WORDS else seconds_of(limit)
        if not isinstance(name, str) or not LIMIT_NAME.fullmatch(name) or seconds is None or seconds <= 0:
            return None
        limits[name] = seconds
    if len(limits.keys() | defaults.keys()) > MAX_SECTIONS:
        rule = f"{knob.name} allows at most {MAX_SECTIONS} names, including {', '.join(defaults)}"
        raise Unusable(rule, "use one name for similar sections")
    return written_limits(limits)


def written_limits(limits: Mapping[str, float]) -> str:
    """Format section timeouts as text such as `step=90,setup=off`; the inverse of `limits_of`."""
    return ",".join(f"{name}={'off' if limit == OFF else f'{limit:g}'}" for name, limit in limits.items())


def show(value: object) -> str:
    """Format the value of a setting for display."""
    if value is None or value == OFF:
        return "off"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float):
        return f"{value:g} s"
    return str(value)
