"""Decides whether a loader continues from its own state.

The state dict of a stream of Hugging Face's `datasets` lacks the samples in its shuffle buffer. That of litdata's
mixture lacks how far each worker has read each dataset.
"""

from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from ....checkpoint_io.state.kinds import is_stateful
from ...rank.process_hooks import current_round
from .loader_parts import samplers_of
from .positions import Method
from .seeking import is_torchdata_loader, iterates_like_dataloader

OPTIONAL_INTERNALS = ("_starting_state_dict",)

_MODULE = "datasets.iterable_dataset"
_INCOMPLETE = ("datasets.BufferShuffledExamplesIterable", "litdata.CombinedStreamingDataset")
_WIDTH = 256
"""The most entries of a list or dict that are searched for further streams."""


def method_of(loader: Any, *, is_stream: bool) -> Method:
    if not has_own_state(loader):
        return "indices" if iterates_like_dataloader(loader) and not is_stream else "batches"
    if is_stream and _must_refill_buffer(loader):
        return "batches"
    if is_stream or not (is_torchdata_loader(loader) and is_torchdata_loader(loader, "state_dict")):
        return "own"
    parts = (each for each in (loader.dataset, *samplers_of(loader)) if "torchdata" not in each.__class__.__module__)
    is_loaded = loader.next_iter_state is not None or getattr(loader, "_initial_iter_for_state_dict", False)
    return "own" if is_loaded or any(map(has_own_state, parts)) else "indices"


def _must_refill_buffer(loader: Any) -> bool:
    """Whether to read a stream again although it has a state dict, because that lacks a shuffle buffer."""
    if allows_incomplete_state():
        return False
    if issubclass(loader.__class__, IterableDataset):
        return has_incomplete_state(loader)
    # A loader with a `state_dict` method of its own may save more than its position.
    is_torchdatas = is_torchdata_loader(loader, "state_dict") and loader.next_iter_state is None
    return is_torchdatas and has_incomplete_state(loader)


def only_counts(loader: Any, *, is_stream: bool) -> bool:
    """Whether torchdata would resume by reading the stream again, without its random numbers and unchecked."""
    if not (is_stream and is_torchdata_loader(loader, "state_dict")) or has_own_state(loader.dataset):
        return False
    return not _has_entry(loader.state_dict(), "dataset_iter_state")


def has_own_state(value: object) -> bool:
    # accelerate's loaders always have these methods, which work only around a StatefulDataLoader.
    works = getattr(value, "use_stateful_dataloader", True)
    return works and is_stateful(value)


def _has_entry(state: Any, name: str) -> bool:
    is_dict = state.__class__ is dict
    return is_dict and (state.get(name) is not None or any(_has_entry(each, name) for each in state.values()))


def has_incomplete_state(loader: object) -> bool:
    return any(_class_name(stream) in _INCOMPLETE for stream in _streams(loader))


def forget_loaded_state(loader: object) -> None:
    """Keep a stream of `datasets` from beginning each later epoch at the position that it has loaded."""
    for stream in _streams(loader):
        if _class_name(stream) == "datasets.IterableDataset":
            stream._starting_state_dict = None  # `load_state_dict` rejects None in datasets 5.3


def skip_to_epoch(loader: object, epoch: int) -> None:
    """Advance a dataset of MosaicML in another loader than its own. It counts its epochs in shared memory."""
    for stream in _streams(loader):
        if any(kind.__module__ == "streaming.base.dataset" for kind in stream.__class__.__mro__):
            stream.next_epoch = max(stream.next_epoch, epoch)


def allows_incomplete_state() -> bool:
    round = current_round()
    return round is not None and round.settings.inexact_data == "allow"


def _class_name(value: object) -> str:
    return f"{type(value).__module__.partition('.')[0]}.{type(value).__name__}"


def _streams(loader: object) -> list[Any]:
    """Return a loader and the streams that it reads, also through other streams that wrap or mix them."""
    streams = [loader]
    seen = {id(loader)}
    for stream in streams:
        for inner in _members(stream):
            is_stream = issubclass(inner.__class__, DataLoader | IterableDataset) or type(inner).__module__ == _MODULE
            if is_stream and id(inner) not in seen:
                seen.add(id(inner))
                streams.append(inner)
    return streams


def _members(stream: object) -> list[Any]:
    members: list[Any] = []
    for value in getattr(stream, "__dict__", {}).values():
        if value.__class__ in (list, tuple):
            members += value[:_WIDTH]
        elif value.__class__ is dict and len(value) <= _WIDTH:
            members += value.values()
        else:
            members.append(value)
    return members
