"""Copies a shard from the local tier to the durable tier, from its files alone."""

from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from msgspec.structs import replace

from ..format.names import data_name
from ..format.shards import read_sidecar
from ..format.sidecar import Sidecar, encode_sidecar
from ..storage.location import Location
from .shard_file import Copy, WrittenShard, write_shard


class LocalShard:
    """The shard of `rank` in the directory of a local checkpoint. Raises OSError, BadFormat.

    Attributes:
        sidecar: The shard's sidecar.
        share: The sidecar without the items that only the local tier has.
        sizes: The sizes of the data files without those items.
    """

    def __init__(self, directory: Path, rank: int) -> None:
        self._directory = directory
        self.sidecar = read_sidecar(directory, rank).sidecar
        # The extra items of the algorithm `atomic` come last, in the sidecar and in the first file.
        items = self.sidecar.items
        share_count = len(items) - self.sidecar.extra
        self.share = replace(self.sidecar, items=items[:share_count], extra=0)
        self.sizes = [file.size for file in self.sidecar.files]
        if self.sidecar.extra:
            self.sizes[0] = items[share_count].at

    def copy_to(
        self, directory: Location, sidecar: Sidecar, check: Callable[[], None], advance: Callable[[int], None]
    ) -> WrittenShard:
        """Copy the data of `share`, verify it on the way, and describe it with `sidecar`.

        `ShardRequest` describes `check` and `advance`. Raises ShardUnwritable and DamagedCopy, and OSError if a local
        file cannot be opened.
        """
        rank = self.sidecar.rank
        with ExitStack() as stack:
            sources: list[Copy] = []
            for number, file in enumerate(self.sidecar.files):
                source = Copy(str(self._directory / data_name(rank, number)), file, self.sizes[number])
                stack.enter_context(closing(source))
                sources.append(source)
            return write_shard(
                str(directory),
                rank,
                sources,
                lambda files: encode_sidecar(replace(sidecar, files=files)),
                check,
                advance,
            )
