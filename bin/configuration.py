"""Reads settings from perdure.toml, the environment (PERDURE_<NAME>) and the command line, in rising priority.

In the file, settings are top-level keys: `soft_timeout = "60s"`. An invalid value is an error even if another source
overrides it. All errors, including conflicts between settings, are raised in one `ConfigurationError`.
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
from ..protocol.host.folder_trial import TRIAL_S, check_writable, within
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
"""Environment variables of perdure that are not settings."""


class Configuration(msgspec.Struct, frozen=True):
    """The effective settings, merged from perdure.toml, the environment and the command line."""

    settings: Settings
    sources: dict[str, str]
    """The source of each value that was set explicitly."""

    @property
    def lines(self) -> list[str]:
        """One log line per setting, with its value and source."""
        return [
            f"{name} = {show(getattr(self.settings, name))} ({self.sources.get(name, 'default')})" for name in KNOBS
        ]

    @property
    def chosen(self) -> dict[str, str]:
        """The values of the explicitly given settings, as text, by name."""
        return {name: show(getattr(self.settings, name)) for name in KNOBS if name in self.sources}

    @property
    def changed(self) -> dict[str, str]:
        """The explicitly given settings that differ from their defaults. Launchers set many to the default."""
        defaults = Settings()
        return {name: value for name, value in self.chosen.items() if value != show(getattr(defaults, name))}

    @property
    def given(self) -> tuple[Given, ...]:
        """The explicitly given settings, which the controller compares with its own."""
        return tuple(Given(name, getattr(self.settings, name), source) for name, source in self.sources.items())

    def command_line(self) -> list[str]:
        """Return the settings from the command line as options for another command."""
        return [
            source if KNOBS[name].kind is KnobKind.FLAG else f"{source}={value}"
            for name, source, value in self._from_command_line()
        ]

    def variables(self) -> dict[str, str]:
        """Return the settings from the command line as environment variables."""
        return {KNOBS[name].variable: value for name, _, value in self._from_command_line()}

    def _from_command_line(self) -> Iterator[tuple[str, str, str]]:
        """Yield the name, option and value of each setting from the command line."""
        for name, source in self.sources.items():
            if source.startswith("--"):
                # Remove the space in durations such as `60 s`, but keep spaces in paths.
                value = self.chosen[name]
                yield name, source, value.replace(" ", "") if KNOBS[name].kind is KnobKind.DURATION else value


class ConfigurationBuilder:
    """Accumulates settings and errors from the file, the environment and the command line. Later sources win."""

    def __init__(self) -> None:
        self.values: dict[str, Value] = {}
        self.sources: dict[str, str] = {}
        self.wrong: list[Violation] = []

    def add(self, knob: Knob, given: object, source: str, shown: str, *, text: bool) -> None:
        try:
            self.values[knob.name] = parse(knob, given, text=text)
            self.sources[knob.name] = source
        except Unusable as error:
            self.wrong.append(Violation((knob.name,), error.rule, error.fix, given=shown))

    def refuse(self, source: str, names: list[str], line: str) -> None:
        """Record one error for all `names`, which are settings of other tools that have no effect in perdure."""
        reasons = "; ".join(f"{name}: {REFUSED[knob_name(name)]}" for name in names)
        fix = f"delete {'this' if len(names) == 1 else f'these {len(names)}'} {plural(len(names), line)}"
        shown = f"{source}: {', '.join(names)}"
        self.wrong.append(
            Violation((), f"settings that would have no effect are not accepted. {reasons}", fix, given=shown)
        )

    def unknown(self, shown: str, name: str) -> None:
        meant = nearest(knob_name(name), KNOBS)
        if meant and name.startswith(PREFIX):
            meant = KNOBS[meant].variable
        fix = f"did you mean {meant}?" if meant else "delete it; `perdure run --help` lists the settings"
        self.wrong.append(Violation((), f"unknown setting {name}", fix, given=shown))

    def finish(self) -> Configuration:
        """Return the configuration, or raise ConfigurationError with every violation."""
        settings = Settings(**cast(dict[str, Any], self.values))
        # An invalid value was replaced by its default, so rules about that setting would be misleading.
        broken = {name for violation in self.wrong for name in violation.knobs}
        between = [each for each in violations(settings, self.sources) if not broken.intersection(each.knobs)]
        if self.wrong or between:
            raise ConfigurationError([*self.wrong, *between])
        return Configuration(settings, self.sources)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add `--config` and an option for each setting."""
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
            default = show(knob.default)
            if knob.off:
                default += f", meaning {knob.off}" if default == "off" else f"; off: {knob.off}"
            text = f"{knob.meaning} (default: {default})"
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
    """Return the effective configuration, looking for perdure.toml in `folder`. Raises ConfigurationError."""
    builder = ConfigurationBuilder()
    named = getattr(args, "config", None) or environ.get(FILE_VARIABLE)
    read_file(builder, folder / (named or FILE_NAME), must_exist=named is not None)
    read_environment(builder, environ)
    read_command_line(builder, args)
    return builder.finish()


def try_folders(chosen: Configuration, names: Iterable[str]) -> None:
    """Test that the directories in the settings `names` are writable. Raises ConfigurationError."""
    wrong: list[Violation] = []
    for name in names:
        folder = getattr(chosen.settings, name)
        if folder is None:
            continue
        trial = functools.partial(check_writable, Path(folder))
        why = within(TRIAL_S, trial, f"{folder} has not answered for {TRIAL_S:g} s")
        if why:
            fix = f"make it writable for this user, choose another directory with {name}, or leave it out"
            given = f"{name} = {folder} ({chosen.sources[name]})"
            wrong.append(Violation((name,), f"the directory must be writable: {why}", fix, given))
    if wrong:
        raise ConfigurationError(wrong)


def read_file(builder: ConfigurationBuilder, path: Path, *, must_exist: bool) -> None:
    try:
        content = tomllib.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        if must_exist:
            fix = f"correct the path given by --config or {FILE_VARIABLE}"
            builder.wrong.append(Violation((), "the configuration file must exist", fix, given=str(path)))
        return
    except OSError as error:
        rule = f"the configuration file must be readable: {error.strerror}"
        builder.wrong.append(Violation((), rule, "correct its path or its permissions", given=str(path)))
        return
    except ValueError as error:  # both bad TOML and bad UTF-8
        rule = f"the configuration file must be valid TOML: {error}"
        builder.wrong.append(Violation((), rule, "correct that line", given=str(path)))
        return
    add_file_content(builder, content, path.name)


def add_file_content(builder: ConfigurationBuilder, content: dict[str, Any], source: str) -> None:
    if refused := [name for name in content if name in REFUSED]:
        builder.refuse(source, refused, "line")
    for name, given in content.items():
        if name in REFUSED:
            continue
        if knob := KNOBS.get(name):
            builder.add(knob, given, source, f"{source}: {name} = {toml_text(given)}", text=False)
        elif isinstance(given, dict):
            rule = "settings must be at the top level of the file, not in a table"
            builder.wrong.append(Violation((), rule, f"delete the line [{name}]", given=f"{source}: [{name}]"))
        else:
            builder.unknown(f"{source}: {name} = {toml_text(given)}", name)


def read_environment(builder: ConfigurationBuilder, environ: Mapping[str, str]) -> None:
    ours = {name: text for name, text in environ.items() if name.startswith(PREFIX) and name not in RESERVED}
    if refused := [name for name in ours if knob_name(name) in REFUSED]:
        builder.refuse("environment", refused, "variable")
    variables = {knob.variable: knob for knob in KNOBS.values()}
    for name, text in ours.items():
        if knob := variables.get(name):
            builder.add(knob, text, name, f"{name}={text}", text=True)
        elif name not in refused:
            builder.unknown(f"{name}={text}", name)


def read_command_line(builder: ConfigurationBuilder, args: argparse.Namespace) -> None:
    for knob in KNOBS.values():
        given = getattr(args, knob.name, None)
        if isinstance(given, bool):
            flag = knob.flag if given else knob.flag.replace("--", "--no-", 1)
            builder.add(knob, given, flag, flag, text=True)
        elif given is not None:
            builder.add(knob, given, knob.flag, f"{knob.flag}={given}", text=True)


def knob_name(variable: str) -> str:
    """Return the setting name for an environment variable; a setting name is returned unchanged."""
    return variable.removeprefix(PREFIX).lower()


def toml_text(given: object) -> str:
    """Format a value as it would be written in TOML."""
    if isinstance(given, bool):
        return "true" if given else "false"
    return f'"{given}"' if isinstance(given, str) else str(given)
