"""`exact_state`: completes a trainer's state with what PyTorch keeps out of sight."""

from collections.abc import Mapping
from typing import Any

from torch.utils.data import DataLoader

from ..data.histories import FOLLOWING
from ..data.readers import READERS, Readers
from ..data.stateful_loaders import follow_world_size
from ..migrations import ReleasedGroups, ReleasedModules
from .changes import Changes, changes_of
from .ddp_models import DdpModels, bucket_layouts
from .random_state import RandomState

__all__ = ["ADDED", "bucket_layouts", "exact_state", "state_with"]

ADDED = "perdure"


def exact_state(**entries: Any) -> dict[str, Any]:
    """Return a state for `round.checkpointer` from which training continues bit for bit as in an undisturbed run.

    The state has the given entries, and an entry `perdure` with what their state dicts lack: this rank's global random
    number generators, the bucket layout and hook state of DistributedDataParallel, and whatever else changes in the
    entries after this call, such as a layer's attributes or `requires_grad`. Build it once per round, and restore it
    last, because random numbers that are drawn after the restore are missing from the next step.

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
    return state_with(entries, changes_of(entries))


def state_with(
    entries: Mapping[str, Any], changes: Changes | None, counters: Mapping[str, int] | None = None
) -> dict[str, Any]:
    """Like `exact_state`, for a loop or an adapter that keeps its own `Changes`.

    counters: the first values of further integers that are saved, any of which may be a position in the data.
    """
    if ADDED in entries:
        raise TypeError(f"exact_state adds the entry {ADDED!r} itself: give yours another name")
    for name, entry in entries.items():
        follow_world_size(entry)
        if isinstance(entry, DataLoader) and not hasattr(entries[name], "state_dict"):
            raise TypeError(
                f"{name!r} is a DataLoader, which does not know its position: wrap it in perdure.ResumableLoader, and "
                "iterate over the wrapper"
            )
    added: dict[str, Any] = {
        "random": RandomState(),
        "buckets": DdpModels(entries),
        "modules": ReleasedModules(entries),
        "groups": ReleasedGroups(entries),
    }
    if (histories := FOLLOWING.get()) is not None:  # perdure's loop follows the loaders that were not passed
        added["loaders"] = histories
    if changes is not None:
        added[READERS] = Readers({**entries, **(counters or {})}, ADDED, changes.graph)
        added["changes"] = changes
    return {**entries, ADDED: added}
