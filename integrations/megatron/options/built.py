"""The options that this process's script has built for a call of `pretrain()`, and how recorded ones replace them.

Nothing here involves another rank. These options stay as the script has built them:

- Another path, if the recorded one is gone, as after a model was staged to the directory of another Slurm job.
- At another WORLD_SIZE, the parallel layout. If the global batch has changed in proportion, the script derives its
  options from that size, so only the data and the checkpoints' options are put back.
- The options for the first load, while `save` is the same. A script may choose them by what that directory holds.
"""

import os
from collections.abc import Collection, Mapping
from functools import partial
from types import SimpleNamespace
from typing import Any

from ....protocol.run_files.editions import Edition
from ..checkpoints.job_save import ConfigurationMismatch, replace_directory
from ..checkpoints.origin import absolute_location
from ..protocols import CheckpointOptions
from .paths import exists, possible_paths
from .record import Record, write_listing
from .selection import CHECKPOINT, DATA, FIRST_LOAD, LAYOUT, decides_training
from .values import OptionTree, Tag, Values, is_same, tag_of

SAVE = f"{CHECKPOINT}save"
BASE_WEIGHTS = f"{CHECKPOINT}pretrained_checkpoint"
"""PEFT loads these at every start."""


class BuiltOptions:
    """A view of the script's configuration.

    Args:
        roots: See `OptionTree`.
        checkpoint: The block of that name, or None to leave it out.
        world_size: The size for which the script has built the configuration.
        other_arguments: See `decides_training`.

    Attributes:
        replaced: The script's value and the recorded one of each option that has been put back.
    """

    def __init__(
        self,
        roots: Mapping[str, object],
        checkpoint: CheckpointOptions | None,
        world_size: int,
        other_arguments: Collection[str] = (),
    ) -> None:
        self.world_size = world_size
        self.replaced: dict[str, tuple[Any, Any]] = {}
        self._checkpoint: Any = checkpoint
        self._location = SimpleNamespace()
        """A copy of the fields of `checkpoint` that count, in which `save` has the same form in all processes."""
        is_kept = partial(decides_training, other_arguments=other_arguments)
        self._tree = OptionTree({**roots, CHECKPOINT: self._location}, is_kept)

    def read(self) -> Values:
        """Return the present values."""
        if self._checkpoint is None:
            return self._tree.read()
        save = self._checkpoint.save and absolute_location(self._checkpoint.save)
        for field in ("save", *FIRST_LOAD):
            value = getattr(self._checkpoint, field, None)
            is_save = field in ("save", "load") and value and absolute_location(value) == save
            setattr(self._location, field, save if is_save else value)
        return self._tree.read()

    def put_back(self, record: Record, edition: Edition, ignored: Collection[str]) -> list[str]:
        """Put back all but the data, and return the names that still differ. Raises ConfigurationMismatch."""
        own = self.read()
        follows_world = self._follows_world(own, record)
        has_other_save = _differs(SAVE, own, record.values)
        left: list[str] = []
        for name, kept in record.values.items():
            if name in ignored or not _differs(name, own, record.values):
                continue
            is_other_base = name == BASE_WEIGHTS and own[name] and kept
            if name.startswith(CHECKPOINT) and not has_other_save and not is_other_base:
                continue
            may_write = not is_data(name, record) and self._may_put_back(name, record, follows_world=follows_world)
            if not may_write or not self.write(name, own[name], record.values, edition):
                left.append(name)
            elif {tag_of(kept), tag_of(own[name])} & {Tag.OBJECT, Tag.KEYS}:  # the branch has other options now
                own = self.read()
        return left

    def _follows_world(self, own: Values, record: Record) -> bool:
        if self.world_size == record.world_size:
            return False
        batches = ((own.get(name), kept) for name, kept in record.values.items() if name.endswith(".global_batch_size"))
        return any(size and kept and size * record.world_size == kept * self.world_size for size, kept in batches)

    def _may_put_back(self, name: str, record: Record, *, follows_world: bool) -> bool:
        if name.startswith(CHECKPOINT):
            return _has_paths(name, record) and (SAVE not in record.values or _has_paths(SAVE, record))
        if self.world_size != record.world_size and LAYOUT.search(name):
            return False
        return not follows_world and _has_paths(name, record)

    def write(self, name: str, own: object, values: Values, edition: Edition) -> bool:
        """Replace the option's `own` value, and return whether that was possible. Raises ConfigurationMismatch."""
        kept = values[name]
        try:
            if tag_of(kept) is Tag.LISTING:
                values = {name: str(write_listing(edition, kept[Tag.LISTING]))}
            self._tree.write(name, values)
        except (OSError, ValueError) as error:
            if tag_of(kept) in (Tag.OPAQUE, Tag.NAMED):  # such objects come from the code, which is kept
                return False
            raise ConfigurationMismatch(
                f"the script builds another {name} than the job began with, which cannot be put back ({error}). Undo "
                "the edit, or launch the job again to apply it"
            ) from error
        if name.startswith(CHECKPOINT):
            self._write_checkpoint(name.removeprefix(CHECKPOINT))
        self.replaced[name] = own, kept
        return True

    def _write_checkpoint(self, field: str) -> None:
        value = getattr(self._location, field)
        if field == "save" and value and self._checkpoint.save:
            replace_directory(self._checkpoint.save, value)
        setattr(self._checkpoint, field, value)


def is_data(name: str, record: Record) -> bool:
    """Whether the option names data files that have existed."""
    return bool(DATA.search(name)) and any(map(record.files.get, possible_paths(record.values, [name])))


def _differs(name: str, own: Values, kept: Values) -> bool:
    return name in own and name in kept and not is_same(own[name], kept[name])


def _has_paths(name: str, record: Record) -> bool:
    """Whether the option's recorded paths exist, if it has any."""
    texts = possible_paths(record.values, [name])
    return all(exists(text) for text in texts if text in record.files or os.path.isabs(text))
