"""Owns the process's `Checkpointer`, which is created when a training function first uses it.

The checkpointer, its buffers and its writer process last for all rounds. The outcome of each save is reported to the
controller. If the job has no checkpoint directory, a warning is logged once and saves do nothing, so the trainer runs
unchanged.
"""

import sys
import threading
from collections.abc import Callable, Mapping
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

from ...checkpoint_io.api.trainer_calls import TrainerCalls
from ...checkpoint_io.save_plan import SavePlan
from ...checkpoint_io.settings import CheckpointSettings
from ...checkpoint_io.state.signed_store import sign
from ...protocol.checkpoints import NoRoomForTier, SaveEvent, SaveId, SaveReport, Tier, due_tiers, is_milestone
from ...protocol.host.notes import Note
from ...protocol.messages.agent_rank import NO_SPILLS, Enter, LocalTierCondition
from ...protocol.reports.rescue import RescueOffer
from ...protocol.reports.restore import RestoreReport
from ...protocol.reports.standby import StandbyCost, StandbyOutlook
from ...protocol.settings import Settings
from ...protocol.skips import Skip, SkipRange
from ..collectives.hooks import ATTEMPT_S
from .commands import restart_checks
from .commands.step_orders import StepOrders
from .interrupts.interrupt import FunctionCall, NoAbort
from .save_orders import CheckpointRound, MustRepeat, RankControl, RankSaveOrders

if TYPE_CHECKING:
    from ...checkpoint_io.api.checkpointer import Checkpointer
    from ...checkpoint_io.state.round_context import RoundContext

STORE_LIMIT_S = 5.0
"""The timeout for a reply from the round's store."""
NO_DIRECTORY = (
    "the job has no checkpoint directory, so nothing is saved; "
    "set save in perdure.toml, or --save of perdure run, to a directory that all nodes can access"
)


class Checkpoints:
    """Creates and keeps the checkpointer. Its methods run in the main thread, unless they say otherwise."""

    def __init__(
        self,
        report_save: Callable[[SaveReport], None],
        note: Note,
        called: Callable[[int], object] = lambda step: None,
        agent: int = -1,
        waited: Callable[[float], object] = lambda seconds: None,
        send: Callable[[StandbyCost | RestoreReport | NoRoomForTier], object] = lambda message: None,
    ) -> None:
        """Store the callbacks for the checkpointer, which is created at its first use.

        Args:
            report_save: Receives the outcome of each save, unless the writer process has sent it to the agent directly.
            note: Receives the level and text of a log line.
            called: Receives the step of each `save` call, so that the controller can find ranks that skipped one.
            agent: The file descriptor of the socket to the agent.
            waited: Receives the seconds for which `Saving.wait` has blocked, which count as a checkpoint stall.
            send: Sends a message to the controller.
        """
        self._report = report_save
        self._note = note
        self._called = called
        self._agent = agent
        self._waited = waited
        self._send = send
        self._settings: CheckpointSettings | None = None
        """None if the job has no checkpoint directory."""
        self._job_settings: Settings | None = None
        """The job's settings from which `_settings` was derived."""
        self._checkpointer: Checkpointer | None = None
        self._bound_round: CheckpointRound | None = None
        """The round that the checkpointer has begun last."""
        self._close_lock = threading.Lock()
        """Keeps `drop` from using a checkpointer that is being closed. Held only briefly."""
        self.spills = NO_SPILLS
        """The latest order to let the durable tier take over from a full local one."""

        # Set by `begin`, which a process without an agent never calls.
        self._enter: Enter | None = None
        self._round: CheckpointRound | None = None
        self._step_orders = StepOrders(FunctionCall(0, NoAbort(), lambda: None), Settings())
        self._must_repeat: MustRepeat | None = None
        self._calls: TrainerCalls | None = None
        self._after_copy: Callable[[SaveId, SavePlan], None] = lambda save, plan: None
        self._saved_step = -1
        self._cancelled: set[SaveId] = set()
        """The cancelled saves of the current round. The runtime thread adds to them and the main thread reads them."""

    # ---- the beginning of a round -----------------------------------------------------------------------------

    def begin(
        self,
        enter: Enter,
        round: CheckpointRound,
        step_orders: StepOrders,
        *,
        must_repeat: MustRepeat | None = None,
        calls: TrainerCalls | None = None,
        after_copy: Callable[[SaveId, SavePlan], None] = lambda save, plan: None,
    ) -> None:
        """Start a round. Unfinished saves of earlier rounds are dropped."""
        self._enter = enter
        self._round = round
        self._step_orders = step_orders
        self._must_repeat = must_repeat
        self._calls = calls
        self._after_copy = after_copy
        self._saved_step = -1
        self._job_settings = enter.settings
        self._adopt(CheckpointSettings.of(enter.settings, enter.node, enter.keys))
        self._cancelled = set()  # no cancellation for this round can arrive before `Entered` is sent
        if self._checkpointer is not None:
            self._bind_round(self._checkpointer, round)

    def _adopt(self, settings: CheckpointSettings | None) -> None:
        """Take the settings of a new round. Those of a new controller may need a new checkpointer."""
        if settings is None or self._settings is None:
            if settings != self._settings:
                self.close()
        elif not self._settings.can_change_to(settings):
            self.close()
        elif self._checkpointer is not None:
            self._checkpointer.configure(settings, in_round=False)
        self._settings = settings

    def get(self, round: CheckpointRound) -> "Checkpointer":
        """Return the checkpointer, bound to `round`."""
        if self._checkpointer is None:
            self._checkpointer = self._make()
        if self._bound_round is not round:
            self._bind_round(self._checkpointer, round)
        return self._checkpointer

    @property
    def current(self) -> "Checkpointer":
        """The checkpointer, bound to the latest round."""
        assert self._round is not None
        return self.get(self._round)

    def _make(self) -> "Checkpointer":
        settings = self._settings
        if settings is None:
            self._note("warning", NO_DIRECTORY)
            settings = CheckpointSettings(node="")
        from ...checkpoint_io.api.checkpointer import Checkpointer  # the trainer has imported torch by now

        return Checkpointer(settings, self._report, self._note, self._agent)

    def _bind_round(self, checkpointer: "Checkpointer", round: CheckpointRound) -> None:
        self._bound_round = round
        checkpointer.begin(self._context_of(round), self._calls)

    def _context_of(self, round: CheckpointRound) -> "RoundContext":
        from ...checkpoint_io.state.round_context import RoundContext  # the trainer has imported torch by now

        orders = RankSaveOrders(
            round,
            self,
            step_orders=self._step_orders,
            must_repeat=self._must_repeat,
            cancelled=self._cancelled,
        )
        context = RoundContext(
            rank=round.rank,
            world_size=round.world_size,
            attempt_id=0,
            round=round.index,
            resume=round.resume,
            control=RankControl(round, self._note_save, self._after_copy, self._waited, self._send),
            orders=orders,
        )
        enter = self._enter
        if enter is None:
            return context
        return replace(
            context,
            attempt_id=enter.attempt_id,
            function=enter.function,
            node_ranks=enter.local_world_size,
            store=partial(_store_of, enter, self._note),
            standby_is_given="standby_interval" in enter.given,
            standby_history=enter.standby_history,
            interval_is_off=enter.interval_is_off,
        )

    # ---- the agent's messages, in the runtime thread ----------------------------------------------------------

    def drop(self, saves: tuple[SaveId, ...]) -> None:
        """Cancel saves that other ranks have skipped, whether or not they have started here.

        This method marks them as cancelled and then stops the writer. `save` hands its staging buffer to the writer and
        then checks the mark. So at least one of the two notices the other.
        """
        self._cancelled.update(saves)
        with self._close_lock:
            if self._checkpointer is not None:
                self._checkpointer.saver.drop(saves)

    def spill(self, order: LocalTierCondition) -> None:
        """Let the durable tier take over from a full local one."""
        self.spills = order

    def check_restart(self, needed_bytes: int) -> tuple[str, str]:
        """Run the checks before a planned restart, in any thread; see `restart_checks.check_restart`."""
        settings = self._settings
        if settings is None:
            return restart_checks.check_restart(None, 0, restart_checks.LIMIT_S)
        limit_s = min(restart_checks.LIMIT_S, settings.save_timeout / 2)
        return restart_checks.check_restart(settings.save or settings.local, needed_bytes, limit_s)

    # ---- during a round ---------------------------------------------------------------------------------------

    @property
    def skips(self) -> tuple[Skip, ...]:
        return () if self._enter is None else self._enter.skips

    @property
    def skip_ranges(self) -> tuple[SkipRange, ...]:
        return () if self._enter is None else self._enter.skip_ranges

    def is_given(self, setting: str) -> bool:
        return self._enter is not None and setting in self._enter.given

    @property
    def attempt_id(self) -> int:
        return 0 if self._enter is None else self._enter.original_attempt_id

    @property
    def keeps(self) -> bool:
        """Whether the job has a checkpoint directory."""
        return self._settings is not None

    @property
    def is_in_use(self) -> bool:
        """Whether the job has a checkpoint directory, and the trainer has asked for the checkpointer."""
        return self.keeps and self._checkpointer is not None

    @property
    def has_writer(self) -> bool:
        """Whether this process has a writer process. Any thread may ask."""
        checkpointer = self._checkpointer
        return checkpointer is not None and checkpointer.saver.pipeline.writer.has_process

    @property
    def saved_step(self) -> int:
        """The step of the latest `save` call in the current round, or -1."""
        return self._saved_step

    def standby_outlook(self) -> StandbyOutlook:
        return self.current.saver.standbys.outlook

    def automatic_intervals(self) -> dict[Tier, int]:
        return self.current.saver.pipeline.schedule.automatic_intervals

    def are_intervals_provisional(self) -> bool:
        """Whether any automatic interval, of a tier or of the standby checkpoints, is still being measured."""
        return self.current.saver.pipeline.schedule.is_provisional or self.standby_outlook().is_provisional

    def has_saved(self, step: int) -> bool:
        return step >= 0 and step == self._saved_step

    def _note_save(self, step: int) -> None:
        self._saved_step = step
        self._called(step)

    def start_at(self, step: int) -> None:
        """Keep the checkpoints from `step` on, if the trainer has started there instead of at the round's own."""
        enter = self._enter
        if enter is None or enter.resume is None or step >= enter.resume.step:
            return
        self.current.restorer.start_at(step)
        self._report(SaveReport(SaveId(step, enter.attempt_id, enter.round), SaveEvent.STARTED, Tier.DURABLE))

    def follow_settings(self) -> None:
        """Adopt the settings that an operator has changed during this round."""
        if self._enter is None or self._step_orders.settings is self._job_settings:
            return
        self._job_settings = self._step_orders.settings
        self._settings = CheckpointSettings.of(self._job_settings, self._enter.node, self._enter.keys)
        if self._settings is not None and self._checkpointer is not None:
            self._checkpointer.configure(self._settings, in_round=True)

    def before_update(self) -> None:
        """Wait until no copy reads the state any more."""
        if self._checkpointer is not None:
            self._checkpointer.saver.before_update()

    def defer_file(self, root: str, name: str, content: bytes) -> None:
        """Have the writer process write a file if this rank dies; see `DeferFile`."""
        if self._checkpointer is not None:
            self._checkpointer.saver.pipeline.writer.defer_file(root, name, content)

    def check_optimizers(self) -> None:
        """Raise UnsavableState if the first steps have given an optimizer a state that no checkpoint can hold."""
        if self._checkpointer is not None:
            self._checkpointer.check_optimizers()

    def require_restored_entries(self, state: Mapping[str, Any]) -> None:
        """Raise ValueError if `restore` would not accept a checkpoint of `state`."""
        if self._checkpointer is None:
            return
        lacking = [repr(name) for name in self._checkpointer.restorer.entries if name not in state]
        if lacking:
            raise ValueError(
                f"round.update: the state lacks {', '.join(lacking)}, so what is saved at a fault could not "
                "be restored; pass the same state as to restore"
            )

    def can_be_last(self, step: int) -> bool:
        """Return whether a stop at `step` can leave a durable checkpoint of it.

        A step is saved once per round. So it cannot if its save was cancelled, or went to the local tier only.
        """
        if self._settings is None or step != self._saved_step:
            return True
        if self._may_have_stayed_local(step, self._settings):
            return False
        return not any(save.step == step for save in tuple(self._cancelled))

    def _may_have_stayed_local(self, step: int, settings: CheckpointSettings) -> bool:
        if settings.local is None or settings.save is None:
            return False
        if self._step_orders.is_requested(step) or is_milestone(step, settings.save_retain_interval):
            return False
        local_interval = settings.non_persistent_save_interval
        if local_interval == "auto":  # any step may have been due
            local_interval = 1
        return due_tiers(step, local_interval, settings.save_interval) == [Tier.LOCAL]

    # ---- after a fault ----------------------------------------------------------------------------------------

    def report_pending(self) -> None:
        """Report the staged checkpoints, so that the controller can wait for them."""
        if self._checkpointer is not None:
            self._checkpointer.report_pending()

    def write_standbys(self, *, from_step: int = 0) -> None:
        """Begin to write the standby checkpoints from that step on."""
        if self._checkpointer is not None:
            self._checkpointer.saver.standby_shards.write(from_step=from_step)

    def drop_standbys(self) -> None:
        if self._checkpointer is not None:
            self._checkpointer.saver.standby_shards.drop_all()

    def with_staging(self, offer: RescueOffer) -> RescueOffer:
        """Add to the offer of a rescue whether its step can be staged."""
        has_step = offer.step >= 0 or offer.next_step >= 0
        if self._checkpointer is None or not has_step:
            return offer
        return self._checkpointer.saver.rescues.with_staging(offer)

    # ---- the end of a round -----------------------------------------------------------------------------------

    def finish(self) -> None:
        """Wait up to `save_timeout` until all checkpoints are durable.

        Call this after all ranks have returned, because the timeout for the last rank's return is shorter.
        """
        if self._checkpointer is not None:
            self.follow_settings()
            self._checkpointer.finish()

    def store_resumed(self, pinged: int) -> None:
        """Make the resumed checkpoint durable if the round has completed without going beyond it or saving."""
        if self._settings is None or self._checkpointer is None:
            return
        context = self._checkpointer.context
        if context is None or context.resume is None:
            return
        if self._enter is not None and self._enter.settings.ckpt_step == context.resume.step:
            return  # the job has only evaluated that step, and a commit would abandon all later ones
        if self._saved_step < 0 and pinged <= context.resume.step:
            from ...checkpoint_io.saving.promoting import promote_resumed  # the trainer has imported torch by now

            promote_resumed(context, self._settings, self._report)

    def end_round(self) -> None:
        """Stop communicating with other ranks after the function has exited. Writes continue."""
        if self._checkpointer is not None:
            self._checkpointer.end_round()

    def close(self) -> None:
        with self._close_lock:
            checkpointer = self._checkpointer
            self._checkpointer = None
            self._bound_round = None
        if checkpointer is not None:
            checkpointer.close()


def _store_of(enter: Enter, note: Note) -> Any:
    """Make one attempt to connect to the round's store.

    The timeout is short because the interpreter must not exit while a thread is in torch's C++ code, and torch's
    retries can take three times the timeout.
    """
    distributed = sys.modules["torch.distributed"]
    limit = timedelta(seconds=ATTEMPT_S)
    store = distributed.TCPStore(enter.master_addr, enter.master_port, is_master=False, timeout=limit)
    store.set_timeout(timedelta(seconds=STORE_LIMIT_S))
    return sign(store, enter.store_secret, enter.round, partial(note, "warning"))
