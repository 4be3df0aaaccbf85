"""The states of a process's random number generators, for checkpoints, rounds, loaders and reruns of a step.

A *stream* is one generator. The global streams are `python`, `numpy`, `torch`, `cuda` for the current GPU, `cuda+N` for
the GPU N places after it, and `megatron/NAME` for each state of Megatron's RNG tracker. GPUs are numbered relative to
the current one, because a rank may resume on another GPU. All states are safe data without tensors.
"""

import os
import pickle
import random
import sys
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, cast

import numpy as np
import torch
import xxhash

from ..protocol.formats import require_format
from .host_random import MERSENNE_BYTES, host_streams, set_host_streams, state_bytes, state_tensor
from .host_random import Streams as Streams
from .host_random import get_state as get_state
from .host_random import set_state as set_state

RandomStates = tuple[Any, ...]
"""The states of the `BASIC` streams, and from format 2 on a dict with the other streams and the world size. A
checkpoint stores it as one value."""

FORMAT = 3
"""Format 2 had NumPy's arrays in place of lists."""
BASIC = ("python", "numpy", "torch", "cuda")
MEGATRON = "megatron.core.tensor_parallel.random"

_WORDS: dict[str, type] = {"MT19937": np.uint32, "Philox": np.uint64, "SFC64": np.uint64}
"""The dtype of the arrays in the state of each of NumPy's bit generators that has any."""
_SEED_BYTES = 8
"""The state of a CUDA generator is its seed, followed by its offset."""


def launched_world_size() -> int:
    """Return the world size from the environment, which perdure sets in each round."""
    return int(os.environ.get("WORLD_SIZE") or 1)


def get_random(gpus: Sequence[torch.device] | None = None) -> RandomStates:
    """Return the state of the global generators. This never creates a CUDA context.

    gpus: the GPUs to include. By default the current one, and all others on which random numbers were drawn.
    """
    streams = host_streams() | _gpu_streams(gpus)
    for name, state in _tracked_states().items():
        streams[f"megatron/{name}"] = state_bytes(state if isinstance(state, torch.Tensor) else state.get_state())
    return states_of(streams)


def set_random(states: RandomStates) -> None:
    set_streams(streams_of(states))


@contextmanager
def preserved_random() -> Generator[None]:
    """Undo all changes that a block makes to the global generators."""
    before = get_random()
    try:
        yield
    finally:
        set_random(before)


def states_of(streams: Mapping[str, Any]) -> RandomStates:
    others = {name: state for name, state in streams.items() if name not in BASIC}
    basic = (without_arrays(streams.get(name)) if name == "numpy" else streams.get(name) for name in BASIC)
    return *basic, {"format": FORMAT, "world_size": launched_world_size(), "streams": others}


def streams_of(states: RandomStates) -> Streams:
    streams = {name: state for name, state in zip(BASIC, states, strict=False) if state is not None}
    for more in states[len(BASIC) :]:
        require_format("the random state", more["format"], FORMAT, 2)
        streams |= more["streams"]
    return {name: with_arrays(state) if name == "numpy" else state for name, state in streams.items()}


def without_arrays(value: Any) -> Any:
    """Replace the arrays in the states of NumPy's generators by lists, because `torch.load` refuses arrays by default.

    value: a state, or dicts, lists and tuples with states in them.
    """
    return _map_states(value, lambda each, dtype: each.tolist() if each.__class__ is np.ndarray else each)


def with_arrays(value: Any) -> Any:
    """Undo `without_arrays`. Arrays, as in earlier formats, are kept."""
    return _map_states(value, _as_array)


def _as_array(value: Any, dtype: Any) -> Any:
    return cast("Any", np.array(value, dtype)) if value.__class__ is list else value


def _map_states(value: Any, convert: Callable[[Any, type], Any], dtype: type | None = None) -> Any:
    kind = value.__class__
    if kind is dict:
        if isinstance(bits := value.get("bit_generator"), str):
            dtype = _WORDS.get(bits)
        return {key: _map_states(each, convert, dtype) for key, each in value.items()}
    if dtype is not None:
        return convert(value, dtype)
    if kind in (list, tuple) and not {dict, list, tuple}.isdisjoint(map(type, value)):
        return value.__class__(_map_states(each, convert) for each in value)
    return value


def world_size_of(states: RandomStates) -> int | None:
    """Return the world size in which the states were taken. Format 1 does not record it."""
    return states[-1]["world_size"] if len(states) > len(BASIC) else None


def basic_streams() -> Streams:
    current = [torch.device("cuda", torch.cuda.current_device())] if torch.cuda.is_initialized() else []
    return host_streams() | _gpu_streams(current)


def set_streams(streams: Mapping[str, Any]) -> None:
    """Set the global streams among `streams`, and ignore other names."""
    set_host_streams(streams)
    tracked: Streams = {}
    for name, state in streams.items():
        if name.startswith("megatron/"):
            tracked[name.removeprefix("megatron/")] = state_tensor(state)
        elif name.partition("+")[0] == "cuda" and torch.cuda.is_available():
            _set_gpu(int(name.partition("+")[2] or 0), state)
    if tracked and MEGATRON in sys.modules:
        _set_tracked_states(tracked)


# ---- single generators ------------------------------------------------------------------------------------------


def is_generator(value: object) -> bool:
    kinds = torch.Generator, random.Random, np.random.Generator, np.random.RandomState
    return issubclass(type(value), kinds) and not isinstance(value, random.SystemRandom)


def generator_like(state: Any) -> Any:
    """Return a new generator of the kind that has `state`."""
    if isinstance(state, bytes):
        return torch.Generator("cpu" if len(state) > MERSENNE_BYTES else "cuda")
    if isinstance(state, tuple):
        return random.Random()
    bits = getattr(np.random, state["bit_generator"])()
    return np.random.RandomState(bits) if "has_gauss" in state else np.random.Generator(bits)


def seeded_like(state: Any, seed: int) -> Any:
    """Return the state that a generator of the same kind has after it is seeded with the 64-bit `seed`."""
    if isinstance(state, int | float):  # a loader's count in shared memory
        return state
    if isinstance(state, bytes):
        if len(state) > MERSENNE_BYTES:
            return state_bytes(torch.Generator().manual_seed(seed).get_state())
        return seed.to_bytes(_SEED_BYTES, sys.byteorder).ljust(len(state), b"\0")
    if isinstance(state, tuple):
        return random.Random(seed).getstate()
    normal = {"has_gauss": 0, "gauss": 0.0} if "has_gauss" in state else {}
    return getattr(np.random, state["bit_generator"])(seed).state | normal


def digest_of(state: Any) -> int:
    """Return a 64-bit hash of a generator's state, or of `Streams`, that is equal in all processes."""
    if state.__class__ is dict:
        state = repr([(name, digest_of(each)) for name, each in state.items()]).encode()
    elif state.__class__ is np.ndarray:
        state = state.tobytes()
    return xxhash.xxh3_64_intdigest(state if isinstance(state, bytes) else pickle.dumps(state, 4))


# ---- the global generators --------------------------------------------------------------------------------------


def _gpu_streams(gpus: Sequence[torch.device] | None) -> Streams:
    if not torch.cuda.is_initialized():
        return {}
    current = torch.cuda.current_device()
    count = torch.cuda.device_count()
    used = (index for index, each in enumerate(torch.cuda.default_generators) if each.get_offset())
    streams: Streams = {}
    for index in dict.fromkeys([current, *used]) if gpus is None else (each.index for each in gpus):
        distance = (index - current) % count
        streams[f"cuda+{distance}" if distance else "cuda"] = state_bytes(torch.cuda.get_rng_state(index))
    return streams


def _set_gpu(distance: int, state: bytes) -> None:
    if distance < (count := torch.cuda.device_count()):
        torch.cuda.set_rng_state(state_tensor(state), (torch.cuda.current_device() + distance) % count)


def _tracker() -> Any:
    return getattr(sys.modules.get(MEGATRON), "_CUDA_RNG_STATE_TRACKER", None)


def _tracked_states() -> dict[str, Any]:
    return {} if (tracker := _tracker()) is None else tracker.get_states()


def _set_tracked_states(states: dict[str, Any]) -> None:
    for name, present in _tracked_states().items():
        if name in states and not isinstance(present, torch.Tensor):  # CUDA graphs refer to this generator
            present.set_state(states[name])
            states[name] = present
    (_tracker() or sys.modules[MEGATRON].get_cuda_rng_tracker()).set_states(states)
