"""Removes a job's private directory (`protocol/host/private_tier.py`) from a machine, once its agent is done."""

import os
from contextlib import suppress
from pathlib import Path

from ...protocol.host.files import delete_tree
from ...protocol.host.private_tier import own_status
from ..format.names import local_save
from .claim import live_owner


def remove_private(directory: Path, node: str, *, is_stored: bool) -> bool:
    """Remove what is no longer needed, and return whether checkpoints of `node` stay. Blocks.

    is_stored: `save` has the newest state. Then the subdirectories of this machine's dead agents are removed too.
    """
    own = directory / node
    with suppress(OSError):
        own_status(directory)
        if is_stored:
            for entry in directory.iterdir():
                _remove_unless_claimed(entry)
        elif own.exists() and any(map(local_save, os.listdir(own))):
            return True
        else:
            delete_tree(own)
        directory.rmdir()  # this succeeds for the machine's last agent
    return False


def _remove_unless_claimed(directory: Path) -> None:
    with suppress(OSError):  # another agent may be removing it
        if live_owner(directory) is None:
            delete_tree(directory)
