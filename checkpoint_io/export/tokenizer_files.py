"""Reads the files of a tokenizer or processor from a checkpoint; see `integrations/huggingface/tokenizer.py`."""

import io
import zipfile
import zlib
from pathlib import PurePosixPath

import torch

from ..restore.plan import RequiredTensor
from ..state.boxes import Box
from ..state.memory import view_of
from .selection import ExportError
from .sources import Source

ENTRY = "perdure_tokenizer"
"""The beginning of the name of a tensor that holds a zip archive."""
LARGEST_BYTES = 2 << 30
"""The limit for all files together, which are unpacked in memory."""


def read_tokenizer(source: Source, name: str) -> dict[str, bytes]:
    """Return the files in the tensor `name`, by their relative paths. Raises ExportError."""
    saved = source.prepare([name], {})[name]
    data = torch.empty(saved.shape, dtype=saved.dtype)
    source.fill([RequiredTensor(name, data, saved.shape, Box((0,) * len(saved.shape), saved.shape))])
    try:
        with zipfile.ZipFile(io.BytesIO(view_of(data))) as archive:
            if sum(member.file_size for member in archive.infolist()) > LARGEST_BYTES:
                raise ExportError(f"the tokenizer's files exceed the limit of {LARGEST_BYTES:,} bytes")
            return {_checked(path): archive.read(path) for path in archive.namelist()}
    except (zipfile.BadZipFile, zlib.error) as error:
        raise ExportError(f"the entry {name!r} holds no tokenizer: {error}") from error


def _checked(path: str) -> str:
    if path.startswith("/") or ".." in PurePosixPath(path).parts:
        raise ExportError(f"the tokenizer has the file {path!r}, which is outside the export")
    return path
