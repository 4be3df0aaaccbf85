"""Executes a `CopyShard`: the daemon's part of the copy that brings a local checkpoint to `save`.

The order may be repeated, and a rank's writer process may have written the same shard. A shard that is already in
`save` is therefore only confirmed, because a commit may be reading it.
"""

import time
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from ...protocol.checkpoints import CopyShard, SaveEvent, SaveReport, Tier
from ...protocol.host.files import TRANSIENT
from ...protocol.messages.agent_daemon import Begin, failures
from ..directory.catalog import saving_directory
from ..format.names import local_name, untracked_saving_name
from ..format.shards import read_sidecar
from ..format.sidecar import BadFormat, Sidecar
from ..storage.location import Location
from ..writer.local_shard import LocalShard
from ..writer.shard_file import DamagedCopy, ShardUnwritable, WrittenShard

OPAQUE_PREFIX = "nvrx."
"""How the names of a framework's own local checkpoint begin; see `integrations/nvrx/local_checkpoints.py`."""


def copy_shard(
    order: CopyShard,
    begin: Begin,
    local_root: Path,
    durable_root: Location,
    check: Callable[[], None],
    advance: Callable[[int], None],
) -> tuple[SaveReport, ...]:
    """Copy one shard, and return the reports for the controller. `check` raises to cancel the copy.

    Raises OSError if `save` has an error that may pass, so that `orders.py` retries the copy.
    """
    started = time.monotonic()
    target = saving_directory(durable_root, order.save)
    if order.is_untracked:
        target = durable_root / untracked_saving_name(order.save)
    try:
        shard = LocalShard(local_root / begin.node / local_name(order.save), order.rank)
        if not order.is_untracked:
            _refuse_opaque_state(shard.share, begin)
        written = _written_before(target, shard.share)
        if written is None:
            written = shard.copy_to(target, shard.share, check, advance)
    except ShardUnwritable as error:
        if error.code in TRANSIENT:
            raise OSError(error.code, str(error)) from error
        return failures((order,), begin.node, str(error))
    except (OSError, BadFormat, DamagedCopy) as error:
        damage = SaveReport(order.save, SaveEvent.BAD, Tier.LOCAL, order.rank, begin.node, why=str(error))
        return (damage, *failures((order,), begin.node, str(error)))
    report = order.report(SaveEvent.WRITTEN)
    return (replace(report, nbytes=written.nbytes, digest=written.digest, seconds=time.monotonic() - started),)


def _refuse_opaque_state(sidecar: Sidecar, begin: Begin) -> None:
    """Keep a state that the framework cannot load out of its directory, whose tracker file would name it."""
    if begin.trainer_save_dir == begin.save and any(item.fqn.startswith(OPAQUE_PREFIX) for item in sidecar.items):
        raise ShardUnwritable(f"the framework could not load its local checkpoint from {begin.save}")


def _written_before(directory: Location, wanted: Sidecar) -> WrittenShard | None:
    """Return the shard in `directory` if it has the wanted items. Its sidecar was written last."""
    try:
        found, _, digest = read_sidecar(directory, wanted.rank)
    except (OSError, BadFormat):
        return None
    if (found.save, found.items) != (wanted.save, wanted.items):
        return None
    return WrittenShard(found.files, digest)
