"""Reads the knobs from perdure.toml, the environment (PERDURE_<KNOB>) and the command line; the last one counts.

In the file the knobs are at the top level: `soft_timeout = "60s"`. A wrong value is an error even if another source
overrides it. All errors, of all sources and of combinations of knobs, come in one `ConfigurationError`.
"""

import argparse
import functools
import itertools
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, cast

import msgspec

from ..protocol.config.knobs import Knob, KnobKind, Unusable, Value, parse, show
from ..protocol.config.rules import ConfigurationError, Violation, violations
from ..protocol.host.folder_trial import TRIAL_S, try_folder, within
from ..protocol.host.text import plural
from ..protocol.messages.controller_agent import Given
from ..protocol.settings import KNOBS, REFUSED, Settings
from .options import nearest

FILE_NAME = "perdure.toml"
FILE_VARIABLE = "PERDURE_CONFIG"
PREFIX = "PERDURE_"

RESERVED = frozenset(
    {
        FILE_VARIABLE,
        "PERDURE_AGENTS",
        "PERDURE_BEAT_FD",
        "PERDURE_FIRST_PORT",
        "PERDURE_JOB",
        "PERDURE_KEYS",
        "PERDURE_GENERATION",
        "PERDURE_MARK",
        "PERDURE_NODE",
        "PERDURE_NODE_GROUP",
        "PERDURE_PYTHONPATH",
        "PERDURE_RANK_FD",
        "PERDURE_ROUND",
        "PERDURE_RUN_DIR",
        "PERDURE_SLOT",
        "PERDURE_SPARE",
        "PERDURE_TOKEN",
    }
)
"""Variables of ours that are no knobs."""


class Configuration(msgspec.Struct, frozen=True):
    """The effective settings."""

    settings: Settings
    sources: dict[str, str]
    """Where each value is from; without the knobs that nobody has set."""

    @property
    def lines(self) -> list[str]:
        """A line for each knob, for the log."""
        return [
            f"{name} = {show(getattr(self.settings, name))} ({self.sources.get(name, 'default')})" for name in KNOBS
        ]

    @property
    def chosen(self) -> dict[str, str]:
        """The values of the knobs in `sources`, as texts."""
        return {name: show(getattr(self.settings, name)) for name in KNOBS if name in self.sources}

    @property
    def changed(self) -> dict[str, str]:
        """Those of `chosen` that differ from their defaults: a launcher sets all knobs that it knows."""
        defaults = Settings()
        return {name: value for name, value in self.chosen.items() if value != show(getattr(defaults, name))}

    @property
    def given(self) -> tuple[Given, ...]:
        """The same for the controller, which compares them with its own."""
        return tuple(Given(name, getattr(self.settings, name), source) for name, source in self.sources.items())

    def command_line(self) -> list[str]:
        """The knobs of the command line, as options for another command."""
        return [
            source if KNOBS[name].kind is KnobKind.FLAG else f"{source}={value}"
            for name, source, value in self._from_command_line()
        ]

    def variables(self) -> dict[str, str]:
        """The same as environment variables."""
        return {KNOBS[name].variable: value for name, _, value in self._from_command_line()}

    def _from_command_line(self) -> Iterator[tuple[str, str, str]]:
        """Name, option and value of each knob that was given there."""
        for name, source in self.sources.items():
            if source.startswith("--"):
                # `show` writes a time as `60 s`. A folder's name may have a blank, too, which stays.
                value = self.chosen[name]
                yield name, source, value.replace(" ", "") if KNOBS[name].kind is KnobKind.DURATION else value


class Reading:
    """What has been read so far. Later sources override earlier ones."""

    def __init__(self) -> None:
        self.values: dict[str, Value] = {}
        self.sources: dict[str, str] = {}
        self.wrong: list[Violation] = []

    def take(self, knob: Knob, given: object, source: str, shown: str, *, text: bool) -> None:
        try:
            self.values[knob.name] = parse(knob, given, text=text)
            self.sources[knob.name] = source
        except Unusable as error:
            self.wrong.append(Violation((knob.name,), error.rule, error.fix, given=shown))

    def refuse(self, source: str, names: list[str], line: str) -> None:
        """Names of other tools' options that have no effect here: one error for all of them."""
        reasons = "; ".join(f"{name}: {REFUSED[knob_name(name)]}" for name in names)
        fix = f"delete {'this' if len(names) == 1 else f'these {len(names)}'} {plural(len(names), line)}"
        shown = f"{source}: {', '.join(names)}"
        self.wrong.append(Violation((), f"a knob without effect does not exist. {reasons}", fix, given=shown))

    def unknown(self, shown: str, name: str) -> None:
        meant = nearest(knob_name(name), KNOBS)
        if meant and name.startswith(PREFIX):
            meant = KNOBS[meant].variable
        fix = f"did you mean {meant}?" if meant else "delete it; `perdure run --help` lists the knobs"
        self.wrong.append(Violation((), f"there is no knob {name}", fix, given=shown))

    def finish(self) -> Configuration:
        """The configuration. Raises ConfigurationError with all that is wrong."""
        settings = Settings(**cast(dict[str, Any], self.values))
        # A knob whose value could not be used has its default here: rules about it would be misleading.
        broken = {name for violation in self.wrong for name in violation.knobs}
        between = [each for each in violations(settings, self.sources) if not broken.intersection(each.knobs)]
        if self.wrong or between:
            raise ConfigurationError([*self.wrong, *between])
        return Configuration(settings, self.sources)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add `--config` and an option for each knob."""
    group = parser.add_argument_group(
        "configuration",
        f"Each setting below can also be set in {FILE_NAME} (soft_timeout = 60) or in the environment "
        "(PERDURE_SOFT_TIMEOUT=60). The command line overrides the environment, which overrides the file. TIME is in "
        "seconds unless it has a unit, as in 500ms, 2m or 1.5h.",
    )
    group.add_argument("--config", metavar="FILE", help=f"Read settings from FILE instead of {FILE_NAME}.")
    for heading, knobs in itertools.groupby(KNOBS.values(), lambda knob: knob.group):
        group = parser.add_argument_group(heading)
        for knob in knobs:
            off = f"; off: {knob.off}" if knob.off else ""
            text = f"{knob.meaning} (default: {show(knob.default)}{off})"
            if knob.kind is KnobKind.FLAG:
                group.add_argument(knob.flag, action=argparse.BooleanOptionalAction, help=text)
            else:
                words = (*([METAVARS[knob.kind]] if knob.kind in METAVARS else []), *knob.choices)
                metavar = words[0] if len(words) == 1 else "{" + ",".join(words) + "}"
                group.add_argument(knob.flag, metavar=metavar, help=text)


METAVARS = {
    KnobKind.DURATION: "TIME",
    KnobKind.COUNT: "N",
    KnobKind.FOLDER: "DIR",
    KnobKind.MODULES: "MODULES",
    KnobKind.LIMITS: "NAME=TIME,...",
    KnobKind.SHARE: "X",
}


def load(args: argparse.Namespace, environ: Mapping[str, str], folder: Path) -> Configuration:
    """The effective configuration. folder: where perdure.toml is looked for. Raises ConfigurationError."""
    reading = Reading()
    named = getattr(args, "config", None) or environ.get(FILE_VARIABLE)
    read_file(reading, folder / (named or FILE_NAME), must_exist=named is not None)
    read_environment(reading, environ)
    read_command_line(reading, args)
    return reading.finish()


def try_folders(chosen: Configuration, names: Iterable[str]) -> None:
    """Write into the folders that these knobs name. Raises ConfigurationError."""
    wrong: list[Violation] = []
    for name in names:
        folder = getattr(chosen.settings, name)
        if folder is None:
            continue
        trial = functools.partial(try_folder, Path(folder))
        why = within(TRIAL_S, trial, f"{folder} has not answered for {TRIAL_S:g} s")
        if why:
            fix = f"make it writable for this user, name another folder with {name}, or leave it out"
            given = f"{name} = {folder} ({chosen.sources[name]})"
            wrong.append(Violation((name,), f"files can be written there: {why}", fix, given))
    if wrong:
        raise ConfigurationError(wrong)


def read_file(reading: Reading, path: Path, *, must_exist: bool) -> None:
    try:
        content = tomllib.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        if must_exist:
            fix = f"correct the path given by --config or {FILE_VARIABLE}"
            reading.wrong.append(Violation((), "the configuration file exists", fix, given=str(path)))
        return
    except OSError as error:
        rule = f"the configuration file can be read: {error.strerror}"
        reading.wrong.append(Violation((), rule, "correct its path or its permissions", given=str(path)))
        return
    except ValueError as error:  # both bad TOML and bad UTF-8
        rule = f"the configuration file is TOML: {error}"
        reading.wrong.append(Violation((), rule, "correct that line", given=str(path)))
        return
    take_content(reading, content, path.name)


def take_content(reading: Reading, content: dict[str, Any], source: str) -> None:
    if refused := [name for name in content if name in REFUSED]:
        reading.refuse(source, refused, "line")
    for name, given in content.items():
        if name in REFUSED:
            continue
        if knob := KNOBS.get(name):
            reading.take(knob, given, source, f"{source}: {name} = {toml_text(given)}", text=False)
        elif isinstance(given, dict):
            rule = "the knobs stand at the top level of the file, in no table"
            reading.wrong.append(Violation((), rule, f"delete the line [{name}]", given=f"{source}: [{name}]"))
        else:
            reading.unknown(f"{source}: {name} = {toml_text(given)}", name)


def read_environment(reading: Reading, environ: Mapping[str, str]) -> None:
    ours = {name: text for name, text in environ.items() if name.startswith(PREFIX) and name not in RESERVED}
    if refused := [name for name in ours if knob_name(name) in REFUSED]:
        reading.refuse("environment", refused, "variable")
    variables = {knob.variable: knob for knob in KNOBS.values()}
    for name, text in ours.items():
        if knob := variables.get(name):
            reading.take(knob, text, name, f"{name}={text}", text=True)
        elif name not in refused:
            reading.unknown(f"{name}={text}", name)


def read_command_line(reading: Reading, args: argparse.Namespace) -> None:
    for knob in KNOBS.values():
        given = getattr(args, knob.name, None)
        if isinstance(given, bool):
            flag = knob.flag if given else knob.flag.replace("--", "--no-", 1)
            reading.take(knob, given, flag, flag, text=True)
        elif given is not None:
            reading.take(knob, given, knob.flag, f"{knob.flag}={given}", text=True)


def knob_name(variable: str) -> str:
    """The name of the knob that has this name or this environment variable."""
    return variable.removeprefix(PREFIX).lower()


def toml_text(given: object) -> str:
    """A TOML value as it may have stood in the file."""
    if isinstance(given, bool):
        return "true" if given else "false"
    return f'"{given}"' if isinstance(given, str) else str(given)
