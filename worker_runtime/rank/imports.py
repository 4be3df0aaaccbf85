"""What the program has imported until its first gate, from the notes of `startup/sitecustomize`."""

import os
import sys
from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from ...protocol.messages.agent_rank import RANK_MESSAGE_LIMIT, Imported, Step

Changes = Iterable[tuple[bytes, bytes | None]]
LIMIT = RANK_MESSAGE_LIMIT // 2


def take_notes() -> Imported | None:
    """End the taking of notes and return them; None in a forked process and in a second resilient function.

    Also None in a process that was started as an unmodified script, because it has sent each note already.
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
        return Imported(cut="sys.path has an entry that is no text")
    return imported if size <= LIMIT else Imported(cut=f"what it imports does not fit into {LIMIT} bytes")


def imported_of(
    steps: list[tuple[str, Changes]],
    is_library: Callable[[str], bool],
    changes: Changes,
    paths: tuple[str, ...],
    cut: str,
) -> Imported:
    """The imports of libraries, each with all changes of the environment since the one before."""
    last = {name: index for index, (name, _) in enumerate(steps)}
    kept: list[Step] = []
    before: dict[bytes, bytes | None] = {}
    for index, (name, step_changes) in enumerate(steps):
        before.update(step_changes)
        # If a name comes twice, the first import has failed, or was only a lookup.
        if last[name] == index and name in sys.modules and is_library(name):
            kept.append(Step(name, tuple(before.items())))
            before = {}
    before.update(changes)
    return Imported(tuple(kept), tuple(before.items()), paths, cut)
