"""Decides how one checkpoint is saved: why, to which tiers, how it is copied, and what happens if buffers are busy.

`plan_save` is a pure function of a few facts. `saving/saver.py` collects the facts and carries the plan out. The writer
process receives the reason too, so this module imports nothing heavy.

To add a reason for which a step must be saved, add a member to `SaveReason`, and return it from `required_reason` in
`worker_runtime/rank/commands/step_orders.py`. That makes the step due in every kind of training loop.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum
from typing import TYPE_CHECKING

from ..protocol.checkpoints import Tier

if TYPE_CHECKING:
    from .settings import CheckpointSettings


class SaveReason(Enum):
    """Why a checkpoint is saved."""

    LAST = "last"
    """The trainer has passed `last=True`."""
    STOP = "stop"
    """The job stops after this step, or may do so."""
    REQUESTED = "requested"
    """An operator has asked for a checkpoint of this step."""
    DROP_IN = "drop_in"
    """The caller names the directory, as the drop-in `save` and `async_save` do."""
    INTERVAL = "interval"
    """An interval is due, or the job has no `save_interval` and the trainer follows its own schedule."""
    UNSCHEDULED = "unscheduled"
    """The trainer saves a step that is not due."""
    PRECAUTION = "precaution"
    """The next step is expected to evaluate, or a framework will save in it (`saving/precautions.py`)."""
    STANDBY = "standby"
    """The step is only staged, and is written if a fault follows (`saving/standby.py`)."""
    RESCUE = "rescue"
    """The survivors of a fault save the last finished step. The controller plans that (`saving/rescue.py`)."""


class CopyMode(Enum):
    """How the tensors leave the trainer's memory; see `saving/stagers.py`."""

    BLOCKING = "blocking"
    """Training waits for the copy into a staging buffer."""
    OVERLAPPED = "overlapped"
    """The copy into a staging buffer may continue until the next update, at a small risk of failure."""
    STREAMED = "streamed"
    """There is no staging buffer, so training waits until the files are written."""


class WhenBusy(Enum):
    """What a checkpoint does if earlier ones occupy all staging buffers.

    In every case, a durable checkpoint first takes the buffer of a periodic one that is queued behind a slow write.
    """

    SUPERSEDE = "supersede"
    """Replace the queued periodic checkpoints even if a buffer is free, and wait for a buffer."""
    WAIT = "wait"
    """Wait for a buffer while the writes advance."""
    WAIT_FOR_LOCAL = "wait_for_local"
    """Wait if an automatic local checkpoint is being written, which must not cost a durable one. Otherwise skip."""
    SKIP = "skip"
    """Skip the checkpoint."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SaveFacts:
    """What a rank knows about a step when it is to be saved.

    Attributes:
        settings: The checkpoint settings that apply to the step.
        due: The tiers whose intervals are due, the local one first.
        is_dispensable: The step is due, but the user has not asked for this very step on the tier that stores the work.
        is_milestone: `save_retain_interval` keeps the checkpoint, so no later one makes up for it.
        is_last: The trainer has passed `last=True`.
        is_stopping: The job stops after the step, or may do so.
        required: Why the step must be saved although the job goes on, such as an operator's request.
        has_own_directory: The caller names a directory, which takes the place of the durable tier.
        is_local_full: The controller has ordered that the durable tier stands in for the local one at this step.
        is_standby: The step is to be staged without being written.
        is_precaution: The step is saved because of the next one. The tier that stores the work is not due.
    """

    settings: "CheckpointSettings"
    due: Sequence[Tier] = ()
    is_dispensable: bool = False
    is_milestone: bool = False
    is_last: bool = False
    is_stopping: bool = False
    required: SaveReason | None = None
    has_own_directory: bool = False
    is_local_full: bool = False
    is_standby: bool = False
    is_precaution: bool = False

    @property
    def is_needed(self) -> bool:
        """Whether the checkpoint must not be skipped. It must also be durable, as the next job may lack this node."""
        return self.is_last or self.is_stopping or self.required is not None


@dataclass(frozen=True, slots=True)
class SavePlan:
    """How a checkpoint is saved.

    Attributes:
        tiers: The tiers to write, in write order.
        is_spill: Only the local tier is due, and it is full. Ranks that have missed that order write only there.
    """

    reason: SaveReason
    tiers: tuple[Tier, ...]
    copy: CopyMode
    when_busy: WhenBusy
    is_spill: bool = False

    def streamed(self) -> "SavePlan":
        """Return the plan for the same checkpoint if no staging buffer fits in memory."""
        return replace(self, copy=CopyMode.STREAMED, when_busy=WhenBusy.WAIT)

    def repeated(self) -> "SavePlan":
        """Return the plan for a second attempt at the same step, which writes only the slowest tier."""
        return replace(self, tiers=self.tiers[-1:])


def plan_save(facts: SaveFacts) -> SavePlan:
    """Return how to save the step that `facts` describe."""
    if facts.is_standby:
        return _plan_standby(facts)
    # A precaution may be skipped and is deleted soon, so a step that is needed gets an ordinary checkpoint.
    if facts.is_precaution and not facts.is_needed and not facts.is_milestone:
        return _plan_precaution(facts)
    reason = _reason(facts)
    tiers = _tiers(facts)
    when_busy = _when_busy(facts, tiers)
    copy = _copy_mode(facts, reason, when_busy)
    is_spill = facts.is_local_full and _is_only_local_due(facts)
    return SavePlan(reason, tiers, copy, when_busy, is_spill=is_spill)


def _plan_standby(facts: SaveFacts) -> SavePlan:
    """Return the plan for a checkpoint that is written only after a fault."""
    # All tiers, because the job may continue on other nodes after that fault.
    tiers = _all_tiers(facts)
    if facts.is_local_full:
        tiers = (facts.settings.storing_tier,)
    return SavePlan(SaveReason.STANDBY, tiers, CopyMode.OVERLAPPED, WhenBusy.SKIP)


def _plan_precaution(facts: SaveFacts) -> SavePlan:
    """Return the plan for a checkpoint that is saved only because of the next step."""
    when_busy = WhenBusy.SKIP
    if facts.due and facts.settings.on_busy == "wait":  # it is also the local checkpoint of its step
        when_busy = WhenBusy.WAIT
    copy = _copy_mode(facts, SaveReason.PRECAUTION, when_busy)
    # All tiers, because the job may continue on other nodes after a stop in the evaluation.
    return SavePlan(SaveReason.PRECAUTION, _all_tiers(facts), copy, when_busy)


def is_periodic(reason: SaveReason, when_busy: WhenBusy) -> bool:
    """Return whether the next checkpoint makes up for this one, so that it may be skipped or replaced."""
    may_be_skipped = when_busy in (WhenBusy.SKIP, WhenBusy.WAIT_FOR_LOCAL)
    return may_be_skipped and reason in (SaveReason.INTERVAL, SaveReason.PRECAUTION)


def _reason(facts: SaveFacts) -> SaveReason:
    if facts.is_last:
        return SaveReason.LAST
    if facts.is_stopping:
        return SaveReason.STOP
    if facts.required is not None:
        return facts.required
    if facts.has_own_directory:
        return SaveReason.DROP_IN
    if facts.due or facts.settings.save_interval is None:
        return SaveReason.INTERVAL
    return SaveReason.UNSCHEDULED


def _is_only_local_due(facts: SaveFacts) -> bool:
    if facts.settings.local is None or facts.has_own_directory:
        return False
    return list(facts.due) == [Tier.LOCAL]


def _tiers(facts: SaveFacts) -> tuple[Tier, ...]:
    # A needed checkpoint must survive the node, and a full local tier cannot store the step.
    if _is_only_local_due(facts) and not facts.is_needed and not facts.is_local_full:
        return (Tier.LOCAL,)
    return _all_tiers(facts)


def _all_tiers(facts: SaveFacts) -> tuple[Tier, ...]:
    tiers: list[Tier] = []
    if facts.settings.local is not None:
        tiers.append(Tier.LOCAL)
    if facts.settings.save is not None or facts.has_own_directory:
        tiers.append(Tier.DURABLE)
    return tuple(tiers)


def _when_busy(facts: SaveFacts, tiers: Sequence[Tier]) -> WhenBusy:
    if facts.is_needed:
        return WhenBusy.SUPERSEDE
    if facts.settings.on_busy == "wait" or facts.is_milestone:
        return WhenBusy.WAIT
    if Tier.DURABLE in tiers and facts.settings.non_persistent_save_interval == "auto":
        return WhenBusy.WAIT_FOR_LOCAL
    return WhenBusy.SKIP


def _copy_mode(facts: SaveFacts, reason: SaveReason, when_busy: WhenBusy) -> CopyMode:
    # An overlapped copy may fail, so it is only for a checkpoint whose loss the next one makes up for.
    is_automatic = reason is SaveReason.INTERVAL and facts.settings.non_persistent_save_interval == "auto"
    may_fail = is_periodic(reason, when_busy) or (is_automatic and _is_only_local_due(facts))
    if may_fail and facts.is_dispensable and facts.settings.async_save:
        return CopyMode.OVERLAPPED
    return CopyMode.BLOCKING
