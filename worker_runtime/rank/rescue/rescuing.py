"""A rank's part in a *rescue*: the checkpoint of the last finished step that the survivors of a fault save.

The `StepCycle` keeps that step's state available (`rank/rescue/updates.py`). After the abort, and before the process
groups and the model are freed, the rank sends an offer to the controller and waits for its order. It then writes its
own shard and those of the dead replicas that it stands in for. Whatever the outcome, it offers the step again, and
keeps the state until the controller has nothing left to order.

A rank whose GPU or whose rescues have failed offers nothing, like a dead one. The standby checkpoint of an earlier step
waits for the outcome, so that its write does not compete with the rescue's.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from queue import Empty, SimpleQueue
from time import monotonic
from typing import TYPE_CHECKING

from msgspec.structs import replace

from ....protocol.checkpoints import Tier
from ....protocol.faults import SILENT_NODES_WAIT_S
from ....protocol.host.notes import Note, Warn, described
from ....protocol.host.text import USER_TEXT_LIMIT, clean, shortened
from ....protocol.messages.agent_rank import Enter
from ....protocol.optional.parts import OptionalPart
from ....protocol.optional.switches import RESCUES
from ....protocol.reports.rescue import AskRescuable, CanRescue, Rescuable, RescueOffer, RescueOrder
from ....protocol.reports.risk import RiskReport
from ...collectives.deadlines import StepDeadlines
from ...resume_check.check import current_check
from ...shared.beat_page import W_SHIELDED
from ..checkpoints import Checkpoints
from ..failure import is_device_failure
from ..interrupts.interrupt import FunctionCall, RoundInterrupted
from ..step_boundary import StepBoundary
from .rescue_readiness import RescueReadiness
from .risk_reporter import RiskReporter

if TYPE_CHECKING:
    from .updates import Updates

POLL_S = 0.05
"""The wait for the order returns to the interpreter this often, so that the automatic heartbeat continues."""
DOUBTED_UPDATE_S = 60.0
"""How long an update that the controller has ordered after a fault may run."""
WARNINGS_OF_A_ROUND = 16
_EARLIER_RESCUES = (
    ". If the run has resumed from a RESCUE of a step at which the trainer did the same, the results differ from a run "
    "without faults"
)


@dataclass(slots=True)
class RescueServices:
    """What the rescues of all rounds of a resilient function use.

    Attributes:
        send: Sends a message to the agent.
        note: Logs a line, given its level.
        warn_once: Logs a warning that appears once for the whole job.
        words: The words of the rank's heartbeat page.
        lasting_obstacle: Why no rescue would be exact. It outlasts the round, because it is about the trainer's code.
        undeferred_rounds: The rounds that have ended without a deferred save, so that deferring has cost them nothing.
    """

    send: Callable[[CanRescue | Rescuable | RescueOffer | RiskReport], None]
    note: Note
    warn_once: Warn
    checkpoints: Checkpoints
    words: "memoryview[int]"
    lasting_obstacle: str | None = None
    undeferred_rounds: deque[int] = field(default_factory=lambda: deque[int](maxlen=100))


class Rescuing:
    """The rescue of one round. `obey` runs in the runtime thread, and the other methods in the main thread.

    It is also the `RoundHooks` of the round's `Updates`.
    """

    def __init__(
        self,
        enter: Enter,
        call: FunctionCall,
        services: RescueServices,
        deadlines: StepDeadlines,
        end_round: Callable[[BaseException], None],
        boundary: Callable[[], StepBoundary | None],
    ) -> None:
        """Prepare the rescue.

        Args:
            end_round: Reports an error of the vote as this rank's fault, and aborts the communicators.
            boundary: Returns what follows the script's hand-written loop, if it has one.
        """
        self.call = call
        self.rank = enter.rank
        self.world_size = enter.world_size
        self.node = enter.node
        self.master_addr = enter.master_addr
        self.secret = enter.store_secret
        self.is_turned_off = enter.settings.rescue == "off" or OptionalPart.RESCUES in enter.parts_off
        self.readiness = RescueReadiness(enter, call, self._rescuable_step, services.send)
        self.risk = RiskReporter(enter.round, enter.rank, enter.settings, services.checkpoints, services.send)
        self._enter = enter
        self._services = services
        self._deadlines = deadlines
        self._end_round = end_round
        self._boundary = boundary
        self._warned: set[str] = set()
        self.updates: Updates | None = None
        """None until the first update, and in a job without a checkpoint directory."""
        self._orders: SimpleQueue[RescueOrder] = SimpleQueue()
        self._order: RescueOrder | None = None
        """None until this rank has made its offer."""
        self._offered = RescueOffer(enter.round)
        self._has_failed_device = False

    # ---- in the training function ---------------------------------------------------------------------------------

    @RESCUES.shared()
    def begin_updates(self) -> None:
        """Create `updates`, before the round's first update."""
        from .updates import Updates  # the trainer has imported torch by now

        setting = self._enter.settings.rescue
        if self.is_turned_off:  # the block may also defer the script's saves, on which their exactness depends
            self.warn("rescue = off does not apply to the script's own round.update: remove that block to end rescues")
        self.updates = Updates(self, is_new_training=self._enter.resume is None, limits_cost=setting == "auto")
        if self.lasting_obstacle:  # of an earlier round
            self.risk.forgo_rescues(f"the trainer {self.lasting_obstacle}")
        if self.rank == 0:
            self._services.send(CanRescue(self._enter.round))

    # ---- for the updates; see `RoundHooks` ------------------------------------------------------------------------

    @property
    def lasting_obstacle(self) -> str | None:
        if RESCUES.has_failed:
            return "has met an error in perdure's rescues"
        return self._services.lasting_obstacle

    def note_shield(self, *, is_shielded: bool) -> None:
        self._services.words[W_SHIELDED] = is_shielded

    def refuse(self, why: str, *, is_exact: bool = False) -> None:
        """Give up rescues for all later rounds, and report why.

        why: a phrase that follows "the trainer".
        is_exact: the reason casts no doubt on earlier rescues.
        """
        if self.lasting_obstacle:
            return
        self._services.lasting_obstacle = _for_log(why)
        self.risk.forgo_rescues(f"the trainer {self.lasting_obstacle}")
        if self._enter.resume is not None and not is_exact:
            self.warn(f"the trainer {self.lasting_obstacle}{_EARLIER_RESCUES}")

    def warn(self, text: str) -> None:
        if text not in self._warned and len(self._warned) < WARNINGS_OF_A_ROUND:
            self._warned.add(text)
            self._services.warn_once(text)

    def is_to_update(self, step: int, error: BaseException) -> bool:
        """After the vote of `step` has failed, ask the controller whether to run the update.

        If so, it is shielded.
        """
        if self._order is not None or not isinstance(error, RuntimeError | RoundInterrupted):
            self.call.unshield()
            return False
        self.call.shield(self._patience_s + DOUBTED_UPDATE_S, even_if_wanted=True)
        try:
            self._end_round(error)
            order = self._ask()
        finally:
            self.call.unshield()
        if order.step != step or self.rank in order.absent:
            return False
        self.call.shield(DOUBTED_UPDATE_S, even_if_wanted=True)
        return True

    # ---- in a stop that is running out of time --------------------------------------------------------------------

    def _rescuable_step(self) -> int:
        """Return the step that an interrupt would save, or -1. For any thread."""
        updates = self.updates
        if updates is None:
            return -1
        boundary = self._boundary()
        step = updates.intact_step(is_cut_short=boundary is not None and boundary.is_deferring)
        if step is None:
            return -1
        # An integration saves as soon as it has reached the stop step, and a hand-written loop may take its time.
        saves_by_itself = not step.is_inferred or self._services.checkpoints.has_saved(step.number)
        if self.call.stop.left and saves_by_itself:
            return -1
        return step.number

    # ---- after a fault --------------------------------------------------------------------------------------------

    @RESCUES.tolerant()
    def obey(self, order: AskRescuable | RescueOrder) -> None:
        if order.round != self._enter.round:
            return
        if isinstance(order, RescueOrder):
            self._orders.put(order)
        else:
            self.readiness.is_asked = True
            self.readiness.report()

    @RESCUES.tolerant()
    def note_failed_device(self) -> None:
        """Read nothing from the GPU any more, and forget its results of the running step."""
        self._has_failed_device = True
        current_check().forget_losses()

    @RESCUES.tolerant()
    def save(self, *, has_raised: bool) -> None:
        """Offer this rank's state, and write the shards that the controller orders. Call this after the abort.

        has_raised: the training function has failed with an error that no other rank has caused.
        """
        if self._has_failed_device:
            return
        is_cut_short = self._cut_step_short()
        if self.updates is None or RESCUES.has_failed:
            return
        order = self._order
        if order is None:
            order = self._ask(has_raised=has_raised)
        if self.rank in order.absent:  # the node's check may have found its GPU broken
            current_check().forget_losses()
        current_check().note_rescue(order.step)
        while order.tiers and self.rank not in order.absent:
            try:
                self._write(self.updates, order, is_cut_short=is_cut_short)
            except Exception as error:
                why = _for_log(str(error) or type(error).__name__)
                self._services.note("warning", f"rank {self.rank} cannot save step {order.step} at the fault: {why}")
            offer = replace(self._offered, attempt=order.attempt + 1)
            # The other ranks' writes may take any time while they advance, and the controller has the deadline for
            # them. The agent answers if the job moves on, and ends this process if the controller is lost for good.
            order = self._await_order(self._services.checkpoints.with_staging(offer), inf)
            assert order is not None
        if order.is_saved:
            self._services.checkpoints.drop_standbys()

    def _cut_step_short(self) -> bool:
        """End a hand-written loop's step. Return whether a rescue is to hold the state of its deferred save."""
        boundary = self._boundary()
        if boundary is None or not boundary.has_deferred:
            self._services.undeferred_rounds.append(self._enter.round)
        if boundary is None:
            return False
        stop = self.call.stop
        is_stop_final = stop.step is not None and not stop.tentative
        is_ending = is_stop_final or self._enter.is_last_round
        return boundary.cut_short(self._deadlines, is_last_chance=is_ending and self._order is None)

    def _write(self, updates: "Updates", order: RescueOrder, *, is_cut_short: bool) -> None:
        """is_cut_short: this rank has the state of a deferred save, and not that of the step's boundary."""
        if is_cut_short:
            if order.joins:
                raise RuntimeError("other ranks have saved the end of that step, which it has not reached")
            self.warn(f"step {order.step} was interrupted after its save; a resume skips the rest of it")
        if not updates.can_save(order.step):
            raise RuntimeError(f"it {updates.find_obstacle() or 'does not have that step'}")
        dead_replicas = [absent for absent, stand_in in order.stand_ins if stand_in == self.rank]
        replicas = updates.replicas(on_this_node=order.tiers == (Tier.LOCAL,))
        writers = sorted(set(replicas).difference(order.absent))
        if order.fills_gaps:
            writers = []
        rescues = self._services.checkpoints.current.saver.rescues
        rescues.write(order, [self.rank, *dead_replicas], updates.state_of, writers, replicas)

    @RESCUES.tolerant()
    def release(self) -> None:
        """Drop all references to the trainer's state."""
        updates = self.updates
        self.updates = None
        if updates is not None:
            updates.close()

    @property
    def _patience_s(self) -> float:
        """The controller decides after `barrier_timeout` at the latest, or a failover controller does after its own.

        A wait for silent nodes postpones that deadline.
        """
        return 2 * self._enter.settings.barrier_timeout + SILENT_NODES_WAIT_S

    def _ask(self, *, has_raised: bool = False) -> RescueOrder:
        """Send the offer, and return the controller's order. Without one, return an order to save nothing."""
        self._order = RescueOrder(self._enter.round)
        self._offered = self._offer(has_raised=has_raised)
        if self._offered == RescueOffer(self._enter.round):  # this rank has nothing to offer
            return self._order
        order = self._await_order(self._offered, self._patience_s)
        if order is None:
            text = f"the controller has not ordered within {self._patience_s:g} s what to save at the fault"
            self._services.note("warning", f"rank {self.rank} saves nothing: {text}")
        else:
            self._order = order
        return self._order

    def _await_order(self, offer: RescueOffer, limit_s: float) -> RescueOrder | None:
        self._services.send(offer)
        until = monotonic() + limit_s
        while monotonic() < until:
            with suppress(Empty):
                return self._orders.get(timeout=POLL_S)
        return None

    def _offer(self, *, has_raised: bool) -> RescueOffer:
        assert self.updates is not None
        if self.risk.has_own_checkpoints:  # the updates from before that decision say nothing about this fault
            return RescueOffer(self._enter.round, refusal="has left the checkpoints to its framework")
        try:
            with self._deadlines.step("the check of its state"):
                offer = self.updates.offer(self._enter.round, has_raised=has_raised)
        except Exception as error:
            if is_device_failure(error):
                self.note_failed_device()
                return RescueOffer(self._enter.round)
            why = _for_log(described(error))
            return RescueOffer(self._enter.round, refusal=f"cannot read its state: {why}")
        checkpoints = self._services.checkpoints
        if self.updates.has_found_nan:
            checkpoints.drop_standbys()
        # A rescue of the same step has the same files, and only adds the missing shards.
        checkpoints.write_standbys(from_step=offer.step)
        offer = replace(offer, saving=checkpoints.has_saved(offer.step))
        return checkpoints.with_staging(offer)


def _for_log(text: str) -> str:
    """Make a text that may come from the trainer fit for a message."""
    return shortened(clean(text), USER_TEXT_LIMIT)
