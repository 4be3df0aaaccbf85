"""Lets a warm-up use the values that the real job has received from `broadcast_object_list`, such as a seed or a name.

Scripts pass None on all ranks but the sender, and fail if it stays. So the rank that warm-ups pretend to be writes what
it receives to the run directory, by the call's place in the script. Only small JSON values are stored, so that reading
one runs no code. A missing or wrong value can only fail a warm-up.
"""

import json
import os
import threading
import zlib
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from inspect import currentframe
from pathlib import Path
from typing import Any

from ....protocol.host.files import write_atomic
from ....protocol.patching.patches import Patches
from ....protocol.warm_up import pretended_rank
from ...collectives.backends import C10D
from ..failure import user_place

OPTIONAL_INTERNALS = ("_tensor_to_object",)

MAX_VALUES = 64
MAX_BYTES = 16_384


def record_broadcasts(rank: int, world_size: int) -> Patches:
    """Return the patches with which a real rank records the values. They are empty on all ranks but one."""
    patches = Patches()
    if rank == pretended_rank(world_size):
        patches.when_imported(C10D, partial(_watch, patches))
    return patches


def _watch(patches: Patches, c10d: Any) -> None:
    recorded: set[Path] = set()

    def decorator(original: Callable[..., Any]) -> Callable[..., Any]:
        def tensor_to_object(tensor: Any, *args: Any, **kwargs: Any) -> Any:
            value = original(tensor, *args, **kwargs)
            index = _index_in_broadcast()
            if index is not None and len(recorded) < MAX_VALUES and tensor.numel() <= MAX_BYTES:
                path = _path(index)
                if path not in recorded:
                    recorded.add(path)
                    _store(path, value)
            return value

        return tensor_to_object

    if hasattr(c10d, "_tensor_to_object"):
        patches.decorate(c10d, "_tensor_to_object", decorator)


def _index_in_broadcast() -> int | None:
    """Return which object of a broadcast the caller's caller is decoding, or None if it is another function."""
    frame: Any = currentframe()
    frame = frame.f_back.f_back
    if frame.f_code.co_name != "broadcast_object_list":
        return None
    return frame.f_locals.get("i")


def _store(path: Path, value: object) -> None:
    def write(data: bytes) -> None:
        with suppress(OSError):
            path.parent.mkdir(mode=0o700, exist_ok=True)
            write_atomic(path, data)

    with suppress(TypeError, ValueError, RuntimeError):  # it is no JSON value, or no thread can be started
        arguments = (json.dumps(value).encode(),)
        # In a thread, because the run directory may be frozen.
        threading.Thread(target=write, args=arguments, name="perdure-broadcast", daemon=True).start()


def replay_broadcast(original: object, object_list: list[Any], *_: object, **__: object) -> None:
    """Stand in for `broadcast_object_list`: keep this rank's objects, and replace each None by a recorded value."""
    for index, value in enumerate(object_list):
        if value is None:
            with suppress(OSError, ValueError):
                object_list[index] = json.loads(_path(index).read_bytes())


def _path(index: int) -> Path:
    place = zlib.crc32(os.fsencode(user_place(currentframe())))
    return Path(os.environ["PERDURE_RUN_DIR"], "broadcasts", f"{place:08x}-{index}.json")
