"""State functions of perdure's framework integrations, which return only the parts of a state.

Such a function has a method `assemble`, which builds the state to save from the parts. The integration builds its
periodic checkpoints from the same parts, so the two need not be compared. Its attribute `next_work` is the long work
that the integration expects in the next step (`checkpoint_io/saving/precautions.py`).

The user has not asked for these snapshots. So a state that cannot be recorded, or only slowly, ends the rescues instead
of the training.
"""

from collections.abc import Callable, Mapping
from typing import Any, cast

State = Mapping[str, Any] | Callable[[], Mapping[str, Any]]


def is_assembled(state: object) -> bool:
    return callable(state) and hasattr(type(state), "assemble")


def assembled(state: object, entries: Mapping[str, Any]) -> Mapping[str, Any]:
    return cast("Any", state).assemble(entries) if is_assembled(state) else entries


def next_work_of(state: Any) -> int:
    return int(getattr(state, "next_work", 0))


def entries_of_state(state: State, *, is_first: bool = False) -> Mapping[str, Any]:
    """Return the dict that `state` is or returns. Raises TypeError. is_first: also check its entries."""
    entries = cast("object", state)
    if callable(state) and not isinstance(state, Mapping):
        entries = cast("object", state())
    if not isinstance(entries, Mapping):
        raise TypeError(f"round.update(step, state) takes the dict that you save, not a {type(entries).__name__}")
    entries = cast("Mapping[str, Any]", entries)
    if is_first and entries is state:
        _refuse_optimizer_state_dicts(entries)
    return entries


def _refuse_optimizer_state_dicts(entries: Mapping[str, Any]) -> None:
    for name, entry in entries.items():
        if isinstance(entry, Mapping) and "param_groups" in entry:
            raise TypeError(
                f"{name!r} is an optimizer's state dict, which would not show the update; pass the "
                "optimizer itself, or a function that returns the state"
            )
