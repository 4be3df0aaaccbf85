"""`exact_state`: completes a trainer's state with what PyTorch keeps out of sight."""

from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from .buckets import BucketLayout
from .random_state import RandomState

ADDED = "perdure"


def exact_state(**entries: Any) -> dict[str, Any]:
    """Return a state for `round.checkpointer` from which training continues bit for bit as in an undisturbed run.

    The state has the given entries, and an entry `perdure` with this rank's global random number generators and the
    bucket layout of each DistributedDataParallel model among the entries. Build it once per round, and restore it last,
    because random numbers that are drawn after the restore are missing from the next step.

    Args:
        **entries: Models, optimizers, schedulers, scalers, a `ResumableLoader`, and anything else that can be saved.

    Returns:
        The state, for `restore` and `save`.

    Raises:
        TypeError: If an entry is a DataLoader that cannot save its position, or is named `perdure`.

    Example:
        ```python
        model = DistributedDataParallel(build_model())
        loader = perdure.ResumableLoader(DataLoader(dataset, sampler=DistributedSampler(dataset)))
        state = perdure.exact_state(model=model, optimizer=optimizer, loader=loader)
        done = round.checkpointer.restore(state) or 0
        ```
    """
    if ADDED in entries:
        raise TypeError(f"exact_state adds the entry {ADDED!r} itself: give yours another name")
    buckets: dict[str, BucketLayout] = {}
    for name, entry in entries.items():
        if isinstance(entry, DataLoader) and not hasattr(entries[name], "state_dict"):
            raise TypeError(
                f"{name!r} is a DataLoader, which does not know its position: wrap it in perdure.ResumableLoader, and "
                "iterate over the wrapper"
            )
        buckets |= bucket_layouts(name, entries[name])
    return {**entries, ADDED: {"random": RandomState(), "buckets": buckets}}


def bucket_layouts(name: str, entry: Any) -> dict[str, BucketLayout]:
    """Return the layouts of the DDP models in `entry`, which may be in a list, a dict or a compiled module."""
    if isinstance(entry, DistributedDataParallel):
        return {name: BucketLayout(entry)}
    inside: Any = ()
    if isinstance(entry, nn.Module):
        inside = entry.named_children()
    elif isinstance(entry, dict):
        inside = entry.items()  # pyright: ignore[reportUnknownVariableType]
    elif isinstance(entry, list):
        inside = enumerate(entry)  # pyright: ignore[reportUnknownVariableType, reportUnknownArgumentType]
    return {path: layout for key, each in inside for path, layout in bucket_layouts(f"{name}/{key}", each).items()}
