"""`perdure checkpoints export`: chooses a checkpoint, and writes the files of its model so that all or none appear.

`checkpoint_io/export/` produces the files. It needs torch, so it is imported only when an export begins.
"""

import argparse
import tempfile
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from msgspec.structs import replace

from ...checkpoint_io.format.overwritten import has_own_manifest
from ...checkpoint_io.format.shards import read_manifest
from ...checkpoint_io.storage.commits.copy_source import Progress
from ...checkpoint_io.storage.commits.found import FoundKind
from ...checkpoint_io.storage.location import Location
from ...protocol.checkpoints import Resume, Tier
from ...protocol.host.text import printable
from ..options import byte_count
from ..printing import CommandError
from .listing import Row, last_good, left_behind

DTYPES = {"float32": "fp32", "bfloat16": "bf16", "float16": "fp16", "float64": "fp64"}
"""torch's names, and their usual abbreviations."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("to", metavar="TO", help="The directory or URL to write. It must be new or empty.")
    add(
        "--step",
        type=int,
        metavar="N",
        help="Export the checkpoint of step N. (default: the newest complete one, or without save_interval the "
        "newest that the script has chosen)",
    )
    add(
        "--entry",
        metavar="NAME",
        help="The entry of the state to export, such as ema; . is the top level. (default: the model)",
    )
    add("--dtype", type=dtype_name, choices=DTYPES, help="Convert floating-point tensors of 16 bits or more.")
    add(
        "--max-shard-size",
        type=byte_count,
        default="5GB",
        metavar="SIZE",
        help="Start a new file at this size. A larger tensor gets a file of its own. (default: 5GB)",
    )
    add("--rank", type=int, metavar="N", help="Export the tensors that rank N saved, even if those of others differ.")
    add("--trust", action="store_true", help="Read a checkpoint that torch or Megatron wrote, which runs its pickles.")


def dtype_name(text: str) -> str:
    text = text.lower().removeprefix("torch.")
    return next((name for name, short in DTYPES.items() if text == short), text)


def newest_row(rows: Sequence[Row]) -> Row | None:
    """Return the newest complete checkpoint of the last resilient function, preferably from the durable tier."""
    good = [row for row in rows if row.complete and not row.is_foreign]
    function = max((row.found[0].function for row in good), default=0)
    good = [row for row in good if row.found[0].function == function]
    left = left_behind(good)
    return max(
        good,
        key=lambda row: (not row.is_abandoned, row.save not in left, row.step, row.tier is Tier.DURABLE),
        default=None,
    )


def default_rows(rows: Sequence[Row]) -> Sequence[Row]:
    """Return the script's own checkpoints if it has any and a newer one in `save` only serves resumes, or else all."""
    in_save = [row for row in rows if row.tier is Tier.DURABLE and row.kind is FoundKind.COMMITTED]
    newest = newest_row([replace(row, complete=True) for row in in_save])  # a damaged one has its marks too
    if newest is None or not newest.is_resume_only:
        return rows
    of_function = [row for row in in_save if row.found[0].function == newest.found[0].function]
    left = left_behind(of_function)
    on_branch = [row for row in of_function if not row.is_abandoned and row.save not in left]
    return [row for row in on_branch if not row.is_resume_only] or rows


def refuse_diverged(row: Row, rows: Sequence[Row]) -> None:
    """Raise CommandError if `row` is later than the last good checkpoint of a training whose loss is not finite."""
    if row.divergence is None:
        return
    good_step = last_good((each for each in rows if each.complete), row.divergence)
    if good_step is not None and row.step <= good_step:
        return
    problem = f"the loss has not been finite since step {row.divergence.step}, so step {row.step} may be ruined"
    fix = f"to export it all the same, pass --step {row.step}"
    if good_step is not None:
        fix = f"export the last good checkpoint with --step {good_step}; {fix}"
    raise CommandError(f"{problem}: {fix}")


def refuse_unless_best(step: int, best_checkpoint: str) -> None:
    """Raise CommandError if the result of a training that has ended at `step` is the model of another step."""
    best_step = best_checkpoint.rpartition("checkpoint-")[2]
    if best_step.isdecimal() and int(best_step) != step:
        raise CommandError(
            f"the training has load_best_model_at_end, so its result is {printable(best_checkpoint)}, and not step "
            f"{step}: use that directory, or pass --step {best_step}; to export the last step, pass --step {step}"
        )


def committed(directory: Location) -> tuple[Location, Resume | None]:
    """Return a checkpoint's directory and identity, which is None if torch wrote it. Raises OSError, BadFormat."""
    if not has_own_manifest(directory):
        return directory, None
    manifest = read_manifest(directory)
    return directory, Resume(manifest.save, manifest.world_size, bytes.fromhex(manifest.digest), durable=True)


@contextmanager
def opened(row: Row) -> Generator[tuple[Location, Resume | None]]:
    """Like `committed`, for either tier. The shards of a local checkpoint are linked into one temporary directory."""
    if row.tier is Tier.DURABLE or row.save is None:
        yield committed(row.directory)
        return
    with tempfile.TemporaryDirectory(prefix="perdure-export-") as directory:
        shards = {each.rank: each.path for each in row.found if each.usable and each.kind is FoundKind.SHARD}
        for rank, sidecar in shards.items():
            for file in Path(str(sidecar.parent)).glob(f"__{rank}[._]*"):
                Path(directory, file.name).symlink_to(file)
        yield Path(directory), Resume(row.save, row.world_size, b"", durable=True)


def counting(contents: Iterable[bytes], progress: Progress) -> Iterator[bytes]:
    for data in contents:
        yield data
        progress(len(data))
