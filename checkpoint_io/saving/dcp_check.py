"""Checks that the installed torch can read the `.metadata` that `dcp_metadata` writes.

Rank 0 runs the check before its first checkpoint on an untested torch, because the checkpoint daemon, which writes the
file, does not import torch. Importing this module fails if torch lacks one of the classes.
"""

import pickle
from dataclasses import MISSING, fields
from typing import Any

import torch
from torch.distributed.checkpoint import metadata as dcp
from torch.distributed.checkpoint.filesystem import _StorageInfo as StorageInfo  # pyright: ignore[reportPrivateUsage]

from ...protocol.checkpoints import SaveId
from ...protocol.host.versions import TESTED_TORCH
from ..format.dcp_metadata import encode
from ..format.sidecar import VERSION, DataFile, Item, Sidecar


class TorchDiffers(RuntimeError):
    """torch's `.metadata` classes differ from those that perdure writes."""


def check_against_torch() -> None:
    """Raise TorchDiffers unless the installed torch correctly reads a sample `.metadata` that perdure encodes."""
    oldest, newest = (".".join(map(str, version)) for version in (TESTED_TORCH[0], TESTED_TORCH[-1]))
    advice = (
        f"this perdure cannot write checkpoints that DCP of torch {torch.__version__} reads; use torch {oldest} to"
        f" {newest}"
    )
    try:
        written: Any = pickle.loads(encode(_sample()))
        wanted = _wanted()
    except Exception as error:
        raise TorchDiffers(f"{advice} ({type(error).__name__}: {error})") from error
    for field in ("state_dict_metadata", "planner_data", "storage_data", "storage_meta"):
        if getattr(written, field, None) != getattr(wanted, field):
            raise TorchDiffers(f"{advice} ({field} is {getattr(written, field, None)}, not {getattr(wanted, field)})")
    tensor = written.state_dict_metadata["w"]
    index, info = next(iter(written.storage_data.items()))
    for part in (written, tensor, tensor.properties, tensor.chunks[0], index, info, written.storage_meta):
        missing = [
            field.name
            for field in fields(part)
            if field.name not in vars(part) and field.default is MISSING and field.default_factory is MISSING
        ]
        if missing:
            raise TorchDiffers(f"{advice} ({type(part).__name__} has the new fields {', '.join(missing)})")


def _sample() -> list[Sidecar]:
    """Return the sidecars of two ranks with a sharded tensor, a scalar and a value."""
    half = Item("w", ("w",), (4, 2), (0, 0), (2, 2), "bfloat16", None, 0, 0, 900, 64, 8)
    other = Item("w", ("w",), (4, 2), (2, 0), (2, 2), "bfloat16", None, 0, 0, 900, 64, 8)
    scalar = Item("o.s", ("o", "s"), (), (), (), "int64", None, 0, 1 << 40, 800, 0, 8)
    value = Item("o.0", ("o", 0), (), None, (), "", None, 1, 0, 70, 0, 0)
    files = (DataFile(0, ()), DataFile(0, ()))
    save = SaveId(7, 1, 2)
    return [
        Sidecar(VERSION, save, 0, 2, (half, scalar), files),
        Sidecar(VERSION, save, 1, 2, (other, value), files, held=("o.s",)),
    ]


def _wanted() -> dcp.Metadata:
    def described(dtype: torch.dtype, size: list[int], offsets: list[list[int]], sizes: list[int]) -> Any:
        chunks = [dcp.ChunkStorageMetadata(torch.Size(offset), torch.Size(sizes)) for offset in offsets]
        return dcp.TensorStorageMetadata(dcp.TensorProperties(dtype=dtype), torch.Size(size), chunks)

    return dcp.Metadata(
        {
            "w": described(torch.bfloat16, [4, 2], [[0, 0], [2, 0]], [2, 2]),
            "o.s": described(torch.int64, [], [[]], []),
            "o.0": dcp.BytesStorageMetadata(),
        },
        {"w": ("w",), "o.s": ("o", "s"), "o.0": ("o", 0)},
        {
            dcp.MetadataIndex("w", [0, 0], 0): StorageInfo("__0_0.distcp", 0, 900),
            dcp.MetadataIndex("w", [2, 0], 1): StorageInfo("__1_0.distcp", 0, 900),
            dcp.MetadataIndex("o.s", [], 0): StorageInfo("__0_0.distcp", 1 << 40, 800),
            dcp.MetadataIndex("o.0"): StorageInfo("__1_1.distcp", 0, 70),
        },
        dcp.StorageMeta(save_id="7-1-2"),
    )
