"""The stored form of the changes: format 3. It consists of data, tensors, and the classes of new objects.

A leaf (`nodes.is_leaf`) stands for itself. Any other value is a list that starts with a `Tag`. The objects that
training has created are listed once in `Record.objects`, so aliases and cycles survive.
"""

import enum
import json
import re
import zlib
from typing import Any, NamedTuple

from ....protocol.formats import require_format

FORMAT = 3
"""Format 1 had no `Action.MODES`, and format 2 no `Tag.SECRET`."""


class Tag:
    """The first item of an encoded value, and what follows it."""

    BUILT = "built"
    """The path of an object that the set-up builds."""
    ADDRESS = "address"
    """The same, where the value is that object's `id`."""
    NEW = "new"
    """An index into `Record.objects`."""
    DEFINITION = "definition"
    """A class or function that can be imported."""
    LOCAL_CLASS = "local class"
    """The name of a class that the set-up has instances of."""
    DEVICE = "device"
    """The type of a device. Its index is that of the restoring process."""
    SECRET = "secret"
    """A string with placeholders for the values of secret variables."""
    NOTHING = "nothing"


def is_tagged(encoded: object) -> bool:
    """Return whether an encoded value starts with a `Tag`, as opposed to being a leaf."""
    return type(encoded) is list


class Shape:
    """The first item of an entry of `Record.objects`. The second is the encoded class, and the third is as follows."""

    OBJECT = "object"
    """Pairs of a name and a value."""
    DICT = "dict"
    """Pairs of a key and a value. The default factory follows."""
    SEQUENCE = "sequence"
    """The items of a list, deque or set. The maximum length follows."""
    TUPLE = "tuple"
    """The items."""
    PICKLE = "pickle"
    """A long container of built-in data, as pickled bytes or a tensor of them."""
    TENSOR = "tensor"
    """The tensor, its name among the entry's tensors, or None if a state dict holds it. Its `TensorForm` follows."""
    VIEW = "view"
    """A built tensor. The shape, the strides and the offset of a view of it follow."""
    ARRAY = "array"
    """The array, or the name of the tensor with its bytes. Its dtype and shape follow."""
    GENERATOR = "generator"
    """The state."""
    METHOD = "method"
    """The object and the method's name."""
    PARTIAL = "partial"
    """The function, the arguments and the keywords. Its class is stored so that reading it needs `trust`."""


class TensorForm(NamedTuple):
    shape: tuple[int, ...]
    dtype: Any
    device: str
    is_parameter: bool
    requires_grad: bool


class Action:
    """What a `Change` does to the object at its path."""

    SET = "set"
    """Set an attribute or entry, or with `Tag.NOTHING` remove it."""
    ORDER = "order"
    """Put a dict's keys into this order."""
    FILL = "fill"
    """Give it the contents of a new object."""
    RESHAPE = "reshape"
    """Give a tensor this shape and dtype."""
    SHARE = "share"
    """Give a tensor the memory of the parameter at this path."""
    REQUIRES_GRAD = "requires_grad"
    HOOKS = "hooks"
    """Keep these hooks, and add those that are new."""
    WORKERS = "workers"
    """Let this loader's workers start with an earlier state of an object; see `worker_copies.Outdated`."""
    MODES = "modes"
    """Stands for a SET of `training` in any number of modules; see `packed_modes`."""


class Change(NamedTuple):
    """One change to the object at `path`.

    is_structure: it is applied before the state dicts are loaded, because they would not fit otherwise.
    was, now: the `description` of the value as it was built, and as it was saved.
    is_lazy_setup: see `lazy_setup.py`.
    """

    path: str
    action: str
    key: Any
    value: Any
    is_structure: bool = False
    was: str = ""
    now: str = ""
    is_lazy_setup: bool = False


class Severity(enum.IntEnum):
    """Whether a resume that lacks a change may be refused. `inexact_data` decides on what evidence."""

    WARNING = 0
    """Never, because the computation is not known to depend on it."""
    COMPUTATION = 1
    """Unless its first step repeats the change. Lazy set-up does that."""
    STRUCTURE = 2
    """Unless its set-up repeats the change."""


class Aspect:
    """What an `UnsavedChange` is about."""

    SLOT = "slot"
    CONTENTS = "contents"
    LEFT_TO_LOAD = "left to load"
    """Contents of which a state dict seemed to hold a copy. Only loading that can bring them back."""
    POSITION = "position"
    """That of an iterator, which no first step brings back."""
    CLASS = "class"
    HOOKS = "hooks"
    VARIABLE = "variable"
    """A variable of the script, which the graph does not have."""
    WORKERS = "workers"
    """An earlier state of an object, which a loader's workers still have."""


class UnsavedChange(NamedTuple):
    """A change that cannot come back.

    name, why, fix: for the message, in which `why` continues a sentence that starts with `name`.
    was, now: see `Change`.
    is_quiet: a save does not report it, because a state dict or lazy set-up will probably bring it back.
    leaders: the attributes of the same object together with which it is expected to change again (`caches.py`).
    """

    path: str
    aspect: str
    key: Any
    name: str
    why: str
    fix: str
    severity: int
    was: str = ""
    now: str = ""
    is_quiet: bool = False
    leaders: tuple[Any, ...] = ()

    def __str__(self) -> str:
        """Leave out the hash by which a `description` distinguishes lambdas."""
        return re.sub(r"a lambda \(\w{4}\)", "a lambda", f"{self.name} {self.why}")


class Record(NamedTuple):
    """All that differs from the set-up. dropped: the paths of built objects to which nothing refers any more."""

    changes: list[Change]
    objects: list[Any]
    unsaved_changes: list[UnsavedChange]
    dropped: list[str]

    def stored(self) -> tuple[Any, ...]:
        """Return one value for a checkpoint, so that a further change does not alter the checkpoint's layout."""
        return (
            FORMAT,
            list(map(tuple, self.changes)),
            self.objects,
            list(map(tuple, self.unsaved_changes)),
            self.dropped,
        )


def packed_modes(modes: dict[str, bool]) -> list[Change]:
    """Return at most one change for the modes of the modules at these paths.

    Each step pickles its record, and all layers of a model that was built in evaluation mode differ for good.
    """
    if not modes:
        return []
    return [Change("", Action.MODES, None, zlib.compress(json.dumps(modes).encode()))]


def _unpacked(change: Change) -> list[Change]:
    if change.action != Action.MODES:
        return [change]
    modes = json.loads(zlib.decompress(change.value))
    return [Change(path, Action.SET, "training", mode) for path, mode in modes.items()]


def change_behind(stored: Any, number: int) -> Change | None:
    """Return the change of a stored record whose value is or contains the new object with this index, for a message."""
    record = read_record(stored)
    # An object gets its index before its contents do, and the contents before the next change's value.
    earlier = [change for change in record.changes if _is_new(change.value) and change.value[1] <= number]
    return max(earlier, key=lambda change: change.value[1], default=None)


def _is_new(encoded: Any) -> bool:
    return is_tagged(encoded) and len(encoded) == 2 and encoded[0] == Tag.NEW and type(encoded[1]) is int


def read_record(stored: Any) -> Record:
    """Invert `Record.stored`. Raises ValueError for a later format."""
    require_format("the record of changes", stored[0], FORMAT, 1, 2)
    _, changes, objects, unsaved_changes, dropped = stored
    changes = [single for change in changes for single in _unpacked(Change(*change))]
    return Record(changes, objects, [UnsavedChange(*unsaved) for unsaved in unsaved_changes], dropped)
