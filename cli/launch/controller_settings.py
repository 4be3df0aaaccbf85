"""Chooses the settings of a controller that starts.

Rules:
1. A controller that continues an attempt takes the settings from the journal, except for its host's addresses.
2. The first controller of an attempt that continues the job's edition reads the job's copies of its settings files.
3. Only the controller of a person's launch reads the present files. Every other one names the edits that it ignores.
"""

import argparse
import functools
import os
from concurrent.futures import wait
from contextlib import suppress

from msgspec.structs import astuple, replace

from ...controller.core.state.job_state import JobState
from ...controller.journal.counts import continued_edition
from ...controller.journal.replay import SYNC_TIMEOUT_S, ReplayedJob
from ...controller.journal.run_directory import RunDirectory
from ...controller.log.logbook import Logbook
from ...protocol.config.changeable import refusal_of
from ...protocol.config.knobs import show
from ...protocol.config.rules import ConfigurationError
from ...protocol.host.directory_trial import within
from ...protocol.host.text import excerpt, shell_word
from ...protocol.log_events.job import SettingEvent, SettingsEvent
from ...protocol.messages.controller_agent import ExplicitSetting
from ...protocol.run_files import changed_settings, settings_files
from ...protocol.run_files.changed_settings import ChangedSetting
from ...protocol.run_files.settings_files import SettingsFiles, read_files
from ...protocol.settings import KNOBS
from ..configuration import Configuration
from . import kept_launch, settings_edits

EDITS_S = 2.0
"""How long a controller looks for edits of the settings files. Their file system may hang, and it only names them."""

ADDRESSES = ("network_interface", "metrics_host", "metrics_port")
"""The settings that describe a controller's host."""


def find_copies(args: argparse.Namespace, directory: RunDirectory, *, is_running: bool) -> SettingsFiles | None:
    """Return the job's copies of its settings files, or None for a person's launch. Raises ConfigurationError."""
    if is_running and directory.is_unfinished:
        with suppress(ConfigurationError):  # a running job must get a controller, and the journal has its settings
            return read_files(directory.path)
        return None
    if continued_edition(directory.path) is None:
        return None
    files = read_files(directory.path)
    if files is None or (files.command and args.of_command and files.command != args.of_command):
        return None
    return files if kept_launch.is_same_training(args, os.environ, files) else None


def is_other_training(directory: RunDirectory, chosen: Configuration) -> bool:
    """Whether the previous attempt was launched with another `save`. The agents need not know the job's."""
    with suppress(ConfigurationError):
        files = read_files(directory.path)
        return files is not None and files.save != chosen.settings.save
    return False


def store(
    args: argparse.Namespace, chosen: Configuration, changed: dict[str, ChangedSetting], memory: ReplayedJob
) -> dict[str, ChangedSetting]:
    """Store the settings files with which an attempt begins, and return the earlier changes that it inherits."""
    files = SettingsFiles(chosen.file, args.ft_file, args.of_command, chosen.settings.save, chosen.sources)
    stored = memory.journal.keep(settings_files.NAME, settings_files.encode_files(files).encode(), 0o600)
    inherited = {name: change for name, change in changed.items() if args.kept_files or not change.is_edit}
    if inherited != changed:
        stored = memory.journal.keep(changed_settings.NAME, changed_settings.encode_changed(inherited))
    wait([stored], SYNC_TIMEOUT_S)
    return inherited


def of_journal(state: JobState, given: tuple[ExplicitSetting, ...], logbook: Logbook) -> Configuration:
    """Return the running job's settings, and warn of other values that this controller was `given`."""
    settings = state.settings
    for name, value, source in map(astuple, given):
        current = getattr(settings, name)
        if name in ADDRESSES:
            settings = replace(settings, **{name: value})
        elif value not in (current, getattr(state.operator.launched, name)):
            assignment = shell_word(f"{name}={KNOBS[name].text_of(value)}")
            fix = refusal_of(name) or f"to change that, run `perdure set {assignment} {state.quoted_run_dir}`"
            text = f"ignoring {name} = {excerpt(show(value))} ({source}): the job has {excerpt(show(current))}"
            logbook.line(SettingsEvent(f"{text}; {fix}", level="warning"))
    return Configuration(settings, dict(state.sources))


def log_ignored_edits(directory: RunDirectory, logbook: Logbook) -> bool:
    """Warn of the edits of the settings files that this start does not take, and return whether there are any."""
    review = functools.partial(settings_edits.review, directory.path, os.environ, applies=False)
    lines = within(EDITS_S, review, settings_edits.Review([], [])).ignored
    for line in lines:
        logbook.line(SettingsEvent(line, level="warning"))
    return bool(lines)


def log_settings(chosen: Configuration, logbook: Logbook) -> None:
    for line in chosen.lines:
        logbook.line(SettingEvent(line, level="debug"))
    for line in chosen.warnings:
        logbook.line(SettingsEvent(line, level="warning"))
    if chosen.changed:
        changed = ", ".join(f"{name}={value} ({chosen.source_of(name)})" for name, value in chosen.changed.items())
        # The user knows the command line, but may not know of a file or an environment variable.
        are_typed = all(chosen.source_of(name).startswith("-") for name in chosen.changed)
        logbook.line(
            SettingsEvent(f"settings that differ from the defaults: {changed}", brief="" if are_typed else None)
        )
