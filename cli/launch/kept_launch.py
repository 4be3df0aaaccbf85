"""Lets a requeue or a new node run the script with the settings files and the adapter of the job's first launch.

The script and the settings files may have been deleted since, or be edited for another experiment. So a launch that
continues the job's edition with the same command and `save` reads the run directory's copies of the settings files
(`run_files/settings_files.py`). The environment and the command line are the launch's own, and apply as they are given.
"""

import argparse
import hashlib
import os
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from ...controller.journal.counts import continued_edition
from ...controller.journal.outages import RunDirectoryOutage, despite_outages
from ...controller.journal.run_directory import scheduled_attempt
from ...protocol.config.rules import ConfigurationError
from ...protocol.host.ownership import in_pod
from ...protocol.reports.kept_code import Launch
from ...protocol.run_files.settings_files import SettingsFiles, TomlFile, YamlFile, read_files
from ...protocol.settings import KNOBS, SAVE
from .. import configuration
from . import torchrun_options
from .framework_option import RankCommand, attached
from .private_runs import locate


class AgentLaunch(NamedTuple):
    """An agent's settings, and its place in the job's edition.

    args: The options, with those of other launchers translated to settings.
    digest: See `Launch.digest`.
    earlier: The earlier launch whose adapter this one repeats, if any.
    error: What is wrong with the files that this agent does without. It must not start a controller then.
    """

    args: argparse.Namespace
    chosen: configuration.Configuration
    notes: list[str]
    digest: str
    earlier: Launch | None
    error: ConfigurationError | None


class _Earlier(NamedTuple):
    """The launches of the edition that a start may continue, and its settings files if they apply."""

    launches: tuple[Launch, ...] = ()
    files: SettingsFiles | None = None


def describe_command(args: argparse.Namespace) -> str:
    """Describe the program and its arguments as the user has given them, before any launcher's options are applied."""
    # In another working directory, the same words name another program.
    words = [os.path.abspath(word) if word.endswith((".py", ".sh")) else word for word in args.program]
    module_root = os.getcwd() if args.module or "-m" in words else ""
    return repr((words, module_root, args.no_python, args.run_path, args.framework, args.plain))


def digest_of(command: str, save: str | None) -> str:
    """Identify a launch. With another `save`, the same command begins another training."""
    return hashlib.sha256(os.fsencode(repr((command, save)))).hexdigest()[:16]


def outage_s(args: argparse.Namespace, environ: Mapping[str, str], name: str) -> float:
    """Return the present value of the timeout `name`, to wait for the run directory that has the job's own value."""
    value = KNOBS[name].default
    with suppress(ConfigurationError):
        value = configuration.gather(args, environ, Path.cwd()).values.get(name, value)
    assert isinstance(value, float)
    return value


def is_same_training(args: argparse.Namespace, environ: Mapping[str, str], files: SettingsFiles) -> bool:
    """Whether a launch names the settings file in `files`, and no person has given it another `save`."""
    if files.toml.path != str(configuration.file_path(args, environ, Path.cwd())):
        return False
    if scheduled_attempt(environ.get) > 1:
        return True
    return configuration.gather(_with_files(args, files), environ, Path.cwd()).values.get(SAVE) == files.save


def read(
    args: argparse.Namespace, environ: Mapping[str, str], command: str, run_dirs: list[Path], *, is_by_address: bool
) -> AgentLaunch:
    """Read an agent's settings. Raises ConfigurationError and RunDirectoryOutage.

    Args:
        command: The result of `describe_command`.
        run_dirs: The run directories of the jobs to which the agent may belong.
        is_by_address: The node may not share the run directory, so it need not know the job's `save`.
    """
    earlier = _Earlier()
    patience_s = 0.0 if is_by_address else outage_s(args, environ, "forming_timeout")
    try:
        earlier = despite_outages(partial(_find_earlier, args, environ, command, run_dirs), run_dirs[0], patience_s)
    except RunDirectoryOutage:
        if not is_by_address:
            raise
    error = None
    try:
        own, chosen, notes = _load(args, environ, earlier.files)
    except ConfigurationError as found:
        # Only the controller's settings count, so a node that lacks a copy must not keep the job from continuing.
        is_restarted = scheduled_attempt(environ.get) > 1 or in_pod(environ)
        if earlier.files is None and not (is_by_address and is_restarted):
            raise
        error = found
        own, chosen, notes = _load(args, environ, _with_empty_files(args, environ, earlier.files))
    digest = digest_of(command, chosen.settings.save)
    if is_by_address and all(launch.digest != digest for launch in earlier.launches):  # as release 0.11 has stored it
        digest = digest_of(command, None)
    repeated = (launch for launch in earlier.launches if launch.digest == digest and chosen.settings.keep_code)
    return AgentLaunch(own, chosen, notes, digest, next(repeated, None), error)


def _find_earlier(args: argparse.Namespace, environ: Mapping[str, str], command: str, run_dirs: list[Path]) -> _Earlier:
    """Return the first edition whose settings files apply to this launch, or else all launches without files."""
    launches: tuple[Launch, ...] = ()
    for run_dir in map(locate, run_dirs):
        edition = continued_edition(run_dir)
        if edition is None:
            continue
        launches += edition.launches
        files = read_files(run_dir)
        if files is None or not is_same_training(args, environ, files):
            continue
        if any(edition.passes_settings_to(digest_of(command, save)) for save in (files.save, None)):
            return _Earlier(edition.launches, files)
    return _Earlier(launches)


def _with_files(args: argparse.Namespace, files: SettingsFiles | None) -> argparse.Namespace:
    """Return a copy of the options, with which `files` take the place of the present files."""
    return argparse.Namespace(**vars(args) | {"kept_files": files, "translated": dict(args.translated)})


def _with_empty_files(
    args: argparse.Namespace, environ: Mapping[str, str], files: SettingsFiles | None
) -> SettingsFiles:
    """Return `files` with an empty copy of each file that they lack."""
    toml = TomlFile(str(configuration.file_path(args, environ, Path.cwd())))
    yaml = YamlFile(os.path.abspath(args.ft_cfg_path or os.devnull))
    if files is None:
        return SettingsFiles(toml, yaml)
    return SettingsFiles(files.toml, files.yaml or yaml)


def _load(
    args: argparse.Namespace, environ: Mapping[str, str], files: SettingsFiles | None
) -> tuple[argparse.Namespace, configuration.Configuration, list[str]]:
    own = _with_files(args, files)
    notes = torchrun_options.apply_settings(own, environ)
    return own, configuration.load(own, environ, Path.cwd()), notes


def repeat(launch: Launch, command: list[str], environ: Mapping[str, str]) -> RankCommand:
    """Return the command of a rank as in `launch`."""
    if command[0].endswith(".py") and not os.path.exists(command[0]):
        command = [*torchrun_options.python_of(environ), *command]
    if launch.framework:
        command = attached(launch.framework, command, environ)
    return RankCommand(command, launch.is_unmodified, launch.is_framework_detected)
