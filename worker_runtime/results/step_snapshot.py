"""Snapshots of the state that a rerun of a step must start from: its batches, RNG state and module buffers."""

import pickle
import random
import sys
from collections import UserDict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from copy import copy
from ctypes import string_at
from typing import Any, Generic, TypeVar, cast

import torch
import xxhash
from torch import Tensor, nn

from ...protocol.errors import PerdureError
from .device import gpus_of
from .signature import signature

T = TypeVar("T")

MEGATRON = "megatron.core.tensor_parallel.random"
"""The module with Megatron's own RNG states, which are either shared within a tensor-parallel group or per rank."""


MAIN_GRAD = "main_grad"
"""The attribute in which Megatron-LM and Transformer Engine accumulate a parameter's gradients."""


class CannotReplay(PerdureError, TypeError):
    """The step cannot be rerun from the same state. The message explains how to change the training script.

    For example, the script modified a batch in place, left gradients from the previous step, or called
    `optimizer.step()` inside the loop over `round.replayable`.
    """


def check_modules(call: str, modules: Sequence[object]) -> None:
    """Raise CannotReplay unless `modules` are one or more `nn.Module`s, whose gradients a rerun must clear."""
    given = [type(each).__name__ for each in modules if not isinstance(each, nn.Module)]
    if given or not modules:
        raise CannotReplay(f"{call} takes the model as a torch.nn.Module, not {given[0] if given else 'nothing'}")


class Batches(Generic[T]):
    """An iterator over the batches of one step, which yields the same batches again after `rewind`."""

    def __init__(self, data: Iterator[T], gpus: Sequence[torch.device] | None = None) -> None:
        """Record the batches of `data`. `gpus` are the GPUs whose RNG state is kept with each; see `RandomNumbers`."""
        if not hasattr(data, "__next__"):
            what = type(data).__name__
            raise CannotReplay(f"round.replayable takes an iterator, not a {what}: call iter() before the loop")
        self._data = data
        self._gpus = gpus
        self._kept: list[tuple[T, list[tuple[Tensor, int]], RandomNumbers]] = []
        self._at = 0

    def __iter__(self) -> Iterator[T]:
        return self

    def __next__(self) -> T:
        if self._at == len(self._kept):
            batch = next(self._data)
            drawn = RandomNumbers(self._gpus)  # loading the batch may have drawn random numbers
            self._kept.append((batch, [(each, each._version) for each in _tensors(batch)], drawn))
        else:
            batch, _, drawn = self._kept[self._at]
            drawn.restore()
        self._at += 1
        # Copy the container, because the trainer may pop entries from it. Hugging Face's batches are a UserDict.
        return copy(batch) if type(batch) in (dict, list) or issubclass(type(batch), UserDict) else batch

    def check(self) -> None:
        """Raise CannotReplay if a tensor of a batch was modified in place."""
        if any(tensor._version != version for _, tensors, _ in self._kept for tensor, version in tensors):
            text = "a tensor of a batch was changed in place, so this step cannot be rerun with the same input"
            raise CannotReplay(f"{text}: modify a copy instead, such as tensor.clone()")

    def rewind(self) -> None:
        self._at = 0


def _tensors(batch: object) -> Iterator[Tensor]:
    if isinstance(batch, Tensor):
        yield batch
    elif isinstance(batch, Mapping):
        for each in cast(Mapping[object, object], batch).values():
            yield from _tensors(each)
    elif isinstance(batch, list | tuple):
        for each in cast(Sequence[object], batch):
            yield from _tensors(each)


class _MegatronStates:
    """A snapshot of Megatron's RNG states, by name. With CUDA graphs they are generators, which change in place."""

    def __init__(self) -> None:
        self._tracker: Any = getattr(sys.modules.get(MEGATRON), "_CUDA_RNG_STATE_TRACKER", None)
        states: dict[str, Any] = self._tracker.get_states() if self._tracker is not None else {}
        self._kept = {
            name: (each, each.get_state() if isinstance(each, torch.Generator) else None)
            for name, each in states.items()
        }

    def restore(self) -> None:
        for state, value in self._kept.values():
            if value is not None:
                state.set_state(value)
        if self._kept:
            self._tracker.set_states({name: state for name, (state, _) in self._kept.items()})

    def states(self) -> list[Tensor]:
        return [state if value is None else value for state, value in self._kept.values()]


class RandomNumbers:
    """A snapshot of the random number generators of torch, the given GPUs, Megatron, Python and numpy."""

    def __init__(self, gpus: Sequence[torch.device] | None = None) -> None:
        """Without `gpus`, the generator of the current device is kept if CUDA is in use."""
        self._python = random.getstate()
        self._numpy: Any = sys.modules.get("numpy")
        self._of_numpy = _numpy_state(self._numpy) if self._numpy is not None else None
        self._torch = torch.get_rng_state()
        self._cuda = {gpu: torch.cuda.get_rng_state(gpu) for gpu in (gpus_of(()) if gpus is None else gpus)}
        self._megatron = _MegatronStates()

    def restore(self) -> None:
        random.setstate(self._python)
        if self._numpy is not None:
            self._numpy.random.set_state(self._of_numpy)
        torch.set_rng_state(self._torch)
        for gpu, state in self._cuda.items():
            torch.cuda.set_rng_state(state, gpu)
        self._megatron.restore()

    def digest(self) -> str:
        states = [self._torch, *self._cuda.values(), *self._megatron.states()]
        numbers = (self._python, self._of_numpy, [int(signature(state)) for state in states])
        return xxhash.xxh3_64_hexdigest(pickle.dumps(numbers))


MERSENNE_BYTES = 624 * 4 + 4
"""Size of the state of numpy's default generator, MT19937."""
HAS_SECOND_NORMAL = 3
"""Index of `has_gauss` in numpy's state. Normal values are drawn in pairs; the second is cached outside the generator.
"""
_last_of_numpy: tuple[bytes, Any] = (b"", None)


def _numpy_state(numpy: Any) -> Any:
    """Return `numpy.random.get_state()`. That call is slow, so its result is cached until the generator changes."""
    global _last_of_numpy
    generator = numpy.random.get_bit_generator()
    if type(generator) is not numpy.random.MT19937:
        return numpy.random.get_state()
    memory = string_at(generator.ctypes.state_address, MERSENNE_BYTES)
    kept, state = _last_of_numpy
    if memory != kept or state[HAS_SECOND_NORMAL]:
        state = numpy.random.get_state()
        _last_of_numpy = memory, state
    return state


class Conditions:
    """A snapshot of the RNG state and of the buffers of `modules`."""

    def __init__(self, modules: Iterable[nn.Module]) -> None:
        # This runs in every step, so avoid `buffers()` and `parameters()`, which take milliseconds for a large model.
        self._modules = _all_modules(modules)
        self._buffers = [
            (module, name, buffer, buffer.detach().clone())
            for module in self._modules
            if module._buffers  # pyright: ignore[reportPrivateUsage]
            for name, buffer in module._buffers.items()  # pyright: ignore[reportPrivateUsage]
            if buffer is not None
        ]
        self.gpus = gpus_of(self._parameters())
        self._random = RandomNumbers(self.gpus)

    def refuse_gradients(self) -> None:
        """Raise CannotReplay if any parameter has a gradient."""
        if any(each.grad is not None for each in self._parameters()):
            text = "the parameters already have gradients, which a rerun of the step could not restore"
            raise CannotReplay(f"{text}: call optimizer.zero_grad() before round.replayable, with set_to_none")

    def restore(self) -> None:
        """Restore the buffers and the RNG state, and clear the gradients."""
        with torch.no_grad():
            for parameter in self._parameters():
                parameter.grad = None
                summed = getattr(parameter, MAIN_GRAD, None)
                if isinstance(summed, Tensor):
                    summed.zero_()
            for owner, name, buffer, value in self._buffers:
                buffer.copy_(value)
                setattr(owner, name, buffer)
        self._random.restore()

    def _parameters(self) -> Iterator[nn.Parameter]:
        """Yield the modules' current parameters.

        These cannot be cached, because FSDP swaps them: unsharded ones for a forward pass, which remain after an
        evaluation, and shards after a backward pass.
        """
        for module in self._modules:
            for parameter in module._parameters.values():  # pyright: ignore[reportPrivateUsage]
                if parameter is not None:
                    yield parameter


def _all_modules(roots: Iterable[nn.Module]) -> list[nn.Module]:
    """Return `roots` and all their submodules, without duplicates."""
    found = list(dict.fromkeys(roots))
    known = set(found)
    for module in found:  # the list grows during the loop
        for each in module._modules.values():  # pyright: ignore[reportPrivateUsage]
            if each is not None and each not in known:
                known.add(each)
                found.append(each)
    return found
