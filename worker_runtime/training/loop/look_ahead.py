"""Keeps what the loading of a batch depends on, if the loop loads that batch before the end of the previous step.

Only the next batch shows whether a stream or a custom sampler has ended its epoch. Loading it may advance a collator or
a curriculum before the step is saved, and a resume loads it again. So the loop takes the small values of its state
before it looks ahead, and a checkpoint holds those that have changed since. The resume loads the batch with the earlier
values, and continues with the later ones. A run without a resume only reads them.
"""

from collections import deque
from collections.abc import Iterator
from typing import Any

from torch.utils.data import Dataset

from ....checkpoint_io.random_state import digest_of, get_state, is_generator, set_state
from ....checkpoint_io.state.kinds import SCALARS
from ....checkpoint_io.state.objects.graph import Graph
from ....checkpoint_io.state.objects.nodes import MISSING, WIDTH, Form, Keeper, Node, Part, class_of, is_a, items_in
from ....checkpoint_io.state.objects.slots import put, refill, slots_of
from ..data.loader import IteratorControl, ResumableLoader

_Values = dict[tuple[str, Any], Any]
"""Values by the path of their owner and their key. The key of a whole list or random generator is None."""


class LookAhead:
    """Asks a loader for the end of its epoch.

    Attributes:
        restored: The result of `record` in the restored checkpoint, until `iterate` has used it.
    """

    def __init__(self, loader: ResumableLoader[Any]) -> None:
        self._loader = loader
        self._control = IteratorControl(loader)
        self._nodes: list[Node] = []
        self._earlier: _Values = {}
        self._place: tuple[int, int] | None = None
        """The epoch and the position of `_earlier`, because the script may also call the loader's `has_next`."""
        self.restored: tuple[_Values, _Values] = ({}, {})

    def watch(self, graph: Graph) -> None:
        """Select among the objects of the loop's state. The loader itself restores its streams and samplers."""
        parts = (Part.DATA, Part.OTHER)
        self._nodes = [
            node
            for node in graph.nodes.values()
            if node.place.part in parts
            and node.form in (Form.ATTRIBUTES, Form.DICT, Form.SEQUENCE, Form.GENERATOR)
            and node.place.keeper is not Keeper.ITERATION
            and node.only is None
            and not any(map(_may_be_cache, graph.ancestors(node)))
        ]

    def has_next(self) -> bool:
        if not self._control.has_looked_ahead and not self._control.knows_length:
            self._earlier = _values(self._nodes)
            self._place = (self._loader.epoch, self._loader.position)
        return self._loader.has_next()

    def record(self) -> tuple[_Values, _Values]:
        """Return the earlier and the present form of the values that have changed since the look-ahead began."""
        if not self._control.has_looked_ahead or self._place != (self._loader.epoch, self._loader.position):
            return self.restored
        present = _values(self._nodes).items()
        later = {slot: value for slot, value in present if _differs(value, self._earlier.get(slot, MISSING))}
        return {slot: self._earlier[slot] for slot in later if slot in self._earlier}, later

    def iterate(self) -> Iterator[Any]:
        """Begin an epoch, or continue the restored one and look ahead as the saved run did."""
        if not self._control.awaits_iterator:
            return iter(self._loader)
        # To read a stream again must not advance what the script has passed beside it.
        passed = [node for node in self._nodes if node.keys[0] != "loader" and node.form is not Form.GENERATOR]
        kept = _values(passed)
        batches = iter(self._loader)
        _assign(passed, {slot: kept.get(slot, MISSING) for slot in _values(passed)})
        earlier, later = self.restored
        self.restored = ({}, {})
        if later:
            _assign(self._nodes, dict.fromkeys(later, MISSING) | earlier)
            self.has_next()
            _assign(self._nodes, later)
        return batches


def _may_be_cache(node: Node) -> bool:
    """The number of a dataset's open shard must stay with that shard's contents, which are too large to keep."""
    return is_a(node.value, Dataset) and not hasattr(class_of(node.value), "state_dict")


def _owners(nodes: list[Node]) -> dict[str, Any]:
    """Return the objects by their paths. A `load_state_dict` may have replaced a container of the graph."""
    owners: dict[str, Any] = {}
    for node in nodes:
        if node.value is MISSING:
            continue
        owners.setdefault(node.path, node.value)
        if node.form is Form.ATTRIBUTES:
            attributes = slots_of(node.value).items()
            owners |= {node.name_of(key): value for key, value in attributes if is_a(value, (dict, list, deque))}
    return owners


def _values(nodes: list[Node]) -> _Values:
    values: _Values = {}
    for path, owner in _owners(nodes).items():
        if is_a(owner, (dict, list, deque)) and len(owner) > WIDTH:
            continue
        if is_generator(owner):
            values[path, None] = get_state(owner)
        elif not is_a(owner, (list, deque)):
            slots = slots_of(owner).items()
            values |= {(path, key): value for key, value in slots if type(key) in (str, int) and type(value) in SCALARS}
        elif SCALARS.issuperset(map(class_of, items_in(owner))):
            values[path, None] = items_in(owner)
    return values


def _assign(nodes: list[Node], values: _Values) -> None:
    """MISSING removes only the entry of a dict, because a new attribute may belong to a lazy set-up."""
    owners = _owners(nodes)
    for (path, key), value in values.items():
        owner = owners.get(path)
        if owner is None or (value is MISSING and not is_a(owner, dict)):
            continue
        if key is not None:
            put(owner, key, value)
        elif is_generator(owner):
            set_state(owner, value)
        else:
            refill(owner, value)


def _differs(value: Any, earlier: Any) -> bool:
    if is_a(value, dict) and is_a(earlier, dict):  # the state of a NumPy generator may have arrays
        return digest_of(value) != digest_of(earlier)
    return value != earlier
