"""The options that select Megatron's training data, as a checkpoint's `Origin` records them.

They identify an experiment, and name the cause of another order of samples. They stand for that order only if
`sample_order.py` cannot compare it: for other kinds of datasets, and for checkpoints from before release 0.12.
"""

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import Any, cast

from ..protocols import Config

_DIGESTS = {
    "blend": "the blend has other datasets",
    "weights": "the blend has other weights",
    "source": "the dataset has another source",
}
_VALUES = {"split": "the split", "seed": "the seed", "seq_length": "the sequence length"}
_SOURCE_FIELDS = ("hf_dataset", "source", "source_weights", "dataset_name", "dataset_subset", "maker_name")
"""The fields that select a fine-tuning's data from Hugging Face. Stored digests cover each of them."""
_ACCESS_OPTIONS = frozenset(
    {
        "token", "use_auth_token", "storage_options", "download_config", "download_mode", "cache_dir", "num_proc",
        "keep_in_memory", "trust_remote_code", "verification_mode",
    }
)  # fmt: skip
"""The arguments of `datasets.load_dataset` that select no data. Credentials among them stay out of the digest too."""


def data_options(config: Config) -> dict[str, str]:
    """Return `Origin.data`. config: see `Framework.config`"""
    dataset = getattr(config, "dataset", None)
    paths, weights = _paths_and_weights(_training_blend(dataset))
    seed = _first_value(dataset, "random_seed", "seed")
    if seed is None:
        seed = _first_value(getattr(config, "rng", None), "seed")
    options = {
        "blend": _digest(paths),
        "weights": _digest(weights),
        "split": str(_first_value(dataset, "split")),
        "seed": str(seed),
        "seq_length": str(_first_value(dataset, "seq_length", "sequence_length")),
    }
    if source := _source(dataset):
        options["source"] = _digest(source)
    return options


def changes_of_data(saved: Mapping[str, str], current: Mapping[str, str]) -> list[str]:
    """Describe each difference between two results of `data_options`. Earlier releases have saved fewer, or none."""
    changed = [name for name in current if name in saved and saved[name] != current[name]]
    if "blend" in changed and "weights" in changed:  # other datasets nearly always come with other weights
        changed.remove("weights")
    return [_DIGESTS.get(name) or f"{_VALUES[name]} is {current[name]} instead of {saved[name]}" for name in changed]


def _first_value(block: object, *names: str) -> Any:
    values = (getattr(block, name, None) for name in names)
    return next((value for value in values if value is not None), None)


def _training_blend(dataset: object) -> object:
    """Return the training's paths and weights, in whichever form the script has given them."""
    if per_split := _first_value(dataset, "blend_per_split"):
        return per_split[0]
    # Megatron-LM can take the blend from a file. If that is unreadable, Megatron reports it.
    with suppress(OSError, ValueError, KeyError, TypeError):
        if path := _first_value(dataset, "data_args_path"):
            return Path(path).read_text()
        if path := _first_value(dataset, "per_split_data_args_path"):
            return json.loads(Path(path).read_text())["train"]
    return _first_value(dataset, "blend", "data_path", "train_data_path", "dataset_root")


def _source(dataset: object) -> list[str]:
    """Describe the training data of a fine-tuning that has a manifest, or a source on Hugging Face."""
    # If the manifest is unreadable, Bridge reports it.
    with suppress(OSError, ValueError, KeyError, TypeError):
        if path := _first_value(dataset, "per_split_data_source_manifest_path"):
            paths, weights = _paths_and_weights(json.loads(Path(path).read_bytes())["train"])
            return paths + weights
    return list(_settings({name: getattr(dataset, name, None) for name in _SOURCE_FIELDS}))


def _settings(value: object, name: str = "") -> Iterator[str]:
    """Yield the plain values inside `value` with their names. Other objects may print differently in each process."""
    if is_dataclass(value):  # Bridge converts a mapping to that class
        value = {field.name: getattr(value, field.name, None) for field in fields(value)}
    if isinstance(value, str | int | float | Path):
        yield f"{name}={value}"
    elif isinstance(value, Mapping):
        items = {str(key): item for key, item in cast(Mapping[object, object], value).items()}
        for key in sorted(items.keys() - _ACCESS_OPTIONS):
            yield from _settings(items[key], f"{name}.{key}")
    elif isinstance(value, Sequence):
        for item in cast(Sequence[object], value):
            yield from _settings(item, name)


def _paths_and_weights(blend: object) -> tuple[list[str], list[str]]:
    """Separate a blend. The weights become shares, because Megatron divides them by their sum."""
    paths: list[str] = []
    weights: list[float] = []
    for word in _words(blend):
        try:
            weights.append(float(word))
        except ValueError:
            paths.append(word)
    total = sum(weights) or 1.0
    return paths, [f"{weight / total:.9g}" for weight in weights]


def _words(value: object) -> Iterator[str]:
    if isinstance(value, list | tuple):
        for item in cast(list[object], value):
            yield from _words(item)
    elif isinstance(value, str | int | float | Path):
        yield from str(value).split()


def _digest(words: list[str]) -> str:
    return hashlib.sha256(repr(words).encode()).hexdigest()[:16]
