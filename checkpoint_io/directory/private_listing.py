"""Finds this user's private directories (`protocol/host/private_tier.py`) on this machine. Changes nothing.

A killed job leaves its directory, whose checkpoints may be its training's newest. Other jobs delete it if `save` is as
new (`eviction.py`). Otherwise only the user knows whether that training will continue, so they name the directory.
"""

from contextlib import suppress
from pathlib import Path

from ...protocol.host.private_tier import own_private_directories
from ...protocol.training import Leftover
from ..storage.location import Location, storage
from .claim import may_be_claimed
from .training_file import real_path, trainings_on_node

LEFTOVERS_REPORTED = 8


def find_leftovers() -> tuple[Leftover, ...]:
    """Return the largest directories that hold checkpoints, and that no running job claims."""
    leftovers: list[Leftover] = []
    for directory in own_private_directories():
        with suppress(OSError):  # an agent is removing it
            if any(map(may_be_claimed, node_directories(directory))):
                continue
            nbytes = sum(storage(checkpoint).measure().size for checkpoint in directory.glob("*/iter_*"))
            if nbytes:
                leftovers.append(Leftover(str(directory), nbytes, home=min(_homes(directory), default="")))
    leftovers.sort(key=lambda leftover: leftover.nbytes, reverse=True)
    return tuple(leftovers[:LEFTOVERS_REPORTED])


def implied_directories(save: Location) -> list[Path]:
    """Return the directories of the trainings that save to `save`, however their jobs have spelled that path."""
    home = real_path(save)
    return [directory for directory in own_private_directories() if home in _homes(directory)]


def node_directories(directory: Path) -> list[Path]:
    return [entry for entry in directory.iterdir() if entry.is_dir()]


def _homes(directory: Path) -> set[str]:
    homes: set[str] = set()
    with suppress(OSError):  # an agent is removing it
        for node_directory in node_directories(directory):
            homes.update(file.training.directory for file in trainings_on_node(node_directory))
    return homes
