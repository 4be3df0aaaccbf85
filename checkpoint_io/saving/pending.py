"""Tracks this rank's checkpoints until each tier has an outcome, and reports the outcomes to the controller."""

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from ...protocol.checkpoints import SaveEvent, SaveId, SaveReport, ShardFailure, Tier
from ..save_plan import SaveReason
from ..state.round_context import RoundContext
from ..writer.messages import Damaged, Failed, Written
from ..writer.transfer import OnReport
from .handle import Saving
from .measurements import CopyKind
from .request import SaveRequest
from .schedule import Schedule

_STEPS_REMEMBERED = 10_000


class _Tracked(NamedTuple):
    saving: Saving
    context: RoundContext
    is_precaution: bool = False


def _track(saving: Saving, request: SaveRequest) -> _Tracked:
    return _Tracked(saving, request.context, is_precaution=request.plan.reason is SaveReason.PRECAUTION)


class PendingSaves:
    """The pending and recently finished checkpoints of one process.

    `settle` is thread-safe. The other methods are for the training thread.
    """

    def __init__(self, node: str, schedule: Schedule, send_report: OnReport) -> None:
        self._node = node
        self._schedule = schedule
        self._send_report = send_report
        self._tracked: dict[SaveId, _Tracked] = {}
        """Replaced rather than mutated, because the writer client's thread reads it."""
        self.steps: dict[int, Tier | None] = {}
        """The latest steps passed to `save` in this round, each with its slowest tier, or None if it was skipped."""

    def get(self, save: SaveId) -> Saving | None:
        """Return the handle of a pending or recently finished checkpoint."""
        tracked = self._tracked.get(save)
        if tracked is None:
            return None
        return tracked.saving

    def recent(self) -> list[Saving]:
        """Return the handles of the pending and recently finished checkpoints."""
        return [tracked.saving for tracked in self._tracked.values()]

    def unfinished(self) -> list[Saving]:
        return [saving for saving in self.recent() if not saving.done]

    def forget_oldest_step(self) -> None:
        """Make room in `steps` for one more."""
        if len(self.steps) >= _STEPS_REMEMBERED:
            del self.steps[next(iter(self.steps))]

    # ---- new checkpoints --------------------------------------------------------------------------------------

    def add(self, request: SaveRequest, tiers: Collection[Tier]) -> Saving:
        """Track an ordinary checkpoint, before the writer can report on it."""
        saving = Saving(request.save, tiers, request.context.control.note_wait)
        self._replace_finished(_track(saving, request))
        self.steps[request.save.step] = Tier.DURABLE if Tier.DURABLE in tiers else Tier.LOCAL
        kind = CopyKind.DURABLE if Tier.DURABLE in tiers else CopyKind.LOCAL
        self._start_timing(request, tiers, kind)
        return saving

    def add_rescue(self, save: SaveId, tiers: Iterable[Tier], context: RoundContext) -> None:
        """Track the staged shard of a rescue, before the writer can report on it."""
        self._replace_finished(_Tracked(Saving(save, tiers), context))

    def add_standby(self, save: SaveId, tiers: Sequence[Tier], context: RoundContext) -> Saving:
        """Track a standby checkpoint whose write is about to begin."""
        saving = Saving(save, tiers)
        self.steps[save.step] = tiers[-1]
        # A newer checkpoint stays listed although it is finished, so that a rescue does not write its shard again.
        self._tracked = {**self._tracked, save: _Tracked(saving, context)}
        return saving

    def _replace_finished(self, new: _Tracked) -> None:
        kept = {save: tracked for save, tracked in self._tracked.items() if not tracked.saving.done}
        kept[new.saving.save] = new
        self._tracked = kept

    def _start_timing(self, request: SaveRequest, tiers: Iterable[Tier], kind: CopyKind | None) -> None:
        """Time a checkpoint on the tiers that all ranks write. A rank may have missed the order for a spill.

        An automatic interval waits for the writes that it times, so a series of precautions would hold it back.
        """
        if request.plan.is_spill or request.plan.reason is SaveReason.PRECAUTION:
            tiers = [tier for tier in tiers if tier is Tier.LOCAL]
            kind = None  # an evaluation follows a precaution
        self._schedule.called(request.save, tiers, kind, request.began)

    # ---- outcomes ---------------------------------------------------------------------------------------------

    def report_not_saved(self, request: SaveRequest, why: str, failure: ShardFailure) -> None:
        """Report a checkpoint that was never staged as failed on all its tiers."""
        tiers = request.plan.tiers
        untracked = _track(Saving(request.save, tiers), request)
        self._start_timing(request, tiers, kind=None)
        for tier in tiers:
            self._send_report(replace(self._report(untracked, SaveEvent.FAILED, tier, why), failure=failure))
            self._schedule.settled(request.save, tier, written=False)

    def settle(self, outcome: Written | Failed | Damaged) -> None:
        """Pass the outcome for one tier to the controller, the schedule and the checkpoint's handle."""
        tracked = self._tracked.get(outcome.save)
        if tracked is None:
            return
        report = self._report_of(tracked, outcome)
        # The writer process normally reports a written shard to the agent by itself.
        is_reported = isinstance(outcome, Written) and outcome.reported
        if not is_reported:
            self._send_report(report)
        self._schedule.settled(outcome.save, outcome.tier, written=not report.why)
        tracked.saving.settle(outcome.tier, report.why)

    def abandon(self, carried: Collection[SaveId]) -> None:
        """Fail the handles of an earlier round's unfinished checkpoints, except those in `carried`."""
        for saving in self.recent():
            if saving.save in carried:
                continue
            for tier in Tier:
                saving.settle(tier, "its round is over")

    def _report_of(self, tracked: _Tracked, outcome: Written | Failed | Damaged) -> SaveReport:
        if isinstance(outcome, Failed):
            return replace(self._report(tracked, SaveEvent.FAILED, outcome.tier, outcome.why), failure=outcome.failure)
        if isinstance(outcome, Damaged):
            return self._report(tracked, SaveEvent.BAD, outcome.tier, outcome.why)
        return replace(
            self._report(tracked, SaveEvent.WRITTEN, outcome.tier),
            nbytes=outcome.nbytes,
            digest=outcome.digest,
            seconds=outcome.seconds,
            write_s=outcome.write_s,
        )

    def _report(self, tracked: _Tracked, event: SaveEvent, tier: Tier, why: str = "") -> SaveReport:
        saving, context, is_precaution = tracked
        node = self._node if tier is Tier.LOCAL else ""
        is_alone = len(saving.tiers) == 1
        return SaveReport(
            saving.save,
            event,
            tier,
            context.rank,
            node,
            context.world_size,
            why=why,
            alone=is_alone,
            is_precaution=is_precaution,
        )
