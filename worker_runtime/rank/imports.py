"""Reports the script's imports up to its first restart barrier, as recorded by `startup/sitecustomize`."""

import os
import sys
from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from ...protocol.messages.agent_rank import RANK_MESSAGE_LIMIT, Imported, Step

Changes = Iterable[tuple[bytes, bytes | None]]
LIMIT = RANK_MESSAGE_LIMIT // 2


def take_recorded_imports() -> Imported | None:
    """Stop recording the script's imports, and return those recorded so far.

    Returns None in a forked process, in a second resilient function, and in a process that was started as an unmodified
    script, which has already sent each import.
    """
    watch: Any = next((finder for finder in sys.meta_path if type(finder).__name__ == "ImportWatch"), None)
    if watch is None:
        return None
    sys.meta_path.remove(watch)
    if "PERDURE_ROUND" in os.environ:
        return None
    imported = imported_of(watch.steps, watch.is_library, watch.changes(), tuple(watch.paths), watch.cut)
    try:
        size = len(msgspec.msgpack.encode(imported))
    except UnicodeEncodeError:
        return Imported(cut="sys.path has an entry that is not valid UTF-8")
    return imported if size <= LIMIT else Imported(cut=f"the list of imports exceeds {LIMIT} bytes")


def imported_of(
    steps: list[tuple[str, Changes]],
    is_library: Callable[[str], bool],
    changes: Changes,
    paths: tuple[str, ...],
    cut: str,
) -> Imported:
    """Return the library imports among `steps`, each with the changes to `os.environ` since the previous one."""
    last = {name: index for index, (name, _) in enumerate(steps)}
    kept: list[Step] = []
    before: dict[bytes, bytes | None] = {}
    for index, (name, step_changes) in enumerate(steps):
        before.update(step_changes)
        # If a name occurs twice, the first import failed or was only a lookup.
        if last[name] == index and name in sys.modules and is_library(name):
            kept.append(Step(name, tuple(before.items())))
            before = {}
    before.update(changes)
    return Imported(tuple(kept), tuple(before.items()), paths, cut)
