"""Hides the objects of imported libraries from the garbage collector, in a rank that the fork server has not started.

torch and a framework create up to a million objects, which never become garbage. Each full collection visits all of
them, and so does each search for open files. A restart has several of both, while all ranks wait. The fork server
freezes those objects (`gc.freeze`), and this module does the same before a process's first round.

A freeze also covers what the script has created so far. Reference counting still frees a frozen object, but a frozen
cycle stays, and no search finds it. So these rules apply:

1. Nothing is frozen if the script has created a model or a tensor on a GPU, or has disabled the collector.
2. Existing garbage is collected first. What a round creates is never frozen.
3. The files that a restart must flush or delete are listed before they are frozen.
4. The freeze ends if a round's memory survives the collections after it, and at the end of the resilient function.

This module never imports torch.
"""

import gc
import os
import sys
import weakref
from collections.abc import Set
from itertools import compress
from typing import Any

LEAST_OBJECTS = 100_000
"""Fewer objects are not worth a freeze. The count omits those that the fork server or the script has frozen."""


class FrozenHeap:
    """perdure's own freeze, of which a process has at most one."""

    def __init__(self) -> None:
        self._has_tried = False
        self._frozen_in: int | None = None
        """The pid of the process that has frozen its objects. Its forks must never collect them."""
        self._listed: list[weakref.ref[Any]] = []

    @property
    def is_frozen(self) -> bool:
        return self._frozen_in == os.getpid()

    def freeze(self, searched: Set[Any]) -> None:
        """Freeze all objects, if the rules allow that. searched: the classes that `instances` will be asked for."""
        if self._has_tried:
            return
        self._has_tried = True
        if not gc.isenabled() or len(gc.get_objects()) < LEAST_OBJECTS:
            return
        tensor_classes = _tensor_classes()
        if not self._list_objects(searched, tensor_classes):
            return
        gc.collect()
        gc.freeze()
        self._frozen_in = os.getpid()

    def _list_objects(self, searched: Set[Any], tensor_classes: Set[Any]) -> bool:
        """List the instances of `searched`. Return False instead if a tensor rules the freeze out."""
        found = _unfrozen_instances(searched | tensor_classes)
        if any(_is_training_state(item) for item in found if type(item) in tensor_classes):
            return False
        self._listed = [weakref.ref(item) for item in found if type(item) in searched]
        return True

    def thaw(self) -> None:
        if self.is_frozen:
            gc.unfreeze()
            self._frozen_in = None
            self._listed = []

    def instances(self, classes: Set[Any]) -> list[Any]:
        """Return the objects of exactly these classes, including those that `freeze` has hidden."""
        hidden = [reference() for reference in self._listed]
        found = [item for item in hidden if type(item) in classes] + _unfrozen_instances(classes)
        return list({id(item): item for item in found}.values())  # the script may have called `gc.unfreeze`


def _unfrozen_instances(classes: Set[Any]) -> list[Any]:
    wanted = set(map(id, classes))  # a metaclass may make its classes unhashable
    # No Python code runs while the list exists. It has the unfinished tuples of other threads, whose construction fails
    # if another reference to them exists.
    objects = gc.get_objects()
    return list(compress(objects, map(wanted.__contains__, map(id, map(type, objects)))))


def _tensor_classes() -> set[Any]:
    torch: Any = sys.modules.get("torch")
    if not hasattr(torch, "Tensor"):
        return set()
    classes = [torch.Tensor]
    for kind in classes:
        classes.extend(kind.__subclasses__())
    return set(classes)


def _is_training_state(tensor: Any) -> bool:
    """Any subclass counts, such as a parameter or a DTensor."""
    return type(tensor) is not sys.modules["torch"].Tensor or not tensor.is_cpu


FROZEN_HEAP = FrozenHeap()
