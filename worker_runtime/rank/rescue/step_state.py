"""The state that each step boundary records for a rescue: whole, or in cheap parts that are assembled after a fault."""

from collections.abc import Callable, Mapping
from typing import Any, cast

from ....protocol.errors import deliberate

State = Mapping[str, Any] | Callable[[], Mapping[str, Any]]


class StepState:
    """The whole state, as a script passes it to `Round.update` and to `save`.

    Attributes:
        given: The entries, or a function that returns them.
        is_optional: Whether rescues end if the state cannot be recorded, or only slowly. Otherwise the former is an
            error and the latter a warning, because the script's deferred saves depend on the snapshots too.
    """

    is_optional = False

    def __init__(self, given: State) -> None:
        self.given = given

    def entries(self) -> Mapping[str, Any]:
        return entries_of_state(self.given)

    def assemble(self, entries: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the state that a rescue saves, given the recorded entries."""
        return entries

    def by_known_names(self, entries: dict[str, Any]) -> dict[str, Any]:
        """Return the recorded entries under the names that the user knows, for messages."""
        return entries


class StateInParts(StepState):
    """A script's function that returns cheap parts, and has a method `assemble`. Its block ends at the boundary."""

    is_optional = True

    def assemble(self, entries: Mapping[str, Any]) -> Mapping[str, Any]:
        return cast("Any", self.given).assemble(entries)


def state_of_script(given: State) -> StepState:
    """Convert the argument of `Round.update`, which documents both forms."""
    if callable(given) and hasattr(type(given), "assemble"):
        return StateInParts(given)
    return StepState(given)


def entries_of_state(state: State, *, is_first: bool = False) -> Mapping[str, Any]:
    """Return the dict that `state` is or returns. Raises TypeError. is_first: also check its entries."""
    entries = cast("object", state)
    if callable(state) and not isinstance(state, Mapping):
        entries = cast("object", state())
    if not isinstance(entries, Mapping):
        text = f"round.update(step, state) takes the dict that you save, not a {type(entries).__name__}"
        raise deliberate(TypeError(text))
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
