"""Decides which job a command means. All commands that show or change a job use these rules.

1. The command line names a job by its run directory or its ID: as an argument, with --run-dir, or with --job. Each
   takes both forms. If a name fits a directory and an ID, --job means the ID, and the others mean the directory.
2. Otherwise PERDURE_RUN_DIR, PERDURE_JOB or SLURM_JOB_ID names the job, in that order.
3. If an ID fits several jobs, those that have not ended take precedence.
4. Only a command that shows a job may guess: it takes the first of several jobs, or the newest if none is named.
   A command that changes a job lists the choices instead, because stopping the wrong job cannot be undone.
"""

import argparse
import glob
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from ..controller.history.reader import newest_run_dir
from ..controller.history.records import HistoryError
from ..protocol.host.text import printable, shell_word
from ..protocol.run_files.endpoint import Endpoint, EndpointError
from .launch.launch_registry import resolve_element, sibling_directories
from .launch.launcher import find_run_dir, named_job
from .launch.private_runs import locate, moved_parents
from .printing import UsageError, print_note

RUNS = Path("perdure-runs")
CHOICES_SHOWN = 10

_RUN_FILES = (
    "endpoint.json",
    "verdict.json",
    "perdure.jsonl",
    "history/1.jsonl",
    "launches/alive",
    "attempt-1/journal",
)
"""Files that only a run directory has. A project of the user may have its own `history` or `journal`."""


class WhichJob(UsageError):
    """A command that changes a job cannot determine which one is meant. The message lists the choices."""

    def __init__(self, fix: str) -> None:
        super().__init__(f"which job? {fix}")


def add_job_arguments(parser: argparse.ArgumentParser, *, may_guess: bool) -> None:
    """Add the three ways to name a job. `may_guess` is true for a command that only shows the job."""
    newest = ", or else the newest job under the working directory" if may_guess else ""
    parser.add_argument(
        "named_job",
        nargs="?",
        metavar="RUN_DIR",
        help=f"A run directory{', its attempt-N directory or journal,' if may_guess else ''} or a job ID. "
        f"(default: PERDURE_RUN_DIR, the job of PERDURE_JOB or SLURM_JOB_ID{newest})",
    )
    parser.add_argument("--job", metavar="ID", help="The job's ID, instead of RUN_DIR.")
    parser.add_argument("--run-dir", metavar="DIR", help="The job's run directory, instead of RUN_DIR.")


def is_run_dir(path: Path) -> bool:
    """Whether a job of any release has used the directory `path`."""
    return any(os.path.lexists(path / name) for name in _RUN_FILES)


def is_job(name: str) -> bool:
    """Whether `name` is a directory or a known job ID, for an argument that may also be a file."""
    return os.path.isdir(name) or bool(_with_id(name))


def given_name(args: argparse.Namespace) -> str:
    """Return the run directory or job ID on the command line, or an empty string."""
    return args.named_job or args.run_dir or args.job or ""


def find_viewed_job(args: argparse.Namespace) -> Path:
    """Return the run directory to show, and mention other jobs that may be meant. Raises HistoryError."""
    found = _candidates(args)
    if not found and (name := given_name(args)):
        return Path(name)  # the reader reports what is missing
    run_dir, *others = found or [_newest()]
    if siblings := sibling_directories(run_dir)[1:]:
        _note(args, f"the allocation also has {', '.join(map(str, siblings))}")
    if others := [each for each in others if each not in siblings]:
        _note(args, f"showing {run_dir}; the job may also be {_choices(others)}")
    return run_dir


def find_controlled_job(args: argparse.Namespace) -> Path | None:
    """Return the absolute run directory of the job to change, which may not exist. None if no job is named.

    Raises:
        WhichJob: Several jobs may be meant.
        ConfigurationError: The run directory is a URL.
    """
    find_run_dir(os.environ, args.named_job or args.run_dir, "")  # refuses a URL, which `Path` would garble
    found = _candidates(args)
    if args.named_job and (option := args.run_dir or args.job):
        others = _named(option, is_id=not args.run_dir)
        found = [each for each in found if os.path.realpath(each) in map(os.path.realpath, others)]
        if not found:
            raise WhichJob(f"The command line names both {args.named_job} and {option}: leave out one of them")
    if len(found) > 1:
        by_id = all(each.parent == RUNS for each in found)
        fix = f"--job {_choices(each.name for each in found)}" if by_id else f"--run-dir {_choices(found)}"
        raise WhichJob(f"Several jobs fit: pass {fix}")
    name = given_name(args) or named_job(os.environ, None)
    if not found and not name:
        return None
    is_path = name == args.run_dir or "/" in (args.named_job or "")
    return find_run_dir({}, str(found[0]) if found else name if is_path else None, name)


def no_job_named() -> WhichJob:
    """Return the error for a command that changes a job and names none. It suggests the jobs that have not ended."""
    which = _choices(_unfinished(_nearby())) or "perdure-runs/JOB"
    return WhichJob(f"Give its address with --controller, or name its run directory: --run-dir {which}")


def _candidates(args: argparse.Namespace) -> list[Path]:
    """Return the run directories that the command line or the environment may mean, the likeliest first."""
    if args.named_job:
        return _distinct([*_at_path(args.named_job), *_with_id(args.named_job)]) or _named(args.named_job, is_id=False)
    if name := args.run_dir or args.job:
        return _named(name, is_id=not args.run_dir)
    if name := os.environ.get("PERDURE_RUN_DIR"):
        return [locate(Path(name))]
    if name := os.environ.get("PERDURE_JOB"):
        return _with_id(name)
    if name := os.environ.get("SLURM_JOB_ID"):  # an allocation, whose steps may be several jobs
        return _unfinished_first(sibling for each in _with_id(name) for sibling in sibling_directories(each))
    return []


def _named(name: str, *, is_id: bool) -> list[Path]:
    """Return the run directories for a name that is preferably an ID, or preferably a path."""
    found = (_with_id(name) or _at_path(name)) if is_id else (_at_path(name) or _with_id(name))
    if found or not is_id:
        return found or ([Path(name)] if os.path.exists(name) else [])
    # A job that is still starting has the directory that `perdure run --job` would give it.
    starting = os.environ.get("PERDURE_RUN_DIR")
    return [Path(starting)] if starting and not _id_of(Path(starting)) else []


def _at_path(name: str) -> list[Path]:
    path = locate(Path(name))
    return [path] if is_run_dir(path) else []


def _with_id(job: str) -> list[Path]:
    """Return the run directories of the job ID `job`: by PERDURE_RUN_DIR, by the default name, or by a search."""
    if job.partition("/")[0] in ("", ".", ".."):
        return []
    named = os.environ.get("PERDURE_RUN_DIR")
    if named and (found := [each for each in sibling_directories(locate(Path(named))) if _id_of(each) == job]):
        return found
    if os.path.isdir(default := locate(resolve_element(RUNS / job))):
        return [default]
    return _unfinished_first(each for each in _nearby() if _id_of(each) == job)


def _parents() -> list[Path]:
    return [RUNS, Path(), *moved_parents(RUNS, Path())]


def _nearby() -> list[Path]:
    """Return the run directories in ./perdure-runs and in the working directory."""
    found = (path for parent in _parents() for path in glob.glob(str(parent / "*" / "endpoint.json")))
    return _distinct(Path(path).parent for path in sorted(found))  # unlike `Path.glob`, this skips what is unreadable


def _id_of(run_dir: Path) -> str:
    with suppress(EndpointError):  # for example another user's job
        if os.path.isfile(path := run_dir / "endpoint.json") and (endpoint := Endpoint.read(path)):
            return endpoint.job
    return ""


def _newest() -> Path:
    newest = Path() if os.path.exists("endpoint.json") else newest_run_dir(*_parents())
    if newest is None:
        raise HistoryError(f"found no job in {RUNS.absolute()} or {Path.cwd()}; give the path of a run directory")
    return newest


def _distinct(run_dirs: Iterable[Path]) -> list[Path]:
    found: dict[str, Path] = {}
    for each in run_dirs:
        found.setdefault(os.path.realpath(each), each)
    return list(found.values())


def _unfinished(run_dirs: Iterable[Path]) -> list[Path]:
    return [each for each in run_dirs if not os.path.exists(each / "verdict.json")]


def _unfinished_first(run_dirs: Iterable[Path]) -> list[Path]:
    """Return the jobs that have not ended, or all of them if all have."""
    run_dirs = list(run_dirs)
    return _unfinished(run_dirs) or run_dirs


def _choices(names: Iterable[Path | str]) -> str:
    quoted = [shell_word(str(name)) for name in names]
    return " or ".join(quoted[:CHOICES_SHOWN]) + ("; `perdure jobs` lists more" if quoted[CHOICES_SHOWN:] else "")


def _note(args: argparse.Namespace, text: str) -> None:
    print_note(args.command, printable(text))
