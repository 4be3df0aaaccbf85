"""Knows which tiers are due at a step, by fixed and automatic intervals."""

from collections.abc import Callable, Iterable

from ...protocol.checkpoints import SaveId, Tier, due_tiers
from ..settings import CheckpointSettings
from ..state.round_context import RoundContext
from .cadence import Cadence, LocalCadence
from .due_steps import DueSteps


class Schedule:
    """The schedule of one process. `settled` is thread-safe; the other methods are for the training thread."""

    def __init__(self, settings: CheckpointSettings, note: Callable[[str, str], None]) -> None:
        self._settings = settings
        self._cadences: dict[Tier, Cadence] = {}
        """For each tier with an automatic interval."""
        if settings.non_persistent_save_interval == "auto":
            self._cadences[Tier.LOCAL] = LocalCadence(note)
        if isinstance(settings.save_interval, str):
            self._cadences[Tier.DURABLE] = Cadence(note, continuous=settings.save_interval == "continuous")
        self._due_steps: dict[Tier, DueSteps] = {}
        """Replaced in each round."""
        self._postponed: dict[int, list[Tier]] = {}
        self._measured: set[tuple[SaveId, Tier]] = set()

    def begin(self, context: RoundContext) -> None:
        patience_s, save_s = 2 * self._settings.patience, self._settings.save_timeout
        self._postponed, self._measured = {}, set()
        self._due_steps = {
            tier: DueSteps(context, cadence, patience_s=patience_s, save_s=save_s)
            for tier, cadence in self._cadences.items()
        }

    def end(self) -> bool:
        """Stop the threads that use the round's store. Return False if one is stuck."""
        due_steps, self._due_steps = self._due_steps, {}
        return not [each for each in due_steps.values() if not each.end()]

    def reach(self, step: int) -> None:
        """Advance the automatic intervals to `step`; see `DueSteps.due`."""
        for each in self._due_steps.values():
            each.due(step)

    def postpone(self, step: int) -> None:
        self._postponed = {step + 1: self.tiers(step)}

    def tiers(self, step: int) -> list[Tier]:
        found = self._fixed(step) + [tier for tier, each in self._due_steps.items() if each.is_saved(step)]
        return [tier for tier in Tier if tier in found]

    def _fixed(self, step: int) -> list[Tier]:
        found = due_tiers(step, self._settings.non_persistent_save_interval, self._settings.save_interval)
        return found + self._postponed.get(step, [])

    def wants_standby(self, *, is_possible: bool) -> bool:
        """Whether all ranks stage the step that was reached last. is_possible: informs rank 0's later decisions."""
        if (due_steps := self._due_steps.get(Tier.LOCAL)) is None:
            return False
        self._cadences[Tier.LOCAL].can_stand_by = is_possible
        return due_steps.has_standby

    def is_dispensable(self, step: int) -> bool:
        """Whether `step` is due, but the user has not asked for this very step on the tier that stores the work."""
        storing = Tier.LOCAL if self._settings.save is None else Tier.DURABLE
        return bool(self.tiers(step)) and storing not in self._fixed(step)

    # ---- measurements -----------------------------------------------------------------------------------------

    def called(self, save: SaveId, tiers: Iterable[Tier], began: float) -> None:
        for tier in self._due_steps.keys() & tiers:
            self._measured.add((save, tier))
            self._cadences[tier].called(save, began)

    def held(self, seconds: float, *, is_new: bool = True) -> None:
        for cadence in self._cadences.values():
            cadence.held(seconds, is_new=is_new)

    def settled(self, save: SaveId, tier: Tier, *, written: bool) -> None:
        if (save, tier) in self._measured and (due_steps := self._due_steps.get(tier)) is not None:
            self._measured.discard((save, tier))
            due_steps.settled(save, written=written)
