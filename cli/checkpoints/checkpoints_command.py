"""`perdure checkpoints`: lists, verifies, marks, deletes, copies and exports checkpoints.

It needs only the directories, no controller. Reading and marking are always allowed. Without --force it changes nothing
else in a directory that a running job owns. An unfinished checkpoint that has changed within the last hour is never
deleted.
"""

import argparse
import os
import signal
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from types import FrameType
from typing import NoReturn

import msgspec
from tqdm import tqdm

from ...checkpoint_io.directory.abandonment import abandonment_notice
from ...checkpoint_io.directory.catalog import files_of
from ...checkpoint_io.directory.claim import live_owner
from ...checkpoint_io.format.names import DCP_METADATA, MANIFEST, committed_name
from ...checkpoint_io.format.sidecar import BadFormat
from ...checkpoint_io.storage.commits.copy_source import CopyError
from ...checkpoint_io.storage.commits.found import FoundKind
from ...checkpoint_io.storage.location import Location, location_of, storage
from ...controller.history.reader import HistoryReader
from ...controller.history.records import HistoryError
from ...protocol.checkpoints import Resume
from ...protocol.config.rules import ConfigurationError
from ...protocol.exit_codes import ExitCode
from ...protocol.host.signals import ENDING
from ...protocol.host.text import printable
from ...protocol.host.urls import local_path
from ...protocol.run_files.changed_settings import read_changed
from ...protocol.settings import LOCAL, SAVE
from .. import configuration, job_selection, printing
from ..launch.private_runs import locate
from ..options import Parser, positive_integer
from ..printing import CommandError, UsageError, print_note
from . import exporting
from .copying import copy, open_source, take_key
from .keeping import keep_step, unkeep_step
from .listing import (
    Row,
    encode,
    implied_rows,
    read_rows,
    replaced_rows,
    single_row,
    size,
    span,
    standby_rows,
    steps_of,
    table,
)
from .pruning import abandoned, chosen_for_step, delete, outdated
from .verifying import verify, verify_directory

ACTIONS = {
    "list": "list all checkpoints (the default action)",
    "verify": "check every byte against its checksum, and exit with code 1 if anything is damaged, or nothing is there",
    "keep": "mark a durable checkpoint as kept, so that no job deletes it, even one that is running",
    "unkeep": "remove that mark, so that the checkpoint is deleted like any other",
    "prune": "delete old checkpoints, and the remains of unfinished ones",
    "copy": "copy a committed checkpoint to another directory, verifying it on the way",
    "export": "write the model of a checkpoint as safetensors files",
}


byte_progress = partial(tqdm, unit="B", unit_scale=True, disable=None, leave=False)


class Stopped(BaseException):
    """A signal asked this process to end. Its argument is the signal's number."""


class TierDirectories(msgspec.Struct, frozen=True):
    """The checkpoint directories of the durable and the local tier; None for a tier that is not used."""

    save: Location | None
    local: Path | None
    retain_interval: int | None = None
    """The setting `save_retain_interval`, if the directories come from settings."""

    def __str__(self) -> str:
        return " and ".join(str(directory) for directory in (self.save, self.local) if directory is not None)


def add_arguments(parser: Parser) -> None:
    parser.actions = list(ACTIONS)
    parser.is_target = job_selection.is_job
    add_directories(parser)
    add_json(parser)
    parser.set_defaults(job=None, run_dir=None, save=None, local=None, step=None, json=False)
    actions = parser.add_subparsers(dest="action", metavar="ACTION")
    parsers: dict[str, argparse.ArgumentParser] = {}
    for name, summary in ACTIONS.items():
        description = summary[0].upper() + summary[1:] + "."
        parsers[name] = actions.add_parser(name, help=summary, description=description, allow_abbrev=False)
        add_directories(parsers[name])
    for name in ("keep", "unkeep"):
        parsers[name].add_argument("step", type=int, metavar="STEP", help="The step of the checkpoint.")
    for name in ("list", "verify", "keep", "unkeep", "prune"):
        parsers[name].add_argument(
            "named_job",
            nargs="?",
            metavar="DIR",
            help="A checkpoint directory or URL, or the run directory or ID of the job whose checkpoints are meant.",
        )
    for name in ("list", "verify"):
        add_json(parsers[name])
        parsers[name].add_argument("--step", type=int, metavar="N", help="Select only the checkpoints of step N.")
    which = parsers["prune"].add_mutually_exclusive_group(required=True)
    which.add_argument(
        "--keep", type=whole_number, metavar="K", help="Keep the K newest complete checkpoints on each tier."
    )
    which.add_argument("--step", type=int, metavar="N", help="Delete only the checkpoints of step N.")
    which.add_argument(
        "--abandoned",
        action="store_true",
        help="Delete the checkpoints that a rollback has abandoned, including milestones and kept ones.",
    )
    parsers["prune"].add_argument(
        "--save-retain-interval",
        type=positive_integer,
        metavar="N",
        help="With --keep, also keep the multiples of N. Milestones stay in any case. (default: the setting, unless a "
        "directory is given)",
    )
    parsers["prune"].add_argument("--yes", action="store_true", help="Delete the checkpoints. (default: a dry run)")
    parsers["copy"].add_argument("--step", type=int, metavar="N", required=True, help="Copy the checkpoint of step N.")
    parsers["copy"].add_argument("to", metavar="TO", help="The directory or URL to copy the checkpoint into.")
    exporting.add_arguments(parsers["export"])
    for name in ("prune", "copy"):
        parsers[name].add_argument(
            "--force", action="store_true", help="Change a checkpoint directory even if a running job owns it."
        )


def add_directories(parser: argparse.ArgumentParser) -> None:
    # These options may come before or after the action. SUPPRESS keeps one parser's default from overwriting the
    # other's value.
    missing = argparse.SUPPRESS
    parser.add_argument(
        "--save",
        metavar="DIR",
        default=missing,
        help="Directory or URL of durable checkpoints. (default: the save setting)",
    )
    parser.add_argument(
        "--local",
        metavar="DIR",
        default=missing,
        help="Directory of local checkpoints, with one subdirectory per node.",
    )
    parser.add_argument(
        "--config", metavar="FILE", default=missing, help="Read settings from FILE instead of perdure.toml."
    )
    parser.add_argument("--job", metavar="ID", default=missing, help="Use the checkpoint directories of this job.")
    parser.add_argument(
        "--run-dir", metavar="DIR", default=missing, help="Use the checkpoint directories of the job that ran in DIR."
    )


def add_json(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--json", action="store_true", default=argparse.SUPPRESS, help="Print one line of JSON per checkpoint."
    )


def whole_number(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a positive integer: the newest complete checkpoint is never deleted"
        )
    return int(text)


def main(args: argparse.Namespace) -> int:
    """Run `perdure checkpoints`: list, verify, mark, prune, copy or export checkpoints.

    Returns:
        0 on success, 1 if a checkpoint is bad or an error occurred, 78 for a wrong or missing directory, and 96 if a
        running job owns a directory that would be changed.
    """
    try:
        directories = find_directories(args)
        return HANDLERS[args.action or "list"](args, directories)
    except (CopyError, BadFormat, OSError) as error:
        raise CommandError(error) from None
    except Stopped as stopped:
        return 128 + int(stopped.args[0])


def find_directories(args: argparse.Namespace) -> TierDirectories:
    """Return the checkpoint directories given on the command line, those of a given job, or the configured ones."""
    vars(args).setdefault("named_job", None)
    if args.named_job and is_checkpoint_directory(args.named_job):
        if args.save is not None:
            raise UsageError(f"both {args.named_job} and --save {args.save} are given; leave out one")
        args.save = args.named_job
        args.named_job = None
    save = args.save
    local = args.local
    retain_interval = None
    named = save is not None or local is not None
    if job := job_selection.given_name(args):
        if named:
            raise UsageError(f"both the job {job} and a checkpoint directory are given; leave out one")
        save, local, retain_interval = settings_of_job(args)
    elif not named:
        settings = configuration.load(args, os.environ, Path.cwd()).settings
        save = settings.save
        local = settings.non_persistent_local_ckpt_dir
        retain_interval = settings.save_retain_interval
    if save is None and local is None:
        fix = "pass --save or --local, or run this command in the directory of perdure.toml"
        raise UsageError(f"no checkpoint directory is configured; {fix}")
    directories = TierDirectories(
        None if save is None else existing(location(save), named),
        None if local is None else existing(directory(local), named),
        retain_interval,
    )
    if directories.save is None and directories.local is None:
        raise CommandError("no checkpoint directory exists yet; the job's first checkpoint creates them")
    return directories


def is_checkpoint_directory(name: str) -> bool:
    """Whether the argument `name` is no job. A run directory that holds checkpoints itself stands for those."""
    path = Path(os.path.expanduser(name))
    if job_selection.is_run_dir(locate(path)):
        return any(path.glob("iter_*"))
    return os.path.exists(path) or not job_selection.is_job(name)


def settings_of_job(args: argparse.Namespace) -> tuple[str | None, str | None, int | None]:
    """Return the two checkpoint directories and `save_retain_interval` of a job's history. Raises CommandError."""
    try:
        run_dir = job_selection.find_controlled_job(args)  # never a guess, because `prune` deletes
        attempts = HistoryReader(run_dir or Path(), keeps_victims=False).read()
        moved = read_changed(run_dir or Path()).get(SAVE)
    except (HistoryError, ConfigurationError) as error:
        raise UsageError(error) from None
    latest = attempts[-1]
    settings = latest.header.settings
    # The script may name the directories, and a requeued one has not done so before its first round.
    trained = next((attempt for attempt in reversed(attempts) if attempt.rounds), latest).training
    save = str(moved.value) if moved else latest.training.save or trained.save or None
    local = settings.get(LOCAL) or trained.local or None
    if save is None and local is None:
        raise UsageError(f"the job of {run_dir} records no checkpoint directory; pass --save or --local")
    retain_interval = settings.get("save_retain_interval", "off")
    return save, local, None if retain_interval == "off" else int(retain_interval)


def directory(given: str) -> Path:
    """Return the absolute path of a directory on the command line. Raises CommandError for a URL."""
    try:
        return local_path(os.path.expanduser(given), "the directory").absolute()
    except ValueError as error:
        raise UsageError(error) from None


def location(given: str) -> Location:
    """Like `directory`, but also accept the URL of an object store."""
    try:
        found = location_of(os.path.expanduser(given), "the directory")
    except ValueError as error:
        raise UsageError(error) from None
    return found.absolute()


def existing[Place: Location](path: Place, named: bool) -> Place | None:
    """Return a directory, or None if it is missing on this host.

    A configured directory may be missing because the job runs on other hosts. If the user `named` it on the command
    line, a missing directory raises CommandError.
    """
    place = storage(path)
    if place.is_directory():
        return path
    if named:
        raise UsageError(f"{path} {place.wording.not_found}; correct the path")
    print_note("checkpoints", f"{path} is configured, but {place.wording.absent}")
    return None


# ---- actions --------------------------------------------------------------------------------------------------


def do_list(args: argparse.Namespace, directories: TierDirectories) -> ExitCode:
    only_listed: list[Row] = []
    if directories.save is not None and args.step is None:
        only_listed = [*standby_rows(directories.save), *implied_rows(directories.save, directories.local)]
        only_listed += replaced_rows(directories.save)
    show(select_rows(directories, args.step, trusts_large=args.step is None), args, directories, only_listed)
    return ExitCode.COMPLETED


def verify_single(directory: Location, *, as_json: bool) -> ExitCode:
    with byte_progress() as bar:
        problems, has_checksums = verify_directory(directory, bar.update)
    if not problems and not has_checksums:
        raise CommandError(f"nothing was verified, because {directory} was saved without checksums")
    for problem in problems:
        print_note("checkpoints", problem)
    if as_json:
        print_lines(*encode([single_row(directory, problems)]))
    else:
        print_lines(f"{directory} is {'corrupt' if problems else 'intact: every byte is verified'}")
    return ExitCode.FAILED if problems else ExitCode.COMPLETED


def do_verify(args: argparse.Namespace, directories: TierDirectories) -> ExitCode:
    if args.step is None and directories.save is not None:
        directory = files_of(directories.save)
        if (directory / MANIFEST).exists() or (directory / DCP_METADATA).exists():
            return verify_single(directory, as_json=args.json)
    standbys = [] if directories.save is None else standby_rows(directories.save)
    standbys = [row for row in standbys if args.step in (None, row.step)]
    if standbys and args.step is not None:
        others = [row for row in read_rows(directories.save, directories.local) if row.step == args.step]
    else:
        others = select_rows(directories, args.step)
    rows = [*others, *standbys]
    with byte_progress(total=sum(map(bytes_to_read, rows))) as bar:
        for row in rows:
            bar.set_description(f"step {row.step}, {row.tier.value}")
            verify(row, bar.update)
    if others:
        show(others, args, directories, standbys)
    else:
        show(standbys, args, directories)
    for row in rows:
        for problem in row.problems:
            print_note("checkpoints", f"{row.name}: {problem}")
    if all(row.good and not row.verified for row in rows):
        raise CommandError(
            f"nothing was verified, because no finished checkpoint with checksums was found in {directories}"
        )
    return ExitCode.COMPLETED if all(row.good for row in rows) else ExitCode.FAILED


def do_keep(args: argparse.Namespace, directories: TierDirectories) -> ExitCode:
    if directories.save is None:
        raise CommandError("only durable checkpoints can be kept; pass their directory with --save")
    change = keep_step if args.action == "keep" else unkeep_step
    print_lines(*change(directories.save, args.step))
    return ExitCode.COMPLETED


def do_prune(args: argparse.Namespace, directories: TierDirectories) -> ExitCode:
    rows = read_rows(directories.save, directories.local)
    if args.abandoned:
        if directories.save is None:
            raise UsageError("only the directory of durable checkpoints records rollbacks; pass it with --save")
        to_delete = abandoned(rows, directories.save)
        for row in rows:
            if row.is_abandoned and row not in to_delete:
                print_lines(
                    f"leaving {row.name}: the training may have returned to its branch; if not, delete it by hand"
                )
    elif args.step is None:
        to_delete = outdated(rows, args.keep, args.save_retain_interval or directories.retain_interval)
    else:
        to_delete, why = chosen_for_step(rows, args.step)
        if not to_delete:
            raise CommandError(why)
    if args.yes and not args.force:
        refuse_owned({root for row in to_delete for root in row.roots}, "stop the job first")
    problems: list[str] = []
    for row in tqdm(to_delete, unit="checkpoint", disable=None if args.yes else True, leave=False):
        verb = "deleting" if args.yes else "would delete"
        print_lines(f"{verb} {row.name}: {row.tier.value}, {size(row.nbytes)}, {span(row.age)} old")
        problems += delete(row, directories.save) if args.yes else []
    for problem in problems:
        print_note("checkpoints", problem)
    if not to_delete:
        print_lines("there is nothing to delete")
    elif not args.yes:
        print_lines("nothing was deleted; add --yes to do it")
    foreign = sum(row.kind is FoundKind.FOREIGN for row in rows)
    if foreign and args.keep is not None:
        fix = "delete those by hand, or set checkpoint.most_recent_k in Megatron's options"
        print_lines(f"prune leaves the checkpoints that perdure's writer has not written, {foreign} here; {fix}")
    return ExitCode.FAILED if problems else ExitCode.COMPLETED


def do_copy(args: argparse.Namespace, directories: TierDirectories) -> ExitCode:
    to = location(args.to)
    if directories.save is None:
        raise CommandError("only durable checkpoints can be copied; pass their directory with --save")
    directory = directories.save / committed_name(args.step)
    if not directory.exists():
        raise CommandError(
            f"step {args.step} has no committed checkpoint; {steps_of(read_rows(directories.save, None))}"
        )
    source = open_source(directory)
    if notice := abandonment_notice(directory):
        print_note("checkpoints", notice)
    if not args.force:
        refuse_owned([to], "copy to another directory")
    bar = byte_progress(total=source.manifest.nbytes)
    with signals_raise(), bar:
        final = copy(source, to, bar.update)
        without_key = take_key(source, to)
    print_lines(f"copied step {args.step}, {size(source.manifest.nbytes)}, every byte verified: {final}")
    if without_key:
        print_note("checkpoints", without_key)
    return ExitCode.COMPLETED


def do_export(args: argparse.Namespace, directories: TierDirectories) -> ExitCode:
    to = location(args.to)
    if not storage(to).is_vacant():
        raise CommandError(
            f"{to} exists and is not an empty directory; an export never overwrites, so choose another one"
        )
    with signals_raise(), checkpoint_to_export(args.step, directories) as (directory, resume):
        if resume is None and args.rank is not None:
            raise CommandError(f"{directory} was written by torch, which keeps no data per rank; leave out --rank")
        if resume is None and not args.trust:
            raise CommandError(
                f"{directory} was not written by perdure: its {DCP_METADATA} is a pickle, and reading it runs code "
                "chosen by its writer. If you trust the writer, add --trust"
            )
        is_named = args.step is not None or is_single_checkpoint(directories)
        export(args, directory, resume, to, is_named=is_named)
    return ExitCode.COMPLETED


def is_single_checkpoint(directories: TierDirectories) -> bool:
    return directories.save is not None and (files_of(directories.save) / DCP_METADATA).exists()


def checkpoint_to_export(
    step: int | None, directories: TierDirectories
) -> AbstractContextManager[tuple[Location, Resume | None]]:
    if directories.save is not None and is_single_checkpoint(directories):
        if step is not None and directories.save.name != committed_name(step):
            raise CommandError(
                f"{directories.save} is a single checkpoint, and is not that of step {step}; leave out --step"
            )
        if notice := abandonment_notice(directories.save):
            print_note("checkpoints", notice)
        return nullcontext(exporting.committed(files_of(directories.save)))
    rows = select_rows(directories, step)
    newest = exporting.newest_row(rows)
    if step is None:
        rows = exporting.default_rows(rows)
    row = exporting.newest_row(rows)
    if newest is not None and newest is not row:
        print_lines(f"step {newest.step} was saved only for a resume; to export it, pass --step {newest.step}")
    if row is None:
        reasons = "".join(f"; {each.name}: {each.why}" for each in rows[-3:] if each.why)
        raise CommandError(
            f"no complete checkpoint{'' if step is None else f' of step {step}'} is in {directories}{reasons}"
        )
    for newer in (each for each in rows if each.damaged and each.step > row.step):
        advice = f"export the newest complete checkpoint with --step {row.step}"
        raise CommandError(f"the newer checkpoint {newer.name} is not usable ({newer.why}); {advice}")
    if step is None:
        exporting.refuse_diverged(row, rows)
    state = ", which a rollback has abandoned" if row.is_abandoned else ""
    print_lines(f"exporting step {row.step} from {row.name}{state}")
    return exporting.opened(row)


def export(
    args: argparse.Namespace, directory: Location, resume: Resume | None, to: Location, *, is_named: bool
) -> None:
    """is_named: the user has chosen this checkpoint."""
    from ...checkpoint_io.export.model_files import plan_export
    from ...checkpoint_io.export.selection import ExportError
    from ...checkpoint_io.export.sources import TorchSource, VerifiedSource

    try:
        source = TorchSource(directory) if resume is None else VerifiedSource(directory, resume, args.rank)
        files, summary, notes, best = plan_export(source, args.entry, args.dtype, args.max_shard_size)
        if best and resume is not None and not is_named:
            exporting.refuse_unless_best(resume.save.step, best)
        total = sum(file.size for file in files)
        with (
            storage(to).new_directory() as write,
            byte_progress(total=total) as bar,
        ):
            for number, file in enumerate(files, 1):
                write(file.name, file.size, exporting.counting(file.contents, bar.update))
                print_lines(f"[{number}/{len(files)}] {file.name}, {size(file.size)}")
    except (ExportError, OSError) as error:
        raise CommandError(f"nothing was exported: {error}") from error
    checked = "not verified, because torch stores no digests" if resume is None else "every byte verified"
    print_lines(*map(printable, notes), f"exported {summary}, {size(total)}, {checked}: {to}")


def refuse_owned(directories: Iterable[Location], fix: str) -> None:
    """Raise CommandError if a running job owns one of these checkpoint directories."""
    for path in sorted(directories, key=str):
        if owner := live_owner(path):
            text = f"{path} is in use by {owner}, which would not notice the change; nothing was changed"
            raise CommandError(f"{text}: {fix}, or add --force", ExitCode.DIRECTORY_IN_USE)


HANDLERS: dict[str, Callable[[argparse.Namespace, TierDirectories], ExitCode]] = {
    "list": do_list,
    "verify": do_verify,
    "keep": do_keep,
    "unkeep": do_keep,
    "prune": do_prune,
    "copy": do_copy,
    "export": do_export,
}


@contextmanager
def signals_raise() -> Generator[None]:
    """Make termination signals raise Stopped within the block, so that an unfinished copy or export is deleted."""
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


def select_rows(directories: TierDirectories, step: int | None, *, trusts_large: bool = False) -> list[Row]:
    rows = read_rows(directories.save, directories.local, trusts_large=trusts_large)
    if step is None:
        return rows
    if found := [row for row in rows if row.step == step]:
        return found
    if directories.save is not None and any(row.step == step for row in standby_rows(directories.save)):
        raise CommandError(f"step {step} has only a standby checkpoint, which --step does not select; {steps_of(rows)}")
    for row in () if directories.save is None else implied_rows(directories.save, directories.local):
        if row.step == step:
            raise CommandError(f"step {step} is only in the implied tier; pass --local {row.directory.parent.parent}")
    raise CommandError(f"step {step} is in neither tier; {steps_of(rows)}")


def bytes_to_read(row: Row) -> int:
    """Return the bytes that verifying the checkpoint `row` reads, counting every copy on the local tier."""
    return sum(found.nbytes for found in row.found) or row.nbytes


def show(
    rows: list[Row], args: argparse.Namespace, directories: TierDirectories, only_listed: Sequence[Row] = ()
) -> None:
    if args.json:
        print_lines(*encode(rows, only_listed))
    elif rows or only_listed:
        by_step = sorted([*rows, *only_listed], key=lambda row: row.step)
        print_lines(*table(by_step))
    else:
        print_lines(f"no checkpoints in {directories}")


def print_lines(*lines: str) -> None:
    printing.print_lines(lines, write=tqdm.write)
