"""Copies of the state that a rerun of a step must start from: its batches, RNG state and module buffers."""

from collections import UserDict
from collections.abc import Iterable, Iterator, Sequence
from copy import copy

import torch
from torch import Tensor, nn

from ...checkpoint_io.random_state import RandomStates, get_random, set_random
from ...checkpoint_io.state.kinds import nested_entries
from ...protocol.errors import PerdureError
from .device import gpus_of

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


class Batches[T]:
    """An iterator over the batches of one step, which yields the same batches again after `rewind`."""

    def __init__(self, data: Iterator[T], gpus: Sequence[torch.device] | None = None) -> None:
        """Record the batches of `data`. `gpus` are the GPUs whose RNG state is kept with each; see `get_random`."""
        if not hasattr(data, "__next__"):
            what = type(data).__name__
            raise CannotReplay(f"round.replayable takes an iterator, not a {what}: call iter() before the loop")
        self._data = data
        self._gpus = gpus
        self._kept: list[tuple[T, list[tuple[Tensor, int]], RandomStates]] = []
        self._at = 0

    def __iter__(self) -> Iterator[T]:
        return self

    def __next__(self) -> T:
        if self._at == len(self._kept):
            batch = next(self._data)
            drawn = get_random(self._gpus)  # loading the batch may have drawn random numbers
            self._kept.append((batch, [(each, each._version) for each in _tensors(batch)], drawn))
        else:
            batch, _, drawn = self._kept[self._at]
            set_random(drawn)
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
    for entry in nested_entries(batch).values():
        yield from _tensors(entry)


class Conditions:
    """A copy of the RNG state and of the buffers of `modules`."""

    def __init__(self, modules: Iterable[nn.Module]) -> None:
        # This runs in every step, so avoid `buffers()` and `parameters()`, which take milliseconds for a large model.
        self._modules = dict.fromkeys(layer for module in modules for layer in module.modules())
        self._buffers = [
            (module, name, buffer, buffer.detach().clone())
            for module in self._modules
            if module._buffers  # pyright: ignore[reportPrivateUsage]
            for name, buffer in module._buffers.items()  # pyright: ignore[reportPrivateUsage]
            if buffer is not None
        ]
        self.gpus = gpus_of(self._parameters())
        self._random = get_random(self.gpus)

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
        set_random(self._random)

    def _parameters(self) -> Iterator[nn.Parameter]:
        """Yield the modules' current parameters.

        These cannot be cached, because FSDP swaps them: unsharded ones for a forward pass, which remain after an
        evaluation, and shards after a backward pass.
        """
        for module in self._modules:
            for parameter in module._parameters.values():  # pyright: ignore[reportPrivateUsage]
                if parameter is not None:
                    yield parameter
