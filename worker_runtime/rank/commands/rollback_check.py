"""Verifies a rank's part of the checkpoint that `perdure rollback` names, while the training continues.

A durable copy must be intact even if a local one is, because later attempts may have nothing else to resume from.
"""

import os
from collections.abc import Callable, Iterator
from pathlib import Path

from ....checkpoint_io.directory.catalog import committed_directory
from ....checkpoint_io.directory.verify import verify_commit, verify_shard
from ....checkpoint_io.format.names import local_name, sidecar_name
from ....checkpoint_io.storage.location import location_of
from ....protocol.checkpoints import Resume
from ....protocol.host.text import USER_TEXT_LIMIT, clean, shortened
from ....protocol.messages.agent_rank import Enter


def verify_share(enter: Enter, checkpoint: Resume, is_wanted: Callable[[], bool]) -> str:
    """Read every byte of this rank's share of the shards. Return the first problem, or an empty string. Blocks.

    Once `is_wanted` is false, the reading ends and the result is meaningless.
    """
    return problem_of(lambda: next(_problems_of_share(enter, checkpoint, is_wanted), None))


def problem_of(verify: Callable[[], str | None]) -> str:
    """Return what `verify` finds, or its failure to read, as the text of an answer. Empty if there is no problem."""
    try:
        problem = verify() or ""
    except (OSError, ValueError) as error:
        problem = str(error)
    return shortened(clean(problem), USER_TEXT_LIMIT)


def _problems_of_share(enter: Enter, checkpoint: Resume, is_wanted: Callable[[], bool]) -> Iterator[str]:
    shards = range(enter.rank, checkpoint.world_size, enter.world_size)
    local = enter.settings.non_persistent_local_ckpt_dir
    if checkpoint.durable:
        root = location_of(checkpoint.directory)
        directory = committed_directory(root, checkpoint.save)
        if enter.rank == 0:
            yield from verify_commit(root, checkpoint.save)
        for shard in shards:
            yield from verify_shard(directory, shard, is_wanted)
    elif local is not None:
        directory = Path(local, enter.node, local_name(checkpoint.save))
        for shard in shards:
            if os.path.exists(directory / sidecar_name(shard)):  # one that only other nodes have is left to the restore
                yield from verify_shard(directory, shard, is_wanted)
