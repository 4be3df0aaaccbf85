"""Verifies a rank's part of the checkpoint that `perdure rollback` names, while the training continues."""

import os
from collections.abc import Callable
from pathlib import Path

from ...checkpoint_io.directory.catalog import committed_directory
from ...checkpoint_io.directory.verify import verify_shard
from ...checkpoint_io.format.names import local_name, sidecar_name
from ...checkpoint_io.storage.location import location_of
from ...protocol.checkpoints import Resume
from ...protocol.host.text import USER_TEXT_LIMIT, clean, shortened
from ...protocol.messages.agent_rank import Enter


def verify_share(enter: Enter, checkpoint: Resume, is_wanted: Callable[[], bool]) -> str:
    """Read every byte of this rank's share of the shards. Return the first problem, or an empty string. Blocks.

    Once `is_wanted` is false, the reading ends and the result is meaningless.
    """
    try:
        for shard in range(enter.rank, checkpoint.world_size, enter.world_size):
            if problems := _problems_of(shard, checkpoint, enter, is_wanted):
                return shortened(clean(problems[0]), USER_TEXT_LIMIT)
    except (OSError, ValueError) as error:
        return shortened(clean(str(error)), USER_TEXT_LIMIT)
    return ""


def _problems_of(shard: int, checkpoint: Resume, enter: Enter, is_wanted: Callable[[], bool]) -> list[str]:
    """Try the tiers in the order of a restore. A shard that only other nodes have is left to the restore."""
    problems: list[str] = []
    local = enter.settings.non_persistent_local_ckpt_dir
    if checkpoint.local and local is not None:
        directory = Path(local, enter.node, local_name(checkpoint.save))
        if os.path.exists(directory / sidecar_name(shard)):
            problems = verify_shard(directory, shard, is_wanted)
            if not problems:
                return []
    if checkpoint.durable:
        return verify_shard(committed_directory(location_of(checkpoint.directory), checkpoint.save), shard, is_wanted)
    return problems
