"""Knows which tiers are due at a step, by fixed and automatic intervals."""

from collections.abc import Iterable, Sequence
from functools import partial
from time import monotonic

from ...protocol.checkpoints import RETRY_STEPS, SaveId, Tier, due_tiers, is_milestone
from ...protocol.host.notes import Note
from ...protocol.reports.standby import StandbyHistory
from ..settings import CheckpointSettings
from ..state.round_context import RoundContext
from .cadence import Cadence, DueStep, LocalCadence
from .due_steps import DueSteps
from .measurements import CopyKind, Measurements

FALLBACK_STEPS = 10 * RETRY_STEPS
"""Without a spill ahead, a failing local tier is tried at the multiples of this, however long `save_interval` is."""


class Schedule:
    """The schedule of one process. `settled` is thread-safe; the other methods are for the training thread."""

    def __init__(self, settings: CheckpointSettings, note: Note) -> None:
        self._settings = settings
        self._note = note
        self.measurements = Measurements()
        self._measured_for: tuple[int, int] | None = None
        """The resilient function and the world size to which `measurements` apply."""
        self._has_standbys = False
        self._cadences: dict[Tier, Cadence] = {}
        """For each tier with an automatic interval."""
        for tier in Tier:
            self._add_cadence(tier)
        self._due_steps: dict[Tier, DueSteps] = {}
        """Replaced in each round."""
        self._former: list[DueSteps] = []
        """Those of the intervals that were changed last. Slower ranks may still need their announcements."""
        self._postponed: dict[int, list[Tier]] = {}
        self._postponed_milestone: int | None = None
        """The step that is saved in place of a multiple of `save_retain_interval`."""
        self._measured: set[tuple[SaveId, Tier]] = set()
        self.is_turned_off = False
        """Whether the user has set the interval of the tier that stores the work to `off`, which is not to omit it."""

    def _add_cadence(self, tier: Tier) -> None:
        interval = _interval(self._settings, tier)
        if not isinstance(interval, str):
            return
        if tier is Tier.LOCAL:
            self._cadences[tier] = LocalCadence(self.measurements, self._note)
        else:
            self._cadences[tier] = Cadence(self.measurements, self._note, continuous=interval == "continuous")

    def _agree_on(self, tier: Tier, context: RoundContext) -> DueSteps:
        settings = self._settings
        agree = partial(DueSteps, context, patience_s=2 * settings.patience, save_s=settings.save_timeout)
        if tier is Tier.LOCAL:
            return agree(
                self._cadences[tier], on_failing_tier=self._retry, save_interval=lambda: self._settings.save_interval
            )
        return agree(self._cadences[tier])

    def _retry(self, step: int, due: DueStep, spills: Sequence[int]) -> DueStep:
        """Try a failing local tier only at steps that the controller can predict, so that it can name spills.

        A write that fails loses its step, which a standby checkpoint would keep. So with those, the ranks wait for a
        checkpoint that goes to both tiers, if one is coming. A periodic one may be hours away, and the controller names
        no further spill after one that was skipped, so that wait is limited.
        """
        retry = (step // RETRY_STEPS + 1) * RETRY_STEPS
        if not self._cadences[Tier.LOCAL].can_stand_by or self._settings.save is None:
            return DueStep(retry)
        waits_for_periodic = self._settings.save_interval is not None and retry % FALLBACK_STEPS != 0
        is_one_coming = waits_for_periodic or max(spills, default=0) > retry
        is_overdue = due.saved and due.step == step + 1
        if retry in spills or (is_overdue and not is_one_coming):
            return DueStep(retry)
        return DueStep(step + 1, saved=False)

    def begin(self, context: RoundContext) -> None:
        self.is_turned_off = context.interval_is_off
        self._postponed = {}
        self._postponed_milestone = None
        self._measured = set()
        self._has_standbys = False
        if self._measured_for != (context.function, context.world_size):
            self._measured_for = (context.function, context.world_size)
            self.measurements.forget()
        self.measurements.begin(context.standby_history or StandbyHistory(context.world_size))
        self._due_steps = {tier: self._agree_on(tier, context) for tier in self._cadences}

    def configure(self, settings: CheckpointSettings, context: RoundContext | None) -> None:
        """Adopt other settings. context: the running round, whose ranks change an interval at the same step."""
        changed = [tier for tier in Tier if _interval(self._settings, tier) != _interval(settings, tier)]
        self._settings = settings
        if not changed:
            return
        if settings.storing_tier in changed:
            self.is_turned_off = _interval(settings, settings.storing_tier) is None
        for due_steps in self._former:
            due_steps.end()
        self._former = [self._due_steps.pop(tier) for tier in changed if tier in self._due_steps]
        # Iterate over a copy, because `settled` changes the set in another thread.
        self._measured = {(save, tier) for save, tier in self._measured.copy() if tier not in changed}
        for tier in changed:
            self._cadences.pop(tier, None)
            self._add_cadence(tier)
            if tier in self._cadences and context is not None:
                self._due_steps[tier] = self._agree_on(tier, context)

    def end(self) -> bool:
        """Stop the threads that use the round's store. Return False if one is stuck."""
        running = [*self._due_steps.values(), *self._former]
        self._due_steps = {}
        self._former = []
        # A list, because `all` must not stop before every thread has the order to end.
        have_ended = [due_steps.end() for due_steps in running]
        return all(have_ended)

    def reach(self, step: int) -> None:
        """Advance the automatic intervals to `step`; see `DueSteps.due`."""
        if not self._has_standbys:  # those end the step themselves, once they have waited for the GPU
            self.end_step(step, monotonic())
        for due_steps in self._due_steps.values():
            due_steps.due(step)

    @property
    def automatic_intervals(self) -> dict[Tier, int]:
        """The current interval in steps of each tier that has an automatic one. Only rank 0 chooses them."""
        return {tier: steps for tier, due_steps in self._due_steps.items() if (steps := due_steps.interval)}

    @property
    def is_provisional(self) -> bool:
        """Whether one of those intervals only serves the first measurements. Only rank 0 knows that."""
        return not all(self._cadences[tier].has_interval for tier in self.automatic_intervals)

    def postpone(self, step: int) -> None:
        self._postponed = {step + 1: self.tiers(step)}
        self._postponed_milestone = step + 1 if self.is_milestone(step) else None

    def is_milestone(self, step: int) -> bool:
        return step == self._postponed_milestone or is_milestone(step, self._settings.save_retain_interval)

    def tiers(self, step: int) -> list[Tier]:
        """Return the tiers that are due at `step`, the local one first."""
        fixed = self._fixed(step)
        automatic = [tier for tier, due_steps in self._due_steps.items() if due_steps.is_saved(step)]
        return [tier for tier in Tier if tier in fixed or tier in automatic]

    def _fixed(self, step: int) -> list[Tier]:
        found = due_tiers(step, self._settings.non_persistent_save_interval, self._settings.save_interval)
        if self.is_milestone(step):
            found.append(Tier.DURABLE)
        return found + self._postponed.get(step, [])

    def offer_standbys(self, *, is_possible: bool) -> None:
        """Note whether standby checkpoints can take the place of local writes. All ranks must call this alike."""
        self._has_standbys = is_possible
        if Tier.LOCAL in self._cadences:
            self._cadences[Tier.LOCAL].can_stand_by = is_possible
            self._cadences[Tier.LOCAL].has_fixed_standbys = self._settings.standby_interval not in ("auto", 1)

    @property
    def standby_wish(self) -> int:
        """The interval of standby checkpoints that the local tier wants, or 0 for none. Only rank 0 chooses it."""
        if Tier.LOCAL not in self._due_steps or self._due_steps[Tier.LOCAL].has_ended:
            return 0
        return self._cadences[Tier.LOCAL].standby_steps

    def is_dispensable(self, step: int) -> bool:
        """Whether `step` is due, but the user has not asked for this very step on the tier that stores the work."""
        return bool(self.tiers(step)) and self._settings.storing_tier not in self._fixed(step)

    # ---- measurements -----------------------------------------------------------------------------------------

    def end_step(self, step: int, now: float) -> None:
        """Note the end of `step`. Only the first call for a step counts."""
        step_s = self.measurements.end_step(step, now)
        if step_s is not None:
            for cadence in self._cadences.values():
                cadence.passed(step_s)

    def called(self, save: SaveId, tiers: Iterable[Tier], kind: CopyKind | None, began: float) -> None:
        self.end_step(save.step, began)
        self.measurements.note_copy(save.step, kind)
        for tier in self._due_steps.keys() & tiers:
            self._measured.add((save, tier))
            self._cadences[tier].called(save, began)

    def settled(self, save: SaveId, tier: Tier, *, written: bool) -> None:
        due_steps = self._due_steps.get(tier)
        if due_steps is not None and (save, tier) in self._measured:
            self._measured.discard((save, tier))
            due_steps.settled(save, written=written)


def _interval(settings: CheckpointSettings, tier: Tier) -> int | str | None:
    return settings.non_persistent_save_interval if tier is Tier.LOCAL else settings.save_interval
