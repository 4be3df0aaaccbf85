"""The state that a loop saves: that of `exact_state`, and the loop's own record as the entry `perdure_loop`.

A checkpoint without that entry, from a loop that calls `save` itself, resumes too.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from ... import Checkpointer
from ..common.updates import StateParts
from ..pytorch.random_state import RandomSnapshot
from ..pytorch.resizing import GlobalBatch
from ..pytorch.state import ADDED, exact_state
from .carryover import Carryover

ENTRY = "perdure_loop"
FORMAT = 1


@dataclass
class LoopProgress:
    """Where a loop stands, beyond its step.

    epoch: the epoch of the latest step.
    ended_last_epoch: that step has completed the number of epochs that the loop was given.
    was_left: the trainer has ended the training at that step, as by `break`.
    """

    epoch: int = 0
    ended_last_epoch: bool = False
    was_left: bool = False


@dataclass
class _Record:
    """The loop's entry. Until the loop starts, it returns what the restore has loaded."""

    progress: LoopProgress
    batch: GlobalBatch
    carryover: Carryover
    loaded: dict[str, Any] | None = field(default_factory=dict[str, Any])

    def state_dict(self) -> dict[str, Any]:
        if self.loaded is not None:
            return self.loaded
        progress = FORMAT, dict(vars(self.progress))
        return {"progress": progress, "batch": self.batch.state_dict(), **self.carryover.record()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.loaded = dict(state)
        if state:
            version, progress = state["progress"]
            if version != FORMAT:
                raise ValueError(f"the loop's progress has format {version}, not {FORMAT}: upgrade perdure")
            vars(self.progress).update(progress)
            self.batch.load_state_dict(state["batch"])


@dataclass
class _Values:
    """A dict that starts with plain data. As a stateful object, it also receives the tensors that it has gained."""

    values: dict[Any, Any]

    def state_dict(self) -> dict[Any, Any]:
        return dict(self.values)

    def load_state_dict(self, state: Mapping[Any, Any]) -> None:
        _refilled(self.values, dict(state))


def _is_plain(value: Any) -> bool:
    kind = value.__class__
    if kind in (dict, list):
        return all(map(_is_plain, value.values() if kind is dict else value))
    return value is None or isinstance(value, int | float | str)


def _refilled(present: Any, saved: Any) -> Any:
    """Return `saved`, in the dicts and lists of `present`, to which the trainer may have other references."""
    if present.__class__ is saved.__class__ is list:
        present[:] = [*map(_refilled, present, saved), *saved[len(present) :]]
    elif present.__class__ is saved.__class__ is dict:
        entries = {key: _refilled(present.get(key), each) for key, each in saved.items()}
        present.clear()
        present.update(entries)
    else:
        return saved
    return present


class LoopState:
    """A loop's `StepSource` and `UpdateSource`."""

    def __init__(
        self, entries: Mapping[str, Any], progress: LoopProgress, batch: GlobalBatch, carryover: Carryover
    ) -> None:
        self._record = _Record(progress, batch, carryover)
        plain = {name: _Values(each) for name, each in entries.items() if each.__class__ is dict and _is_plain(each)}
        self._state: dict[str, Any] = {**exact_state(**entries), **plain, ENTRY: self._record}
        self._state[ADDED]["modules"].at_boundary = True

    def restore(self, checkpointer: Checkpointer) -> int:
        """Return the step to resume after. Raises TypeError for an entry that the restore could only replace."""
        restored, record = dict(self._state), self._record
        step = checkpointer.restore(restored) or 0
        for name, entry in self._state.items():
            if restored[name] is not entry:
                raise TypeError(
                    f"round.steps cannot restore {name} ({type(entry).__name__}) in place: give it the methods "
                    "state_dict and load_state_dict, or keep it in a dict and pass that"
                )
        if record.loaded:
            record.carryover.restore(record.loaded)
        record.loaded = None
        return step

    def state(self) -> Mapping[str, Any]:
        return self._state

    def save_natively(self) -> None:
        """Do nothing, because a plain loop has no checkpoints of its own."""

    def parts(self, *, is_updated: bool = True) -> StateParts:
        return StateParts(self._state, {}, {})

    def assemble(self, parts: StateParts, random: RandomSnapshot) -> Mapping[str, Any]:
        return parts.objects
