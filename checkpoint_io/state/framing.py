"""Computes the bytes that `torch.save` writes before and after the data of one contiguous tensor.

Each tensor in a checkpoint file is a complete torch.save archive: a zip with uncompressed records. Everything except
the data follows from dtype and shape, so it is written to the staging buffer once, and a save copies only data.

torch's own zip writer builds the archive and skips the data, as it does under `torch.serialization.skip_data`. The
CRC-32 of the data record is therefore 0. torch never checks it, but `unzip -t` and Python's zipfile report the record
as damaged. perdure's own digests protect the data.
"""

import functools
import io
import math
import pickle
import sys
from dataclasses import dataclass
from typing import Any, cast

import torch

from ...protocol.errors import deliberate
from .flatten import UNSAVED

ALIGNMENT = 64
"""torch starts the data at a multiple of this many bytes from the start of the archive."""


@dataclass(frozen=True, slots=True)
class Frame:
    """A torch.save archive without its data: torch.load can read `head`, `nbytes` of row-major data, then `tail`."""

    head: bytes
    nbytes: int
    tail: bytes

    @property
    def length(self) -> int:
        return len(self.head) + self.nbytes + len(self.tail)


class _FileWithGap(io.BytesIO):
    """Receives an archive, and ignores the writer's seek over the data."""

    # Any built-in function of two integers will do. In a Python function, an interrupt could raise an exception into
    # torch's writer, which then aborts the process.
    seek: Any = staticmethod(max)


@dataclass
class _StorageStandIn:
    kind: type
    elements: int


class PickledCall(tuple[Any, ...]):
    """A function and its arguments, which are unpickled as the result of the call."""

    def __reduce__(self) -> Any:
        return self[0], self[1:]


class _Pickler(pickle.Pickler):
    def persistent_id(self, obj: object) -> object:
        if isinstance(obj, _StorageStandIn):
            return ("storage", obj.kind, "0", "cpu", obj.elements)
        return None


def _pickled(dtype: torch.dtype, shape: tuple[int, ...]) -> tuple[bytes, int]:
    """Return torch.save's `data.pkl` for a contiguous tensor of this dtype and shape, and its data's size in bytes."""
    if dtype in UNSAVED:
        raise deliberate(TypeError(f"tensors of dtype {dtype} are not plain numbers for torch.save; convert them"))
    # A tiny real tensor shows how torch rebuilds this dtype; a meta tensor gives the strides.
    small: Any = torch.zeros(dtype.itemsize, dtype=torch.uint8).view(dtype)
    rebuild, arguments = cast("tuple[Any, tuple[Any, ...]]", small.__reduce_ex__(2))
    strides = torch.empty(shape, dtype=torch.uint8, device="meta").stride()
    storage, offset, _, _, *rest = arguments
    elements = math.prod(shape)
    nbytes = elements * dtype.itemsize
    if isinstance(storage, torch.UntypedStorage):
        stand_in = _StorageStandIn(torch.UntypedStorage, nbytes)
    else:
        stand_in = _StorageStandIn(getattr(torch, storage._pickle_storage_type()), elements)
    out = io.BytesIO()
    # This pickles like a tensor, without allocating one.
    _Pickler(out, protocol=2).dump(PickledCall([rebuild, stand_in, offset, shape, strides, *rest]))
    return out.getvalue(), nbytes


@functools.lru_cache(maxsize=8192)
def frame(dtype: torch.dtype, shape: tuple[int, ...]) -> Frame:
    """Return the bytes that torch.save writes around a tensor's data. Raises TypeError for an unsupported dtype."""
    data, nbytes = _pickled(dtype, tuple(shape))
    records = {
        "data.pkl": data,
        ".format_version": b"1",
        ".storage_alignment": str(ALIGNMENT).encode(),
        "byteorder": sys.byteorder.encode(),
    }
    file = _FileWithGap()
    writer: Any = torch._C.PyTorchFileWriter(file, storage_alignment=ALIGNMENT)  # pyright: ignore[reportPrivateUsage]
    for name, content in records.items():
        writer.write_record(name, content, len(content))
    writer.write_record_metadata("data/0", nbytes)
    data_at = file.tell()
    if nbytes:  # the data is aligned, and the writer has added a short descriptor after it
        data_at -= data_at % ALIGNMENT
    writer.write_end_of_file()
    archive = file.getvalue()
    return Frame(archive[:data_at], nbytes, archive[data_at:])
