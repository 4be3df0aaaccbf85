"""Saves the large NumPy arrays in a state's values as tensors, so that they are copied only to the staging buffer.

A pickle would take several times an array's memory, and could not hold 4 GiB. So the value's pickle has an out-of-band
buffer (PEP 574) in place of each array's bytes, wherever in the value the array is. A restore reads the bytes first,
and then unpickles the value like any other.

The bytes are tensors with the path `(ARRAYS, the value's name, a number)`. They are always in the shard of their value,
and are no part of the state's structure.
"""

from dataclasses import replace
from typing import Any

import numpy as np
import torch

from ..format.structure import ARRAYS
from .flatten import Flat
from .kinds import SCALARS
from .statefuls import find_in_pickle
from .values import PACKED_NAMES, dump_named, is_large_array


def with_arrays_as_tensors(flat: Flat) -> Flat:
    """Return `flat` with the large arrays of its values among its tensors. Raises UnsavableState."""
    values = dict(flat.values)
    paths = dict(flat.paths)
    tensors: dict[str, torch.Tensor] = {}
    for name, value in flat.values.items():
        if type(value) in SCALARS or name.endswith(PACKED_NAMES) or not find_in_pickle(value, is_large_array):
            continue
        arrays: list[Any] = []
        values[name] = dump_named(name, value, arrays)
        for number, array in enumerate(arrays):
            path = ARRAYS, name, str(number)
            fqn = ".".join(path)
            paths[fqn] = path
            data = np.require(array.view(np.uint8), requirements="W")  # torch warns about read-only memory
            tensors[fqn] = torch.as_tensor(data, device="cpu")
    if not tensors:
        return flat
    signature = flat.signature, tuple((name, tensor.shape) for name, tensor in tensors.items())
    return replace(flat, tensors=flat.tensors | tensors, values=values, paths=paths, signature=signature)
