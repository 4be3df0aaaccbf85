"""Looks for the checkpoints of a requeued job; see `controller/core/agents/missing_save.py`.

The agent does that, because a job in which only Megatron writes checkpoints has no checkpoint daemon.
"""

from collections.abc import Callable
from contextlib import suppress

import trio

from ...checkpoint_io.directory.training_file import has_checkpoints
from ...checkpoint_io.format.names import untracked_save
from ...checkpoint_io.storage.location import location_of, storage
from ...protocol.blocking import run_abandonable
from ...protocol.checkpoints import CheckpointSighting
from ...protocol.names import AgentName

PAUSE_S = 2.0


class CheckpointWatch:
    """Reports whether the awaited directories have a checkpoint, for as long as the controller asks."""

    def __init__(self, agent: AgentName, deliver: Callable[[CheckpointSighting], None]) -> None:
        self._agent = agent
        self._deliver = deliver
        self._directories: tuple[str, ...] = ()
        self._watch = trio.CancelScope()

    def order(self, directories: tuple[str, ...], nursery: trio.Nursery) -> None:
        if directories == self._directories:
            return
        self._directories = directories
        self._watch.cancel()
        self._watch = trio.CancelScope()
        if directories:
            nursery.start_soon(self._run, directories, self._watch)

    async def _run(self, directories: tuple[str, ...], scope: trio.CancelScope) -> None:
        with scope:
            while True:
                sighting = await run_abandonable(look_for_checkpoints, self._agent, directories)
                self._deliver(sighting)
                await trio.sleep(PAUSE_S)


def look_for_checkpoints(agent: AgentName, directories: tuple[str, ...]) -> CheckpointSighting:
    """List the directories until one has a checkpoint. Blocks, and creates nothing."""
    first_error = ""
    for directory in directories:
        try:
            if _shows_checkpoint(directory):
                return CheckpointSighting(agent, is_found=True)
        except OSError as error:
            first_error = first_error or str(error)
    return CheckpointSighting(agent, is_found=False, error=first_error)


def _shows_checkpoint(directory: str) -> bool:
    """Whether `directory` has a committed checkpoint of either writer, usable or not. Raises OSError."""
    with suppress(FileNotFoundError, NotADirectoryError, ValueError):
        location = location_of(directory)
        return has_checkpoints(location) or any(map(untracked_save, storage(location).names()))
    return False
