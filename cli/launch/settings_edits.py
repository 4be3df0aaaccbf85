"""Compares a job's settings files with its copies of them, for `perdure reload` and for the starts that ignore an edit.

Rules:
1. A file that now names another `save` belongs to another experiment, so none of the edits is the job's.
2. An edit does not replace a value from the environment, the command line or `perdure set`.
3. A running job does not take the deletion of a line, because the script's own value may have to apply instead.
4. Nor does it take a lower `most_recent_k`. The edit may be meant for another experiment, and a deletion is final.
"""

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from ...controller.core.policies.requests.operator_settings import OPERATOR
from ...controller.journal.counts import committed_home
from ...protocol.config.changeable import CHANGEABLE
from ...protocol.config.knobs import Value, show
from ...protocol.config.rules import ConfigurationError, UnreadableConfiguration, Violation
from ...protocol.host.grouping import grouped
from ...protocol.host.text import excerpt, shell_word
from ...protocol.run_files.changed_settings import read_changed
from ...protocol.run_files.settings_files import SettingsFiles, TomlFile, YamlFile, read_files
from ...protocol.settings import KNOBS, SAVE
from .. import configuration
from . import ft_options


class FileMissing(UnreadableConfiguration):
    """A settings file of the job has been deleted, or is not visible on this machine."""


class Edit(NamedTuple):
    """One setting whose value in a file is no longer the job's.

    description: The setting and both values.
    obstacle: Why a running job cannot take the value, and the fix. None if it can.
    is_overridden: A source with a higher priority gives the job's value, so that no launch would take the edit.
    """

    name: str
    value: Value
    path: str
    description: str
    obstacle: str | None = None
    is_overridden: bool = False


class Review(NamedTuple):
    """What becomes of the edits.

    ignored: The lines that name the other edits, each with the way to apply it.
    error: Why a file is invalid, which `ignored` also states.
    """

    taken: list[Edit]
    ignored: list[str]
    error: ConfigurationError | None = None


def review(run_dir: Path, environ: Mapping[str, str], *, applies: bool) -> Review:
    """Compare the settings files of the job in `run_dir` with its copies. Blocks.

    applies: the job takes the edits that it can. Otherwise it takes none, and overridden ones are not worth a line.
    """
    try:
        files = read_files(run_dir)
        edits = [] if files is None else list(_edits_of(files, run_dir, environ))
    except ConfigurationError as error:
        line = "the job keeps its settings, and ignores {}: {}; {}".format(*error.violations[0].parts)
        return Review([], [line], None if isinstance(error, FileMissing) else error)
    if any(edit.name == SAVE for edit in edits):
        fix = "launch that with a run directory of its own, and change this job with `perdure set`"
        obstacle = f"a file that names another save belongs to another experiment: {fix}"
        edits = [edit._replace(obstacle=obstacle) for edit in edits]
    taken: list[Edit] = []
    by_fix: dict[str, list[Edit]] = {}
    for edit in edits:
        if applies and edit.obstacle is None:
            taken.append(edit)
        elif applies or edit.name == SAVE or not edit.is_overridden:
            fix = edit.obstacle or f"to apply that, run `perdure reload {shell_word(str(run_dir))}`"
            by_fix.setdefault(fix, []).append(edit)
    return Review(taken, [f"ignoring {describe(ignored)}; {fix}" for fix, ignored in by_fix.items()])


def describe(edits: list[Edit]) -> str:
    by_path = grouped((edit.path, edit.description) for edit in edits)
    return "; ".join(f"the edit of {path}: {', '.join(descriptions)}" for path, descriptions in by_path.items())


def _edits_of(files: SettingsFiles, run_dir: Path, environ: Mapping[str, str]) -> Iterator[Edit]:
    changed = read_changed(run_dir)
    sources = files.sources | {name: OPERATOR for name, change in changed.items() if not change.is_edit}
    reloaded = {name: change.value for name, change in changed.items() if change.is_edit}
    # A file that merely follows the job is not edited.
    in_use = {(name, change.value) for name, change in changed.items()}
    in_use |= {(SAVE, save) for save in (files.save, committed_home(run_dir)) if save}
    old, new = _toml_values(files.toml, environ)
    paths = dict.fromkeys((*old, *new, *reloaded), files.toml.path)
    if files.yaml is not None:
        old_yaml, new_yaml = _yaml_values(files.yaml)
        old |= old_yaml
        new |= new_yaml
        paths |= dict.fromkeys((*old_yaml, *new_yaml), files.yaml.path)
    old |= reloaded
    for name, path in paths.items():
        if name in new and (name, new[name]) in {*in_use, *old.items()}:
            continue
        source = sources.get(name, "")
        is_overridden = source not in ("", configuration.file_source(path).file)
        if path != files.toml.path:  # ft_launcher's file ranks as its options do, above the environment
            is_overridden = source.startswith("-") or source == OPERATOR
        obstacle = None
        if is_overridden:
            obstacle = f"{source} takes precedence: use `perdure set`, or launch the job again without that value"
        elif name not in CHANGEABLE:
            stop = f"`perdure stop {shell_word(str(run_dir))}`"
            obstacle = f"a running job cannot change that: run {stop}, and launch the job again"
        elif name not in new:
            obstacle = "a running job needs a value: write one into the file, or stop the job and launch it again"
        elif name == "most_recent_k" and _keeps_fewer(new[name], old.get(name)):
            command = f"perdure set most_recent_k={new[name]} {shell_word(str(run_dir))}"
            obstacle = f"that deletes checkpoints: if it is meant for this job, run `{command}`"
        description = f"{name} = {_shown(name, new)} (was {_shown(name, old)})"
        yield Edit(name, new.get(name), path, description, obstacle, is_overridden)


def _keeps_fewer(count: Value, before: Value) -> bool:
    return isinstance(count, int) and (not isinstance(before, int) or count < before)


def _toml_values(kept: TomlFile, environ: Mapping[str, str]) -> tuple[dict[str, Value], dict[str, Value]]:
    """Return the settings in the copy, and those in the present file."""
    text = configuration.read_file(Path(kept.path), must_exist=False)
    if text is None and kept.text is not None:
        raise _missing(kept.path)
    # A shell outside the job lacks variables such as SLURM_TMPDIR. Both versions get the same stand-in.
    names = re.findall(r"\$\{?(\w+)", f"{kept.text} {text}")
    variables = {**environ, **{name: f"/${name}" for name in names if not environ.get(name)}}
    present = TomlFile(kept.path, kept.base, text)
    return configuration.values_in(kept, variables), configuration.values_in(present, variables)


def _yaml_values(kept: YamlFile) -> tuple[dict[str, Value], dict[str, Value]]:
    path = Path(kept.path)
    if path.exists():
        present = ft_options.yaml_file(path, ft_options.read_section(path) or {})
        return ft_options.values_in(kept), ft_options.values_in(present)
    if kept.fields:
        raise _missing(kept.path)
    return {}, {}


def _missing(path: str) -> FileMissing:
    return FileMissing([Violation((), "the file does not exist here", "change the job with `perdure set`", path)])


def _shown(name: str, values: Mapping[str, Value]) -> str:
    if name not in values:
        return "unset"
    return excerpt(KNOBS[name].show(values[name]) if name in KNOBS else show(values[name]), 300)
