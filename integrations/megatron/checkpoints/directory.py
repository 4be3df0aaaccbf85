"""Inspects and maintains a directory of Megatron's durable checkpoints.

Only a missing file or wrong contents count as damage. Any other file system error is raised, because it may pass.
"""

import hashlib
import io
import os
import shutil
from collections.abc import Iterable
from contextlib import suppress
from itertools import count, filterfalse
from pathlib import Path

import torch

from ....checkpoint_io.directory.catalog import inspect_committed
from ....checkpoint_io.directory.verify import verify_shard
from ....checkpoint_io.format.extra_files import TRAIN_STATE, TRAIN_STATE_TRACKER
from ....checkpoint_io.format.keep_mark import CheckpointKept, deleting
from ....checkpoint_io.format.marks import ABANDONED, KEEP, judgements_among
from ....checkpoint_io.format.names import (
    BUNDLE,
    DCP_METADATA,
    MANIFEST,
    MCORE_METADATA,
    NON_PERSISTENT,
    SUPERSEDED,
    TRACKER,
    WHOLE_STATE,
    committed_name,
    committed_steps,
    sidecar_name,
)
from ....checkpoint_io.format.overwritten import is_overwritten
from ....checkpoint_io.format.pieces import COMMON, COMMON_ENTRY
from ....checkpoint_io.format.shards import read_manifest, sidecar_ranks
from ....checkpoint_io.format.torch_records import (
    Crcs,
    compare_crcs,
    compare_file,
    metadata_damage,
    records_by_file,
    whole_file,
)
from ....checkpoint_io.storage.commits.tracker import read_tracker
from ....protocol.checkpoints import is_milestone
from ....protocol.host.files import sync_directory
from ....protocol.host.limited_reads import FileTooLarge, read_limited
from ....protocol.patching.patches import imported_value
from ....worker_runtime.training.boundary.files import is_url, remove
from ....worker_runtime.training.job_requests import report_warning
from ..protocols import CheckpointOptions
from .origin import ORIGIN_FILE, Origin, decode_origin

RUN_CONFIG = "run_config.yaml"
"""A file that Megatron writes after all shards of a checkpoint."""
LAST_FILES = (RUN_CONFIG, ORIGIN_FILE)
"""Either of these files shows that a checkpoint was written to its end."""
LOAD_FAILED = ".perdure-load-failed"
"""Marks a checkpoint whose contents are verified before it is loaded again."""
RANK_PREFIX = "mp_rank_"
"""In Megatron-LM's format `torch`, each model-parallel rank has a directory whose name begins like this."""
RELEASE = "release"
"""The name of a checkpoint that has only weights."""


def non_persistent_root(config: CheckpointOptions) -> str:
    """Return the directory of the global non-persistent checkpoints, given Megatron's checkpoint options."""
    return config.non_persistent_global_ckpt_dir or os.path.join(str(config.save), NON_PERSISTENT)


def whole_root(config: CheckpointOptions) -> str:
    """Return the directory for the whole state, which the checkpoints in `save` may lack (`whole_checkpoint.py`)."""
    return os.path.join(str(config.save), WHOLE_STATE)


def save_roots(config: CheckpointOptions) -> list[str]:
    """Return the directories or URLs to which Megatron saves with these checkpoint options."""
    if not config.save:
        return []
    roots = [str(config.save)]
    if config.non_persistent_ckpt_type == "global":
        roots.append(str(non_persistent_root(config)))
    if not is_url(config.save):
        roots.append(whole_root(config))
    return roots


def checkpoint_in(directory: str, step: int) -> Path | None:
    """Return the checkpoint's own directory, or None for a URL."""
    if is_url(directory):
        return None
    return Path(directory, committed_name(step))


def steps_in(root: Path) -> list[int]:
    """Return the steps of the complete and incomplete checkpoints in `root`, highest first."""
    try:
        return sorted(committed_steps(os.listdir(root)), reverse=True)
    except FileNotFoundError:
        return []


def tracked_step(root: Path) -> int:
    """Return the step that Megatron would load, the highest step if the tracker files are damaged, or else -1.

    A `release` checkpoint has no step.
    """
    try:
        counted = _counted_step(root / TRAIN_STATE_TRACKER)
    except FileNotFoundError:  # the deletion of the only checkpoint may remove it at any time
        return read_tracker(root) or -1
    named = read_tracker(root)
    if counted is None:
        return named or max(steps_in(root), default=-1)
    if named and named != counted and (_ignores_train_state() or _is_miscounted(root, named)):
        return named
    return counted


def _ignores_train_state() -> bool:
    """Whether this process trains with a Megatron-LM before 0.21, which reads only `TRACKER`. Users edit that file."""
    is_megatron_lm = imported_value("megatron.training.global_vars", "_GLOBAL_ARGS") is not None
    return is_megatron_lm and imported_value("megatron.training.checkpointing", "read_train_state") is None


def _is_miscounted(root: Path, step: int) -> bool:
    """Whether Megatron-LM 0.20 has saved `step` after a resume, from which its `TrainState` counts from 0."""
    try:
        counted = _counted_step(root / committed_name(step) / TRAIN_STATE)
    except FileNotFoundError:
        return False
    return counted is not None and 0 <= counted < step


def _counted_step(train_state: Path) -> int | None:
    """Return the step in a file with Megatron's `TrainState`, -1 for a `release`, or None if the file is damaged."""
    try:
        content = read_limited(train_state)
    except FileTooLarge:
        return None
    with suppress(Exception):  # torch raises many kinds for a damaged file
        counters = torch.load(io.BytesIO(content), weights_only=True)
        if counters.get("release"):
            return -1
        return int(counters["step"])
    return None


def tracker_digest(root: Path) -> str:
    """Return a digest of Megatron's tracker files. It has their times, as another training may reach the same step."""
    facts: list[object] = []
    for path in (root / TRACKER, root / TRAIN_STATE_TRACKER):
        with suppress(FileNotFoundError, FileTooLarge):
            facts += [read_limited(path), int(path.stat().st_mtime)]
    return hashlib.sha256(repr(facts).encode()).hexdigest()[:16]


def is_perdures(checkpoint: Path) -> bool:
    """Whether perdure's writer has saved the checkpoint. Each round runs `remove_stale_files` before it asks."""
    return (checkpoint / MANIFEST).exists()


def has_trackers(root: Path) -> bool:
    return (root / TRACKER).exists() or (root / TRAIN_STATE_TRACKER).exists()


def initial_weights(root: Path) -> str | None:
    """Return what `TRACKER` contains to name converted weights in `root`, or None if there are none."""
    if (root / RELEASE).is_dir():
        return RELEASE
    first = root / committed_name(0)
    if first.is_dir() and not is_perdures(first):
        return "0"
    return None


def has_unlisted_files(checkpoint: Path) -> bool:
    """Whether a checkpoint has one of Megatron-LM's older formats, `torch` or `zarr`, which have no `DCP_METADATA`."""
    return any(checkpoint.glob(f"{RANK_PREFIX}*")) or any(checkpoint.glob("*/.zarray"))


def is_complete(checkpoint: Path) -> bool:
    return any((checkpoint / name).exists() for name in LAST_FILES)


def is_kept(checkpoint: Path) -> bool:
    """Whether retention spares the checkpoint: after `perdure checkpoint --keep`, or in place of a retained step."""
    return (checkpoint / KEEP).exists()


def is_abandoned(checkpoint: Path) -> bool:
    """Whether `perdure rollback` has left the checkpoint's branch. One that the tracker files name is used anyway."""
    return (checkpoint / ABANDONED).exists()


def read_origin(checkpoint: Path) -> Origin | None:
    """Raises ValueError if the file is damaged."""
    try:
        return decode_origin(read_limited(checkpoint / ORIGIN_FILE))
    except FileNotFoundError:
        return None


def size_of(checkpoint: Path) -> int:
    return sum(path.stat().st_size for path in checkpoint.iterdir())


# ---- damage -----------------------------------------------------------------------------------------------------


def visible_damage(checkpoint: Path) -> str | None:
    """Describe a file of a checkpoint that is missing or truncated, or return None. Reads no shard."""
    try:
        return _changed_metadata(checkpoint) or _damaged_small_file(checkpoint) or _damaged_shard(checkpoint)
    except FileNotFoundError as error:
        return f"{Path(error.filename).name} is missing"
    except ValueError as error:
        return f"its metadata is corrupt: {error}"


def _changed_metadata(checkpoint: Path) -> str | None:
    origin = read_origin(checkpoint)
    if origin is None:
        return None
    return metadata_damage(checkpoint, origin.metadata)


def _damaged_small_file(checkpoint: Path) -> str | None:
    for name in _required_files(checkpoint):
        content = (checkpoint / name).read_bytes()
        if not content or (name.endswith(".pt") and compare_crcs(io.BytesIO(content)) is Crcs.DIFFER):
            return f"{name} is truncated or corrupt"
    return None


def _damaged_shard(checkpoint: Path) -> str | None:
    found = inspect_committed(checkpoint) if is_perdures(checkpoint) else None
    if found is not None:
        if found.unsure and not found.bad:
            raise OSError(f"{checkpoint} cannot be read now: {found.why}")
        return None if found.usable else found.why
    for name, records in records_by_file(checkpoint).items():
        size = (checkpoint / name).stat().st_size
        needed = max(offset + length for offset, length in records)
        if size < needed:
            return f"{name} has {size} of {needed} bytes"
    return None


def _has_common_entry(checkpoint: Path) -> bool:
    return COMMON_ENTRY.encode() in (checkpoint / DCP_METADATA).read_bytes()


def _required_files(checkpoint: Path) -> list[str]:
    """Return the small files that the checkpoint's writer and format imply."""
    names = os.listdir(checkpoint)
    has_common_entry = _has_common_entry(checkpoint)
    is_torch_dist = has_common_entry or MCORE_METADATA in names or COMMON in names
    # Before version 0.21, Megatron-LM writes neither train_state.pt nor run_config.yaml.
    has_train_state = (checkpoint.parent / TRAIN_STATE_TRACKER).exists() or MANIFEST in names
    required: list[str] = []
    if is_torch_dist:
        required.append(MCORE_METADATA)
    if is_torch_dist and not has_common_entry:
        required.append(COMMON)
    if has_train_state:
        required.append(TRAIN_STATE)
    if has_train_state and is_torch_dist:
        required.append(RUN_CONFIG)
    return required


def content_damage(checkpoint: Path, rank: int, world_size: int) -> str | None:
    """Read one rank's share of the shards. Describe one that fails its checksum, or return None."""
    if is_perdures(checkpoint):
        shards = range(rank, read_manifest(checkpoint).world_size, world_size)
        return next((problem for shard in shards for problem in verify_shard(checkpoint, shard)), None)
    if (checkpoint / DCP_METADATA).exists():
        files = records_by_file(checkpoint)
    else:
        paths = checkpoint.glob(f"{RANK_PREFIX}*/*.pt")
        files = {str(path.relative_to(checkpoint)): whole_file(path) for path in paths}
    for name in sorted(files)[rank::world_size]:
        for record, crcs in compare_file(checkpoint / name, files[name]):
            if crcs is Crcs.DIFFER:
                return record.described_as_corrupt(name)
    return None


# ---- making room ------------------------------------------------------------------------------------------------


def remove_stale_files(root: Path) -> list[Path]:
    """Remove perdure's files from the checkpoints that Megatron alone has saved over them. Return these checkpoints.

    Megatron would otherwise load the stale `COMMON`, which has the scheduler's state, together with its own tensors.
    """
    checkpoints = [root / committed_name(step) for step in steps_in(root)]
    overwritten = [checkpoint for checkpoint in checkpoints if is_overwritten(checkpoint)]
    for checkpoint in overwritten:
        names = os.listdir(checkpoint)
        stale = [ORIGIN_FILE, MANIFEST, BUNDLE, *judgements_among(names)]
        if _has_common_entry(checkpoint):  # otherwise Megatron has replaced the file
            stale.append(COMMON)
        stale += [sidecar_name(rank) for rank in sidecar_ranks(names) if rank != 0]
        for name in stale:
            (checkpoint / name).unlink(missing_ok=True)
        sync_directory(checkpoint)
        (checkpoint / sidecar_name(0)).unlink(missing_ok=True)  # last, so that an interrupted removal is repeated
    return overwritten


def beyond_most_recent(
    root: Path, newest: int, keep: int, every: int = 1, *, retain_interval: int | None = None
) -> list[Path]:
    """Return the checkpoints that are older than the newest `keep` complete ones up to the step `newest`.

    Kept checkpoints are neither returned nor counted, and abandoned ones are not counted.

    every: `save_interval`. perdure's earlier checkpoints of other steps may be rescues, which do not count.
    retain_interval: `save_retain_interval`. Its multiples are not returned.
    """
    counted = counted_steps(root, newest, every)
    if not 0 < keep <= len(counted):
        return []
    steps = [step for step in steps_in(root) if step < counted[keep - 1]]
    older = [root / committed_name(step) for step in steps if not is_milestone(step, retain_interval)]
    return list(filterfalse(is_kept, older))


def without_plain(checkpoints: Iterable[Path]) -> list[Path]:
    """Leave out the checkpoints that Megatron has written without perdure."""
    return [path for path in checkpoints if (path / ORIGIN_FILE).exists() or is_perdures(path)]


def counted_steps(root: Path, newest: int, every: int = 1) -> list[int]:
    """Return the steps that count towards `most_recent_k`, highest first; see `beyond_most_recent`."""
    counted: list[int] = []
    for step in steps_in(root):
        path = root / committed_name(step)
        if step > newest or not is_complete(path) or is_kept(path) or is_abandoned(path):
            continue
        may_be_rescue = step != newest and step % every != 0 and is_perdures(path)
        if not may_be_rescue:
            counted.append(step)
    return counted


def delete_checkpoints(checkpoints: Iterable[Path]) -> None:
    """Delete checkpoints. Like Megatron, leave those that are symbolic links. One that must stay gets a warning."""
    for checkpoint in filterfalse(os.path.islink, checkpoints):
        try:
            for name in LAST_FILES:  # first, so that a partly deleted one is incomplete
                (checkpoint / name).unlink(missing_ok=True)
        except OSError as error:
            report_warning(f"cannot delete the checkpoint {checkpoint}: {error.strerror}")
        else:
            shutil.rmtree(checkpoint, ignore_errors=True)


def retire(checkpoint: Path) -> bool:
    """Make a checkpoint unusable, so that no user can mark it any more. Return False if it is marked as kept."""
    try:
        with deleting(checkpoint):
            for name in (*LAST_FILES, MANIFEST, DCP_METADATA):
                (checkpoint / name).unlink(missing_ok=True)
    except CheckpointKept:
        return False
    return True


def delete_unless_kept(checkpoints: Iterable[Path]) -> None:
    """Like `delete_checkpoints`, for complete ones, which a user may mark at any moment."""
    for checkpoint in filterfalse(os.path.islink, checkpoints):
        try:
            if retire(checkpoint):
                shutil.rmtree(checkpoint, ignore_errors=True)
        except OSError as error:
            report_warning(f"cannot delete the checkpoint {checkpoint}: {error.strerror}")


def megatrons_steps_after(root: Path, step: int) -> list[int]:
    """Return the later steps that Megatron has written or begun. perdure's writer could not commit these steps."""
    return [later for later in steps_in(root) if later > step and not is_perdures(root / committed_name(later))]


def set_aside(root: Path, step: int, retain_interval: int | None) -> Path:
    """Move a checkpoint that Megatron would overwrite into a subdirectory, and return its new path.

    It replaces an earlier one of its step there, unless that is kept, or a multiple of `retain_interval`. Bridge 0.6
    would count any `iter_N` there.
    """
    target = root / SUPERSEDED / f"replaced_{step:07d}"
    target.parent.mkdir(exist_ok=True)
    if is_kept(target) or (is_milestone(step, retain_interval) and target.exists()):
        names = (f"kept_{step:07d}_{number}" for number in count(1))
        target.rename(next(filterfalse(os.path.lexists, map(target.with_name, names))))
    remove(target)
    return (root / committed_name(step)).rename(target)
