"""Decides which files an export has, in the layout of Hugging Face's `save_pretrained`.

An integration can describe its model in the top-level entry `DESCRIPTION`; see `integrations/huggingface/export.py`.
"""

import json
from collections import Counter
from collections.abc import Iterable
from math import inf, prod
from typing import Any, NamedTuple, cast

import msgspec
import torch

from ...protocol.host.text import counted
from ..format.names import named
from ..format.sidecar import CHUNK
from ..state.engines import WHOLE_SHAPES
from .safetensors_files import Exported, divide
from .selection import MODEL, Contents, ExportError, Selection, engines, select
from .sources import Source
from .tokenizer_files import ENTRY as TOKENIZER
from .tokenizer_files import read_tokenizer

DESCRIPTION = "perdure_export"
FORMAT = 1
CONFIG = "config.json"
ADAPTER_CONFIG = "adapter_config.json"
INDEX = "model.safetensors.index.json"
_CONFIGS = (CONFIG, "generation_config.json", ADAPTER_CONFIG)


class Description(msgspec.Struct, frozen=True):
    """What an integration has recorded about the entry `model`, as JSON.

    configs: the contents of the configuration files, by name.
    renamed: the exported names that differ from those in the model. The checkpoint must have these tensors.
    omitted: the tensors that the loader recreates, such as tied weights.
    objection: why the framework could not load an export.
    tokenizer: the entry with the files of the tokenizer or processor. Empty if there is none.
    best_checkpoint: the framework's checkpoint whose model is the result of the training, which has ended here.
    """

    format: int = FORMAT
    configs: dict[str, Any] = {}
    renamed: dict[str, str] = {}
    omitted: list[str] = []
    objection: str = ""
    tokenizer: str = ""
    why_no_tokenizer: str = "an earlier release of perdure has saved the checkpoint"
    best_checkpoint: str = ""


class OutputFile(NamedTuple):
    """A file of an export. Its `contents` are read from the checkpoint on demand, and may raise ExportError."""

    name: str
    size: int
    contents: Iterable[bytes]


class Export(NamedTuple):
    """files: in the order of writing, with the index last. summary, notes: lines for the user.

    best_checkpoint: see `Description`.
    """

    files: list[OutputFile]
    summary: str
    notes: list[str]
    best_checkpoint: str


def plan_export(source: Source, entry: str | None, dtype: str | None, shard_bytes: int) -> Export:
    """Return the files that hold the model of a checkpoint. Raises ExportError.

    entry: the prefix of the model's names; None to find it.
    dtype: torch's name of the dtype for floating-point tensors of 16 bits or more; None keeps the saved ones.
    """
    contents = source.contents()
    weights = {name: path for name, path in contents.tensors.items() if not name.startswith(f"{TOKENIZER}.")}
    selection = select(contents._replace(tensors=weights), entry)
    is_described = selection.entry in (MODEL, f"{MODEL}.module") and DESCRIPTION in contents.values
    description = _decoded(source.text(DESCRIPTION)) if is_described else Description()
    if objection := description.objection or _missing(description, selection):
        if entry is None:
            raise ExportError(f"{objection}; --entry {MODEL} exports the saved tensors under their own names")
        description = Description()
    names = _final_names(selection, description)
    wanted: torch.dtype | None = getattr(torch, dtype) if dtype else None
    shapes = _partitioned(source, contents)
    tensors = [
        Exported(names[name], shapes.get(name, saved.shape), _exported_dtype(saved.dtype, wanted), saved)
        for name, saved in source.prepare(names, {name: prod(shape) for name, shape in shapes.items()}).items()
    ]
    # Other buffers need the rest of a shard's memory. With this size, at most about a quarter is read twice.
    batch_bytes = max(CHUNK, min(shard_bytes // 3, 4 * CHUNK * source.world_size))
    is_adapter = ADAPTER_CONFIG in description.configs  # PEFT reads a single file
    shards = divide(tensors, inf if is_adapter else shard_bytes)
    files = [
        OutputFile(_shard_name(number, len(shards), is_adapter), shard.size, shard.contents(source, batch_bytes))
        for number, shard in enumerate(shards, 1)
    ]
    homes = {each.name: file.name for file, shard in zip(files, shards, strict=True) for each in shard.tensors}
    configs = description.configs
    files += [_json_file(name, _with_dtype(configs[name], dtype)) for name in _CONFIGS if name in configs]
    notes = _notes(selection)
    if description.tokenizer:
        taken = {INDEX, *(file.name for file in files)}
        tokenizer = read_tokenizer(source, description.tokenizer)
        files += [OutputFile(name, len(data), [data]) for name, data in tokenizer.items() if name not in taken]
    elif configs:
        fix = "if the model needs one, add it with its save_pretrained"
        notes.append(f"the export has no tokenizer or processor, because {description.why_no_tokenizer}; {fix}")
    if not is_adapter:
        total = sum(each.nbytes for each in tensors)
        files.append(_json_file(INDEX, {"metadata": {"total_size": total}, "weight_map": homes}))
    summary = f"{counted(len(tensors), 'tensor')} of {selection.entry or '.'!r}"
    return Export(files, summary, notes, description.best_checkpoint)


def _decoded(text: str) -> Description:
    try:
        if (version := json.loads(text)["format"]) != FORMAT:
            raise ExportError(f"the model's description has format {version}, not {FORMAT}: upgrade perdure")
        return msgspec.json.decode(text, type=Description)
    except (ValueError, TypeError, KeyError, msgspec.DecodeError) as error:
        raise ExportError(f"the entry {DESCRIPTION!r} is not a description of a model: {error}") from error


def _missing(description: Description, selection: Selection) -> str:
    missing = sorted(description.renamed.keys() - selection.names.values())
    return f"{named(missing)}: part of the adapter, but frozen and therefore not in the checkpoint" if missing else ""


def _final_names(selection: Selection, description: Description) -> dict[str, str]:
    omitted = set(description.omitted)
    names = {
        saved: description.renamed.get(name, name) for saved, name in selection.names.items() if name not in omitted
    }
    if twice := [name for name, count in Counter([*names.values(), "__metadata__"]).items() if count > 1]:
        raise ExportError(f"{named(twice)}: two tensors would get this name; export the parts separately, with --entry")
    return names


def _partitioned(source: Source, contents: Contents) -> dict[str, tuple[int, ...]]:
    """Return the shapes of the parameters of which each rank has saved a flat partition, as under ZeRO-3."""
    shapes: dict[str, tuple[int, ...]] = {}
    for prefix in ("".join(f"{key}." for key in engine) for engine in engines(contents)):
        if (entry := prefix + WHOLE_SHAPES) not in contents.values:
            raise ExportError(f"the checkpoint lacks {entry!r}, so the shapes of the engine's parameters are unknown")
        shapes |= {f"{prefix}module.{name}": tuple(shape) for name, shape in json.loads(source.text(entry)).items()}
    return shapes


def _exported_dtype(saved: torch.dtype, wanted: torch.dtype | None) -> torch.dtype:
    return wanted if wanted and saved.is_floating_point and saved.itemsize > 1 else saved


def _shard_name(number: int, count: int, is_adapter: bool) -> str:
    if count > 1:
        return f"model-{number:05}-of-{count:05}.safetensors"
    return "adapter_model.safetensors" if is_adapter else "model.safetensors"


def _with_dtype(config: Any, dtype: str | None) -> Any:
    """Set the dtype in a model's configuration and in those of its parts, because `from_pretrained` converts to it."""
    if dtype is None or not isinstance(config, dict):
        return config
    entries = cast("dict[str, Any]", config)
    keys = ("dtype", "torch_dtype") if "model_type" in entries else ()
    return {key: dtype if key in keys else _with_dtype(value, dtype) for key, value in entries.items()}


def _json_file(name: str, value: object) -> OutputFile:
    data = json.dumps(value, indent=2).encode() + b"\n"
    return OutputFile(name, len(data), [data])


def _notes(selection: Selection) -> list[str]:
    notes = [f"left out, because they are not tensors: {named(selection.values)}"] if selection.values else []
    return notes + ([f"other entries, which --entry selects: {named(selection.others)}"] if selection.others else [])
