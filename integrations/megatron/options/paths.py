"""Finds the files that options name, and recognizes them in another directory by their names and sizes.

Contents are too large to compare, and staging changes the times.
"""

import os
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, cast

from ....protocol.host.files import may_pass
from ..checkpoints.job_save import ConfigurationMismatch
from .values import Tag, Values

Sizes = dict[str, int]
"""The size of each file that one path stands for, by the file's name."""

INDEXED = (".bin", ".idx")
"""The files of one of Megatron's data sets, whose path is their common prefix."""
DERIVED = re.compile(r"^\.|\.idx\.|\.npy$|\.lock$")
"""The files that a training adds to a directory of data."""
WORD = re.compile(r"""[^\s"',\[\]{}]+""")
NUMBER = re.compile(r"[\d.]+(e[+-]?\d+)?")
FILES_IN_DIRECTORY = 1000
"""A larger directory is recognized by its first files."""
THREADS = 16
"""Each request may take milliseconds on a shared file system, and a blend may have thousands of files."""


def with_paths(name: str, value: Any, replace: Callable[[str], str]) -> Any:
    """Return an option's JSON value, with the result of `replace` for each text in it that may be a path."""
    if isinstance(value, str):
        if name.endswith("data_path") and " " in value:  # such as "0.3 first 0.7 second"
            return WORD.sub(lambda word: replace(word[0]), value)
        return replace(value)
    if isinstance(value, list):
        return [with_paths(name, item, replace) for item in cast(list[Any], value)]
    match value:
        case {Tag.LISTING: str(text)}:
            return {Tag.LISTING: WORD.sub(lambda word: replace(word[0]), text)}
        case {Tag.PATH: str(path)}:
            return {Tag.PATH: replace(path)}
        case {Tag.TUPLE: _}:
            return {Tag.TUPLE: with_paths(name, cast(Values, value)[Tag.TUPLE], replace)}
        case _:
            return value


def possible_paths(values: Values, names: Iterable[str]) -> list[str]:
    """Return the texts in the named options that may be paths, each once."""
    found: dict[str, None] = {}

    def note(text: str) -> str:
        if text and "://" not in text and not NUMBER.fullmatch(text):
            found[text] = None
        return text

    for name in names:
        with_paths(name, values[name], note)
    return list(found)


def has_files(path: str, sizes: Sizes) -> bool:
    """Whether the data that has had these sizes is still there. One file stands for a directory."""
    if sizes.keys() == {Path(path + suffix).name for suffix in INDEXED}:  # a directory `path` is Megatron's cache
        return all(exists(path + suffix) for suffix in INDEXED)
    return exists(os.path.join(path, min(sizes)) if os.path.isdir(path) else path)


def exists(path: str) -> bool:
    """Raises OSError in an outage of the file system, which must not pass for a deleted file."""
    try:
        os.stat(path)
    except (OSError, ValueError) as error:
        if may_pass(error):
            raise
        return False
    return True


def measure(paths: Sequence[str]) -> dict[str, Sizes]:
    """Return the sizes for those of the paths that exist. Raises OSError in an outage of the file system."""
    with ThreadPoolExecutor(THREADS) as threads:
        measured = threads.map(_sizes, paths)
        return {path: sizes for path, sizes in zip(paths, measured, strict=True) if sizes is not None}


def _sizes(path: str) -> Sizes | None:
    try:
        if exists(path + INDEXED[0]):
            return _sizes_of(Path(path + suffix) for suffix in INDEXED)
        return _sizes_in(Path(path)) if os.path.isdir(path) else _sizes_of([Path(path)])
    except (OSError, ValueError) as error:
        if may_pass(error):
            raise
        return None


def _sizes_in(directory: Path) -> Sizes:
    """Return the sizes of the directory's files. If it has none, the names of its subdirectories stand for it."""
    with os.scandir(directory) as found:
        entries = [entry for entry in found if not DERIVED.search(entry.name)]
    names = sorted(entry.name for entry in entries if entry.is_file())
    if not names:
        return dict.fromkeys(sorted(entry.name for entry in entries)[:FILES_IN_DIRECTORY], 0)
    return _sizes_of(directory / name for name in names[:FILES_IN_DIRECTORY])


def _sizes_of(files: Iterable[Path]) -> Sizes:
    return {file.name: file.stat().st_size for file in files}


def find_moved(kept: Mapping[str, Sizes], offered: Sequence[str]) -> dict[str, str]:
    """Return the path that stands for each of the `kept` ones. Raises ConfigurationMismatch if one has none.

    offered: the paths that the script has now. They win, because the kept ones may be left on only some nodes.
    """
    found = {path: path for path in offered if path in kept and has_files(path, kept[path])}
    new = _by_sizes(measure([path for path in offered if path not in kept]))
    for sizes, paths in _by_sizes({path: kept[path] for path in kept if path not in found}).items():
        if len(new[sizes]) == len(paths):  # staging keeps the order of the directories that tell equal files apart
            found.update(zip(paths, new[sizes], strict=True))
    missing = [path for path in kept if path not in found and not has_files(path, kept[path])]
    if missing:
        raise ConfigurationMismatch(
            f"{len(missing)} of the job's {len(kept)} data paths no longer exist, such as {missing[0]}, and the script "
            "names no files with the same names and sizes. Restore them, or launch the job again to train on the "
            "script's present data"
        )
    return found


def _by_sizes(measured: Mapping[str, Sizes]) -> dict[frozenset[tuple[str, int]], list[str]]:
    groups = defaultdict[frozenset[tuple[str, int]], list[str]](list)
    for path in sorted(measured):
        groups[frozenset(measured[path].items())].append(path)
    return groups
