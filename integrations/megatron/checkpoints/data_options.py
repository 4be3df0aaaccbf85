"""The options that decide the order of Megatron's training samples, as a checkpoint's `Origin` records them.

Megatron saves only its count of consumed samples. With other options, that count points into another order.
"""

import hashlib
import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, cast

from ..protocols import Config

_DIGESTS = {"blend": "the blend has other datasets", "weights": "the blend has other weights"}
_VALUES = {"split": "the split", "seed": "the seed", "seq_length": "the sequence length"}


def data_options(config: Config) -> dict[str, str]:
    """Return `Origin.data`. config: see `Framework.config`"""
    dataset = getattr(config, "dataset", None)
    paths, weights = _paths_and_weights(_training_blend(dataset))
    seed = _first_value(dataset, "random_seed", "seed")
    if seed is None:
        seed = _first_value(getattr(config, "rng", None), "seed")
    return {
        "blend": _digest(paths),
        "weights": _digest(weights),
        "split": str(_first_value(dataset, "split")),
        "seed": str(seed),
        "seq_length": str(_first_value(dataset, "seq_length", "sequence_length")),
    }


def changes_of_data(saved: Mapping[str, str], current: Mapping[str, str]) -> list[str]:
    """Describe each difference between two results of `data_options`. Releases before 0.9 have saved none."""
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
