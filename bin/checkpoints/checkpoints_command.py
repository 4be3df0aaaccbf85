"""`perdure checkpoints`: lists, verifies, deletes and copies checkpoints.

It needs only the directories, no controller. Reading is always allowed. Without --force it does not change a directory
that a running job owns. An unfinished checkpoint that has changed within the last hour is never deleted.
"""

import argparse
import os
import signal
import sys
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import NoReturn

import msgspec
from tqdm import tqdm

from ...checkpoint_io.folder.claim import live_owner
from ...checkpoint_io.format.names import published_name
from ...protocol.config.rules import ConfigurationError
from ...protocol.exit_codes import ExitCode
from ...protocol.host.signals import ENDING
from ...protocol.host.urls import local_path
from .. import configuration
from .copying import CopyError, PublishedSource, copy, take_key
from .listing import Row, encode, read_rows, size, span, table
from .pruning import chosen_for_step, delete, outdated
from .verifying import verify

ACTIONS = {
    "list": "what there is; also without any action",
    "verify": "compare every byte with its digest; exit code 1 if anything is bad",
    "prune": "delete old checkpoints, and what is left of saves that were never finished",
    "copy": "copy a published checkpoint into another folder, verified while it is copied",
}


class Failure(Exception):
    """The command cannot be carried out. The text says why, and what to do. code: the exit code"""

    def __init__(self, message: str, code: ExitCode = ExitCode.FAILED) -> None:
        super().__init__(message)
        self.code = code


class Stopped(BaseException):
    """A signal asked this process to end. Its argument is the signal's number."""


class TierFolders(msgspec.Struct, frozen=True):
    """The folders of the durable and the local tier; None for a tier that is left out."""

    save: Path | None
    local: Path | None

    def __str__(self) -> str:
        return " and ".join(str(folder) for folder in (self.save, self.local) if folder is not None)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_folders(parser)
    add_json(parser)
    actions = parser.add_subparsers(dest="action", metavar="ACTION")
    made: dict[str, argparse.ArgumentParser] = {}
    for name, summary in ACTIONS.items():
        description = summary[0].upper() + summary[1:] + "."
        made[name] = actions.add_parser(name, help=summary, description=description, allow_abbrev=False)
        add_folders(made[name])
    for name in ("list", "verify"):
        add_json(made[name])
        made[name].add_argument("--step", type=int, metavar="N", help="only this step")
    which = made["prune"].add_mutually_exclusive_group(required=True)
    which.add_argument("--keep", type=whole_number, metavar="K", help="on each tier keep the K newest complete ones")
    which.add_argument("--step", type=int, metavar="N", help="delete this step, and nothing else")
    made["prune"].add_argument("--yes", action="store_true", help="do it; without, only say what would be deleted")
    made["copy"].add_argument("--step", type=int, metavar="N", required=True, help="which one")
    made["copy"].add_argument("to", metavar="TO", help="the folder that will have the copy in it")
    for name in ("prune", "copy"):
        made[name].add_argument("--force", action="store_true", help="change a directory even if a running job owns it")


def add_folders(parser: argparse.ArgumentParser) -> None:
    # An option may stand before the action or after it. Without SUPPRESS the place without it would set its default.
    missing = argparse.SUPPRESS
    parser.add_argument("--save", metavar="DIR", default=missing, help="the durable tier (default: as configured)")
    parser.add_argument("--local", metavar="DIR", default=missing, help="the local tier, with a folder for each node")
    parser.add_argument("--config", metavar="FILE", default=missing, help="read this file instead of perdure.toml")


def add_json(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--json", action="store_true", default=argparse.SUPPRESS, help="one JSON object a line for each save"
    )


def whole_number(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not 1 or more: the newest complete checkpoint is never deleted")
    return int(text)


def main(args: argparse.Namespace) -> int:
    """Carry out the command.

    Returns:
        0 on success, 1 if a checkpoint is bad or an error occurred, 78 for a wrong or missing directory, and 96 if a
        running job owns a directory that would be changed.
    """
    try:
        folders = find_folders(args)
        return int(DOES[args.action or "list"](args, folders))
    except ConfigurationError as error:
        print(f"perdure checkpoints: {error}", file=sys.stderr)
        return int(ExitCode.USAGE)
    except (Failure, CopyError, OSError) as error:
        print(f"perdure checkpoints: {error}", file=sys.stderr)
        return int(error.code if isinstance(error, Failure) else ExitCode.FAILED)
    except Stopped as stopped:
        return 128 + int(stopped.args[0])


def find_folders(args: argparse.Namespace) -> TierFolders:
    """The folders that the options name; without such options, those of the configuration."""
    save, local = getattr(args, "save", None), getattr(args, "local", None)
    named = save is not None or local is not None
    if not named:
        settings = configuration.load(args, os.environ, Path.cwd()).settings
        save, local = settings.save, settings.non_persistent_local_ckpt_dir
    if save is None and local is None:
        fix = "name one with --save or --local, or start this where perdure.toml is"
        raise Failure(f"there is no folder to look at, no configuration names one; {fix}", ExitCode.USAGE)
    folders = TierFolders(there(save, named), there(local, named))
    if folders == TierFolders(None, None):
        raise Failure("there is nothing to look at; the job's first save makes these folders")
    return folders


def directory(given: str) -> Path:
    """Return the absolute path of a directory on the command line. Raises Failure for a URL."""
    try:
        return local_path(given, "the directory").absolute()
    except ValueError as error:
        raise Failure(str(error), ExitCode.USAGE) from None


def there(folder: str | None, named: bool) -> Path | None:
    """The folder; None if it is configured and not here, since this may be another machine than the job's.

    named: whether an option names it; then Failure is raised if it is not here
    """
    if folder is None:
        return None
    path = directory(folder)
    if path.is_dir():
        return path
    if named:
        raise Failure(f"{path} is not a folder on this machine; correct the path", ExitCode.USAGE)
    print(f"perdure checkpoints: {path} is configured, and not on this machine", file=sys.stderr)
    return None


# ---- actions --------------------------------------------------------------------------------------------------


def do_list(args: argparse.Namespace, folders: TierFolders) -> ExitCode:
    show(chosen(folders, getattr(args, "step", None)), args, folders)
    return ExitCode.COMPLETED


def do_verify(args: argparse.Namespace, folders: TierFolders) -> ExitCode:
    rows = chosen(folders, args.step)
    with tqdm(total=sum(map(bytes_to_read, rows)), unit="B", unit_scale=True, disable=None, leave=False) as bar:
        for row in rows:
            bar.set_description(f"step {row.step}, {row.tier.value}")
            verify(row, bar.update)
    show(rows, args, folders)
    for row in rows:
        for problem in row.problems:
            print(f"perdure checkpoints: {row.name}: {problem}", file=sys.stderr)
    return ExitCode.COMPLETED if all(row.good for row in rows) else ExitCode.FAILED


def do_prune(args: argparse.Namespace, folders: TierFolders) -> ExitCode:
    rows = read_rows(folders.save, folders.local)
    if args.step is None:
        doomed = outdated(rows, args.keep)
    else:
        doomed, why = chosen_for_step(rows, args.step)
        if not doomed:
            raise Failure(why)
    if args.yes and not args.force:
        refuse_owned({folder.parent for row in doomed for folder in row.folders}, "stop the job first")
    problems: list[str] = []
    for row in tqdm(doomed, unit="save", disable=None if args.yes else True, leave=False):
        verb = "deleting" if args.yes else "would delete"
        tell(f"{verb} {row.name}: {row.tier.value}, {size(row.nbytes)}, {span(row.age)} old")
        problems += delete(row, folders.save) if args.yes else []
    for problem in problems:
        print(f"perdure checkpoints: {problem}", file=sys.stderr)
    if not doomed:
        tell("there is nothing to delete")
    elif not args.yes:
        tell("nothing was deleted; add --yes to do it")
    return ExitCode.FAILED if problems else ExitCode.COMPLETED


def do_copy(args: argparse.Namespace, folders: TierFolders) -> ExitCode:
    to = directory(args.to)
    if folders.save is None:
        raise Failure("only a published checkpoint can be copied; name the durable tier's folder with --save")
    folder = folders.save / published_name(args.step)
    if not folder.exists():
        raise Failure(f"step {args.step} is not published; {steps_of(read_rows(folders.save, None))}")
    source = PublishedSource(folder)
    if not args.force:
        refuse_owned([to], "copy to another directory")
    bar = tqdm(total=source.manifest.nbytes, unit="B", unit_scale=True, disable=None, leave=False)
    with signals_raise(), bar:
        final = copy(source, to, bar.update)
        without_key = take_key(source, to)
    tell(f"copied step {args.step}, {size(source.manifest.nbytes)}, every byte verified: {final}")
    if without_key:
        print(f"perdure checkpoints: {without_key}", file=sys.stderr)
    return ExitCode.COMPLETED


def refuse_owned(directories: Iterable[Path], fix: str) -> None:
    """Raise Failure if a running job owns one of the directories."""
    for path in sorted(directories):
        if owner := live_owner(path):
            text = f"{path} is in use by {owner}, which would not notice the change; nothing was changed"
            raise Failure(f"{text}: {fix}, or add --force", ExitCode.DIRECTORY_IN_USE)


DOES: dict[str, Callable[[argparse.Namespace, TierFolders], ExitCode]] = {
    "list": do_list,
    "verify": do_verify,
    "prune": do_prune,
    "copy": do_copy,
}


@contextmanager
def signals_raise() -> Generator[None]:
    """A signal that asks for the end raises Stopped in the block, so that an unfinished copy is deleted."""
    before = {
        number: signal.signal(number, stop) for number in ENDING if signal.getsignal(number) is not signal.SIG_IGN
    }
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def stop(number: int, _frame: FrameType | None) -> NoReturn:
    raise Stopped(number)


def chosen(folders: TierFolders, step: int | None) -> list[Row]:
    rows = read_rows(folders.save, folders.local)
    if step is None:
        return rows
    if found := [row for row in rows if row.step == step]:
        return found
    raise Failure(f"step {step} is in neither tier; {steps_of(rows)}")


def steps_of(rows: Iterable[Row]) -> str:
    steps = sorted({row.step for row in rows if row.complete})
    shown = ", ".join(map(str, steps[-10:]))
    return f"complete are {'..., ' if len(steps) > 10 else ''}{shown}" if steps else "no step is complete"


def bytes_to_read(row: Row) -> int:
    """A local save is read on every node that has it."""
    return sum(found.nbytes for found in row.found)


def show(rows: list[Row], args: argparse.Namespace, folders: TierFolders) -> None:
    if getattr(args, "json", False):
        tell(*encode(rows))
    elif rows:
        tell(*table(rows))
    else:
        tell(f"no checkpoints in {folders}")


def tell(*lines: str) -> None:
    try:
        for line in lines:
            tqdm.write(line)
        sys.stdout.flush()
    except BrokenPipeError:
        # The reader (`head`, say) is gone. Without this Python would print an error when it flushes at the end.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
