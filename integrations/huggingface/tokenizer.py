"""Packs the files of a `Trainer`'s tokenizer or processor into one tensor, which is an entry of each checkpoint.

So they are verified, copied and uploaded with the weights. As a tensor they cost a save little, because nothing pickles
them, and the ranks divide equal tensors among themselves. `checkpoint_io/export/tokenizer_files.py` unpacks them.
"""

import hashlib
import io
import tempfile
import zipfile
from pathlib import Path
from typing import Any, NamedTuple

import torch

ENTRY = "perdure_tokenizer"


class StoredTokenizer(NamedTuple):
    """fields: the additions to the model's description. entries: those to the state."""

    fields: dict[str, str]
    entries: dict[str, torch.Tensor]


def stored_tokenizer(trainer: Any) -> StoredTokenizer:
    """Pack the tokenizer or processor that the trainer's `save_model` would save."""
    try:
        tokenizer = trainer.processing_class
        if tokenizer is None:
            tokenizer = getattr(trainer.data_collator, "tokenizer", None)
        if tokenizer is None:
            return StoredTokenizer({"why_no_tokenizer": "the Trainer had no processing_class"}, {})
        name, archive = _packed(tokenizer)
    except Exception as error:  # only an export needs the files, so the training continues
        return StoredTokenizer({"why_no_tokenizer": f"the job could not save it ({type(error).__name__}: {error})"}, {})
    return StoredTokenizer({"tokenizer": name}, {name: archive})


def _packed(tokenizer: Any) -> tuple[str, torch.Tensor]:
    """Return the name of the entry, and a zip archive. The name has a digest, in case the ranks' files differ."""
    buffer = io.BytesIO()
    with tempfile.TemporaryDirectory(prefix="perdure-tokenizer-") as directory, zipfile.ZipFile(buffer, "w") as archive:
        tokenizer.save_pretrained(directory)
        for path in sorted(filter(Path.is_file, Path(directory).rglob("*"))):
            without_time = zipfile.ZipInfo(path.relative_to(directory).as_posix())
            archive.writestr(without_time, path.read_bytes(), zipfile.ZIP_DEFLATED, compresslevel=1)
    data = bytearray(buffer.getvalue())
    return f"{ENTRY}.{hashlib.sha256(data).hexdigest()[:16]}", torch.frombuffer(data, dtype=torch.uint8)
