"""Compares each record that Megatron loads with its checksum, on the rank that reads it.

That covers every load of a round, such as those of `pretrained_checkpoint` and of a teacher model. A pass before the
load would read the whole checkpoint once more, and a fine-tuning needs only a small part of its base.

Damage fails the round before its first step. If the round was resuming from that checkpoint, the next round's search
verifies it in full, and falls back to an older one. Any other checkpoint is one that the user has named and that
nothing can stand in for. So the job ends, and that directory is left as it is.
"""

import io
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any, NoReturn

import torch
from torch.distributed.checkpoint.filesystem import FileSystemReader

from .....checkpoint_io.directory.verify import PartialVerification
from .....checkpoint_io.format.overwritten import has_own_manifest
from .....checkpoint_io.format.pieces import COMMON
from .....checkpoint_io.format.torch_records import Crcs, Record, compare_crcs, compare_file, open_record, whole_file
from .....protocol.host.paths import is_same_directory
from .....protocol.patching.internals import Internals
from .....protocol.patching.patches import Call, Patches
from .....worker_runtime.training.boundary.files import is_url
from .....worker_runtime.training.job_requests import refuse_script, report_warning
from ..directory import RANK_PREFIX
from .loading import CheckpointLoad, DamagedCheckpoint

READER_INTERNALS = Internals(
    "the verification of Megatron's checkpoints",
    "torch",
    {
        "torch.distributed.checkpoint": ("FileSystemReader._slice_file(file, sinfo)",),
        "torch.serialization": ("_open_file_like(name_or_buffer, mode)",),
    },
    "A damaged checkpoint may load without an error, so run `perdure checkpoints verify`",
)


def verify_reads(patches: Patches, load: CheckpointLoad | None) -> None:
    """Verify what Megatron loads until `patches` ends. load: None if the round saves no checkpoints."""
    if missing := READER_INTERNALS.missing():
        report_warning(READER_INTERNALS.describe(missing))
        return
    reads = _VerifiedReads(load)
    patches.wrap(FileSystemReader, "_slice_file", reads.slice_file)
    patches.intercept(torch.serialization, "_open_file_like", reads.before_open)


class _VerifiedReads:
    def __init__(self, load: CheckpointLoad | None) -> None:
        self._load = load
        self._digests: tuple[str, PartialVerification | None] = ("", None)
        """The ID of the latest load, and its verification if perdure's writer has saved that checkpoint."""

    def slice_file(
        self, original: Callable[..., IO[bytes]], reader: Any, file: IO[bytes], sinfo: Any, *args: Any, **kwargs: Any
    ) -> IO[bytes]:
        """Return a verified record of a shard. torch reads a large one again, as a rule from the page cache."""

        def read_at(nbytes: int, at: int) -> bytes:
            file.seek(at)
            return file.read(nbytes)

        if getattr(sinfo, "transform_descriptors", None):  # it is compressed
            return original(reader, file, sinfo, *args, **kwargs)
        record = Record(sinfo.offset, sinfo.length)
        digests = self._digests_of(reader)
        if digests is not None and (problem := digests.problem_in(str(sinfo.relative_path), *record)):
            self._fail(reader.path, problem)
        content = open_record(read_at, record)
        if compare_crcs(content) is Crcs.DIFFER:
            self._fail(reader.path, record.described_as_corrupt(sinfo.relative_path))
        if not isinstance(content, io.BytesIO):
            return original(reader, file, sinfo, *args, **kwargs)
        content.seek(0)
        return content

    def _digests_of(self, reader: Any) -> PartialVerification | None:
        """perdure's writer gives its tensors no CRC. The search has verified the checkpoint that it has chosen."""
        if self._digests[0] != reader.load_id:
            path = Path(str(reader.path))
            has_digests = not is_url(str(reader.path)) and not self._is_resumed(path) and has_own_manifest(path)
            self._digests = reader.load_id, PartialVerification(path) if has_digests else None
        return self._digests[1]

    def before_open(self, call: Call) -> None:
        """Verify the files that Megatron reads with `torch.load`: `COMMON`, and all those of its format `torch`."""
        name: object = call.get(0, "name_or_buffer")
        if call.get(1, "mode") != "rb" or not isinstance(name, str | Path):
            return
        path = Path(name)
        if path.parent.name.startswith(RANK_PREFIX):
            checkpoint = path.parent.parent
        elif path.name == COMMON:
            checkpoint = path.parent
        else:
            return
        for record, crcs in compare_file(path, whole_file(path)):
            if crcs is Crcs.DIFFER:
                self._fail(checkpoint, record.described_as_corrupt(path.relative_to(checkpoint)))

    def _is_resumed(self, checkpoint: object) -> bool:
        """Whether the round resumes from this checkpoint, in a directory that the search can fall back in."""
        chosen = None if self._load is None else self._load.chosen
        if chosen is None or not chosen.root or is_url(chosen.root):
            return False
        return is_same_directory(checkpoint, chosen.path)

    def _fail(self, checkpoint: object, problem: str) -> NoReturn:
        text = f"the checkpoint {checkpoint} is damaged: {problem}"
        if not self._is_resumed(checkpoint):
            text += "; restore it from a backup, or name another one"
            refuse_script(text)
        raise DamagedCheckpoint(text)
