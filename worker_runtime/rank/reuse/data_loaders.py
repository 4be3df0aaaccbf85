"""Repairs DataLoaders with `persistent_workers` that were created outside the training function.

Such a loader starts each epoch by waiting for an acknowledgement from its workers. If an interrupt or a worker's death
ends that wait, the loader mistakes late acknowledgements for data in all later rounds. So it needs new workers.
"""

import traceback

from ..failure import chain


def renew_workers(error: BaseException) -> None:
    """Discard the persistent workers of each DataLoader whose start of an epoch was cut short by `error`."""
    for each in chain(error):
        for frame, _ in traceback.walk_tb(each.__traceback__):
            if frame.f_code.co_name != "_reset":
                continue
            names = frame.f_locals
            loader = names.get("loader")
            iterator = names.get("self")
            if iterator is not None and getattr(loader, "_iterator", None) is iterator:
                loader._iterator = None  # pyright: ignore[reportOptionalMemberAccess]
