"""The runtime's side of the two interfaces in `checkpoint_io/state/round_context.py`, for one round of a rank."""

from collections.abc import Callable, Sequence, Set
from contextlib import AbstractContextManager
from typing import Protocol

from ...checkpoint_io.save_plan import SavePlan, SaveReason
from ...protocol.checkpoints import NoRoomForTier, Resume, SaveId
from ...protocol.messages.agent_rank import NO_SPILLS, LocalTierCondition
from ...protocol.reports.restore import RestoreReport
from ...protocol.reports.standby import StandbyCost
from ..shared.beat_page import STEP_MAX
from ..shared.threads import is_main_thread
from .commands.step_orders import StepOrders
from .interrupts.interrupt import AllLeave
from .link.supervision import is_job_debugged

PAUSE_LIMIT_S = 86_400.0
"""The longest that a save may wait in a job without `save_timeout`."""


class CheckpointRound(Protocol):
    """The part of `Round` that the checkpointer needs."""

    index: int
    rank: int
    world_size: int
    resume: Resume | None

    @property
    def over(self) -> bool: ...
    def section(self, name: str) -> AbstractContextManager[None]: ...
    def should_stop(self, step: int) -> bool: ...
    def must_save(self, step: int) -> bool: ...
    def atomic(self) -> AbstractContextManager[None]: ...
    def pause(self, *, max: float) -> AbstractContextManager[None]: ...


class ProcessCheckpoints(Protocol):
    """The part of `Checkpoints` that outlives rounds, and that the orders of a round read."""

    spills: LocalTierCondition

    def follow_settings(self) -> None: ...


MustRepeat = Callable[[int, float], bool]
"""`StopOrders.must_repeat`, which asks the controller about a checkpoint."""


def round_over_error(index: int, what: str) -> RuntimeError:
    """Return the error for using member `what` of a `Round` that is over."""
    return RuntimeError(
        f"round.{what}: round {index} is over, because its training function has exited; use the Round of the "
        f"current call, and stop threads that hold an older one (while not round.over: ...)"
    )


class RankControl:
    """The `RoundControl` of a rank, which passes the calls on to its `Round` and its heartbeat page."""

    def __init__(
        self,
        round: CheckpointRound,
        note_save: Callable[[int], object],
        note_copy: Callable[[SaveId, SavePlan], object],
        note_wait: Callable[[float], object],
        send: Callable[[StandbyCost | RestoreReport | NoRoomForTier], object],
    ) -> None:
        self._round = round
        self._note_save = note_save
        self._note_copy = note_copy
        self._note_wait = note_wait
        self._send = send

    def section(self) -> AbstractContextManager[None]:
        if not is_main_thread():
            raise RuntimeError(
                "round.checkpointer.save works in the main thread only: other threads are not interrupted when a round "
                "ends"
            )
        if self._round.over:
            raise round_over_error(self._round.index, "checkpointer.save")
        return self._round.section("checkpointing")

    def atomic(self) -> AbstractContextManager[None]:
        return self._round.atomic()

    def pause(self, limit_s: float) -> AbstractContextManager[None]:
        return self._round.pause(max=min(limit_s, PAUSE_LIMIT_S))

    def is_debugged(self) -> bool:
        return is_job_debugged()

    def note_save(self, step: int) -> None:
        self._note_save(step)

    def note_copy(self, save: SaveId, plan: SavePlan) -> None:
        self._note_copy(save, plan)

    def note_wait(self, seconds: float) -> None:
        self._note_wait(seconds)

    def note_standby_cost(self, cost: StandbyCost) -> None:
        self._send(cost)

    def note_restore(self, report: RestoreReport) -> None:
        self._send(report)

    def note_no_room(self, why: str | None, fix: str = "") -> None:
        self._send(NoRoomForTier(self._round.index, why, fix))

    def maxima(self, numbers: Sequence[int]) -> Sequence[int] | None:
        from ..results.agreement import maximum, place  # the trainer has imported torch by now
        from ..results.device import device_for_numbers

        if place()[1] != self._round.world_size:
            return None
        maxima = maximum(list(numbers), device_for_numbers())
        with self._round.atomic():  # raises if an abort has ended the collective
            return maxima


class RankSaveOrders:
    """The `SaveOrders` of a rank, which follow from the agreed stop, operators' requests and the agent's messages."""

    def __init__(
        self,
        round: CheckpointRound,
        process: ProcessCheckpoints,
        *,
        step_orders: StepOrders,
        must_repeat: MustRepeat | None,
        cancelled: set[SaveId],
    ) -> None:
        """`must_repeat` is None in a process without an agent."""
        self._round = round
        self._process = process
        self._stop = step_orders.stop
        self._step_orders = step_orders
        self._must_repeat = must_repeat
        self._cancelled = cancelled
        self._saved_for_stop = STEP_MAX
        """The step that was found due because the job stops after it."""
        self._called_off = 0
        """The number of stops that had been called off by then."""

    # ---- the agreed stop --------------------------------------------------------------------------------------

    def must_save(self, step: int) -> bool:
        """Raises AllLeave at the step after the last one, to end a training function that never calls `should_stop`."""
        if not self._round.must_save(step):
            return False
        is_required = self.required_reason(step) is not None
        if is_required and not self.is_last(step):
            return True
        if self._called_off != self._stop.called_off:
            self._called_off = self._stop.called_off
            self._saved_for_stop = STEP_MAX
        if step <= self._saved_for_stop:
            self._saved_for_stop = step
            return True
        if self._round.should_stop(step):
            raise AllLeave(f"all ranks leave after step {self._saved_for_stop}")
        return is_required

    def is_last(self, step: int) -> bool:
        """A step may be the last one by agreement, or because the trainer has received the stop signal."""
        stop = self._stop
        if step >= stop.limit or stop.signalled:
            return True
        agreed_step = stop.step
        return agreed_step is not None and step >= agreed_step

    def is_tentative(self) -> bool:
        return self._stop.tentative

    # ---- operators' requests ----------------------------------------------------------------------------------

    def reach(self, step: int) -> None:
        self._step_orders.reach(step, self._round.pause)
        self._process.follow_settings()

    def required_reason(self, step: int) -> SaveReason | None:
        if self._step_orders.is_requested(step):
            return SaveReason.REQUESTED
        return None

    def postpone(self, step: int) -> None:
        self._step_orders.postpone(step)

    def directory_of(self, step: int) -> str | None:
        return self._step_orders.directory_of(step)

    # ---- the controller's decisions about single checkpoints --------------------------------------------------

    @property
    def cancelled(self) -> Set[SaveId]:
        return self._cancelled

    def spills(self) -> LocalTierCondition:
        order = self._process.spills
        return order if order.round == self._round.index else NO_SPILLS

    def must_repeat(self, save: SaveId, limit_s: float) -> bool:
        if self._must_repeat is None or not self._must_repeat(save.step, limit_s):
            return False
        self._cancelled.discard(save)
        return True
