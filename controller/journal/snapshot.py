"""Snapshots of the core's state, with which a journal starts instead of the job's first event.

The state is a cyclic graph of the core's own objects, so it is stored with pickle. The loader resolves only names that
the core defines, the protocol's data types and the standard containers. None of them performs I/O.

A snapshot and the events after it have a meaning only for the code that wrote them. `RULES` identifies that code by a
digest of its source, so no change of a rule or a field depends on a developer raising a number.
"""

import copy
import dataclasses
import enum
import gc
import hashlib
import io
import pickle
import sys
import types
from pathlib import Path
from typing import Any

import msgspec

from ...protocol.host.notes import described
from ..core.job import Job
from ..core.state.job_state import JobState

_PACKAGE = __name__.removesuffix(".controller.journal.snapshot")
_CONTAINERS = {
    *(("collections", name) for name in ("Counter", "OrderedDict", "defaultdict", "deque")),
    *(("builtins", name) for name in ("dict", "list", "range", "set", "tuple")),
}
_STRUCT_CONSTRUCTORS = {("msgspec._core", "_rebuild"), ("msgspec._utils", "rebuild")}
"""msgspec unpickles structs with keyword-only fields through one of these functions, depending on its version."""


class SnapshotError(Exception):
    """A snapshot cannot be encoded or decoded."""


def digest_of_rules(root: Path) -> str:
    """Return a digest of the core under `root`, and of the whole protocol, any of whose types the state may hold."""
    digest = hashlib.sha256()
    for path in sorted([*root.glob("controller/core/**/*.py"), *root.glob("protocol/**/*.py"), Path(__file__)]):
        digest.update(path.read_bytes())
    return digest.hexdigest()[:16]


RULES = digest_of_rules(Path(__file__).parents[2])
"""Computed at import, so that it describes the running code even after an upgrade has replaced the files."""


class _StatePickler(pickle.Pickler):
    def reducer_override(self, obj: object, /) -> Any:
        if type(obj) is types.GenericAlias:
            # `OrderedDict[K, V]()` keeps its annotation in an attribute, which is not state.
            return tuple, ()
        return NotImplemented


class _StateLoader(pickle.Unpickler):
    def find_class(self, module: str, name: str, /) -> Any:
        found: Any = vars(sys.modules[module]).get(name) if module in sys.modules else None
        if (module, name) in _CONTAINERS or (module, name) in _STRUCT_CONSTRUCTORS:
            return found
        if getattr(found, "__module__", None) == module:  # defined there, and not only imported
            if module.startswith(f"{_PACKAGE}.controller.core."):
                return found
            if module.startswith(f"{_PACKAGE}.protocol.") and _is_data_type(found):
                return found
        raise pickle.UnpicklingError(f"{module}.{name} is not part of a job's state")


def _is_data_type(found: object) -> bool:
    bases = getattr(found, "__mro__", ())
    return bool(bases) and (dataclasses.is_dataclass(found) or not {msgspec.Struct, enum.Enum, tuple}.isdisjoint(bases))


def encode_state(job: Job) -> bytes:
    """Return a snapshot of `job`, which must be between two events."""
    state = copy.copy(job.state)
    state.commands = []
    data = io.BytesIO()
    _StatePickler(data, protocol=5).dump(state)
    return data.getvalue()


def decode_state(data: bytes) -> Job:
    """Return the job of a snapshot that the same `RULES` wrote. Raises SnapshotError."""
    try:
        state = _StateLoader(io.BytesIO(data)).load()
    except Exception as error:  # pickle documents no complete list
        raise SnapshotError(described(error)) from error
    if not isinstance(state, JobState):
        raise SnapshotError(f"it holds a {type(state).__name__} instead of a job's state")
    job = Job()
    job.state = state
    return job


def take_snapshot(job: Job) -> bytes:
    """Return a snapshot of `job` that is known to load, so that it may replace the events. Raises SnapshotError."""
    try:
        data = encode_state(job)
    except Exception as error:  # pickle documents no complete list
        raise SnapshotError(described(error)) from error
    decode_state(data)
    # The loaded copy is cyclic, and the controller's high threshold would let many such copies pile up.
    gc.collect(1)
    return data
