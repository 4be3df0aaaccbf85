"""Lists the project's files for the tests that check the source tree.

Only files that git tracks count, so that no result depends on what a job or a developer has left in the clone. A new
file is checked once it has been added with `git add`.
"""

import functools
import os
import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PACKAGE_FOLDERS = ("checkpoint_io", "cli", "controller", "integrations", "launchers", "protocol", "worker_runtime")


def _files_of_archive() -> list[Path]:
    """Return the files of a tree without git, except hidden directories and those that `.gitignore` names."""
    ignored = [line.removesuffix("/") for line in (ROOT / ".gitignore").read_text().splitlines() if line.endswith("/")]
    files = []
    for directory, children, names in os.walk(ROOT):
        children[:] = [child for child in children if not any(map(Path(child).match, (".*", *ignored)))]
        files += [Path(directory, name) for name in names]
    return files


@functools.cache
def _all_files() -> list[Path]:
    try:
        listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, timeout=300, check=True)
    except (OSError, subprocess.CalledProcessError):
        return sorted(_files_of_archive())
    paths = {ROOT / os.fsdecode(name) for name in listed.stdout.split(b"\0")}
    return sorted(path for path in paths if path.is_file()) or sorted(_files_of_archive())


def tracked(*directories: str | Path, suffix: str = "") -> list[Path]:
    """Return the files below `directories`, which are absolute or relative to the root. Without any, return all."""
    prefixes = tuple(f"{ROOT / directory}/" for directory in directories or (ROOT,))
    return [path for path in _all_files() if str(path).startswith(prefixes) and path.name.endswith(suffix)]


def tracked_in(directory: str | Path, suffix: str = "") -> list[Path]:
    """Return the files that are directly in `directory`."""
    return [path for path in tracked(directory, suffix=suffix) if path.parent == ROOT / directory]


def copy_tracked(target: Path) -> None:
    """Copy the project to the directory `target`, for a tool that reads whole directories."""
    for path in tracked():
        copy = target / path.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, copy)
