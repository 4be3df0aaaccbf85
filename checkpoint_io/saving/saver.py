"""Saves an ordinary checkpoint: one copy in the training thread, then a message to the writer process.

`Saver.save` collects the facts about a step, `plan_save` decides how it is saved, and the stager copies it.

Rules:
1. `save` waits for the disk only if `async_save` is off, the plan waits for a busy buffer, or no staging buffer fits in
   memory, and then only while the disk advances. A disk error never raises: it is reported, and training continues.
2. The training thread waits only for the ranks of its node, briefly, to divide a large state among them (`sharing`). A
   background thread compares checksums with all other ranks (`replicas`).
3. A checkpoint that another rank skipped can never be complete, so this rank cancels it too, and all ranks have a free
   buffer for the next one. The cancelled checkpoint is reported to the controller as failed, but is not logged.
4. A step is saved once per round. The exception is `last=True`, which writes the step again if the controller reports
   that the first attempt is not stored.
"""

import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from operator import index
from time import monotonic
from typing import Any, SupportsIndex

from ...protocol.checkpoints import BUSY, GIVEN_UP, SKIPPED, SaveId, ShardFailure, Tier
from ...protocol.host.notes import Note
from ...protocol.optional.switches import PRECAUTIONS
from ..save_plan import SaveFacts, SaveReason, WhenBusy, plan_save
from ..settings import CheckpointSettings
from ..state.engines import refuse_accumulating
from ..state.flatten import Flat
from ..state.garbage import collection_paused
from ..state.round_context import RoundContext
from ..state.sharded import ShardedState
from ..state.statefuls import fresh_optimizers_kept
from ..writer.messages import WriteSave
from ..writer.transfer import OnReport
from .buffers import BuffersBusy, Unavailable
from .finishing import await_checkpoints
from .handle import Saving
from .pipeline import Flatten, Pipeline
from .precautions import OBJECTION, Precautions
from .request import SaveRequest, Shard
from .rescue import Rescues
from .sharing import PeerSkipped
from .stagers import NoStagingMemory, Stager
from .standby import Standbys
from .standby_interval import Status
from .standby_shards import StandbyShards

REPLACE_S = 2.0
"""How long a checkpoint waits for the buffer of one that it replaces. A responsive writer needs a millisecond."""
_STEPS = 1 << 63
"""A step is stored as a signed 64-bit integer."""


def step_number(step: SupportsIndex) -> int:
    try:
        return index(step)
    except TypeError:
        raise TypeError(f"step must be an int, not a {type(step).__name__}; the call is save(step, state)") from None


def _flatten_as_given(state: Mapping[str, Any], rank: int) -> Flat:
    return ShardedState(state).flatten(rank)


class Saver:
    """Saves checkpoints in all rounds of one process. All methods except `drop` are for the main thread.

    Attributes:
        pipeline: The staging buffers, the writer process and the records of checkpoints.
        standby_shards, rescues: The pipeline's other two clients.
        standbys: Decides which steps of the current round are staged as standby checkpoints.
        precautions: Decides which steps are saved because the next one evaluates.
    """

    def __init__(
        self,
        settings: CheckpointSettings,
        on_report: OnReport,
        note: Note,
        *,
        agent: int = -1,
        flatten: Flatten = _flatten_as_given,
    ) -> None:
        """Create the parts. The writer process and the buffers follow when the first state is seen.

        Args:
            on_report: Receives reports about this rank's shards, in the main thread or the writer client's thread.
            note: Receives the level and the text of each log line.
            agent: The descriptor of this rank's socket to its agent. Reports that the writer process sends there
                bypass `on_report`.
            flatten: Flattens a state for the shard of a rank.
        """
        self.pipeline = Pipeline(settings, on_report, note, flatten, agent)
        self._stager = Stager(self.pipeline)
        self.standby_shards = StandbyShards(self.pipeline, self._stager)
        self.standbys: Standbys  # set by `begin`
        self.rescues = Rescues(self.pipeline, self.standby_shards)
        self.precautions = Precautions()
        self._precaution: Saving | None = None
        """The handle of the round's latest precaution."""
        self._pid = os.getpid()
        self._repeated: SaveId | None = None
        """The latest checkpoint for which `last=True` followed an earlier call."""

    # ---- in each step -----------------------------------------------------------------------------------------

    def due(self, step: SupportsIndex) -> bool:
        """See `perdure.Checkpointer.due`."""
        number = step_number(step)
        pipeline = self.pipeline
        context = pipeline.context
        if context is not None:
            pipeline.buffers.pin(context, pipeline.settings.save_timeout)
            must_save = context.orders.must_save(number)
            context.orders.reach(number)
            if must_save:
                return True
        pipeline.schedule.reach(number)
        return bool(pipeline.schedule.tiers(number))

    def is_scheduled(self, step: int) -> bool:
        """Like `due`, for a loop that stages standby checkpoints, at a step that no stop or operator requires."""
        pipeline = self.pipeline
        context = pipeline.current_context()
        pipeline.buffers.pin(context, pipeline.settings.save_timeout)
        context.orders.reach(step)
        pipeline.schedule.offer_standbys(is_possible=self.standbys.can_replace_writes)
        pipeline.schedule.reach(step)
        return bool(pipeline.schedule.tiers(step))

    def postpone(self, step: SupportsIndex) -> None:
        """See `perdure.Checkpointer.postpone`."""
        number = step_number(step)
        self.pipeline.schedule.postpone(number)
        if self.pipeline.context is not None:
            self.pipeline.context.orders.postpone(number)

    def before_update(self) -> None:
        """Wait until no copy reads the state any more. Without this call in every step, no copy overlaps training."""
        pipeline = self.pipeline
        blocked_s = pipeline.overlap.before_update(pipeline.current_context())
        pipeline.schedule.measurements.note_wait(blocked_s)

    def vote(self, step: int, next_work: int) -> Sequence[int]:
        """Return this rank's numbers for the vote before the update of `step`; see `Precautions.vote`."""
        return (*self.standbys.status(step), *self.vote_on_precaution(next_work))

    def agree(self, step: int, maxima: Sequence[int]) -> None:
        """Apply the maxima of all ranks' numbers. They are empty if the update has no vote."""
        count = len(Status._fields)
        self.standbys.agree(step, maxima[:count])
        if maxima and not PRECAUTIONS.has_failed:
            self.precautions.agree(step, maxima[count:])

    # ---- precautions ------------------------------------------------------------------------------------------

    @PRECAUTIONS.local(default=OBJECTION)
    def vote_on_precaution(self, next_work: int) -> Sequence[int]:
        """See `Precautions.vote`."""
        pipeline = self.pipeline
        staging = pipeline.buffers.staging
        objects = pipeline.schedule.is_turned_off or self._unfinished_precaution() is not None
        # A standby checkpoint gives up its buffer, so only other checkpoints leave none for the precaution.
        if next_work and staging is not None and staging.is_busy and not self.standby_shards.occupy_buffers:
            objects = True
        return self.precautions.vote(next_work, objects=objects)

    def needs_precaution(self, step: int) -> bool:
        """Return whether all ranks save `step`, which has reached its boundary, with `is_precaution`."""
        if self.precautions.due_step != step:
            return False
        # If that tier is due, the ordinary checkpoint protects the step.
        return self.pipeline.settings.storing_tier not in self.pipeline.schedule.tiers(step)

    def _unfinished_precaution(self) -> Saving | None:
        if self._precaution is None or self._precaution.done:
            return None
        return self._precaution

    # ---- one checkpoint ---------------------------------------------------------------------------------------

    def prepare(self, state: Mapping[str, Any]) -> None:
        """See `perdure.Checkpointer.prepare`."""
        context = self.pipeline.current_context()
        with fresh_optimizers_kept():
            flat = self.pipeline.flatten(state, context.rank)
        self.pipeline.buffers.prepare(flat, context)

    def checked_step(self, step: SupportsIndex) -> int:
        """Return `step` as an int, or raise the error that says why this process cannot save it."""
        if os.getpid() != self._pid:
            # The staging buffers are shared with the parent process, which may be writing them.
            raise RuntimeError(
                f"save works only in process {self._pid}: a forked child, such as a DataLoader worker, is not a rank"
            )
        self.pipeline.current_context()  # raises before the first round
        number = step_number(step)
        if not 0 <= number < _STEPS:
            raise ValueError(f"save(step={number}): the step must be between 0 and {_STEPS - 1}")
        return number

    def save(
        self,
        step: SupportsIndex,
        state: Mapping[str, Any],
        *,
        last: bool = False,
        into: str | None = None,
        home: str | None = None,
        before_copy: Callable[[int], None] = lambda step: None,
        is_precaution: bool = False,
    ) -> Saving | None:
        """See `perdure.Checkpointer.save`.

        Args:
            into: Takes the place of the durable tier's directory, for the drop-in functions.
            home: The directory whose key seals pickled values, for the drop-in functions.
            before_copy: Receives the step once the state is flattened. Not called if the step was saved before.
            is_precaution: `needs_precaution` has asked for this checkpoint.
        """
        pipeline = self.pipeline
        began = monotonic()
        number = self.checked_step(step)
        context = pipeline.current_context()
        context.orders.reach(number)
        facts = self._facts(number, last=last, into=into, is_precaution=is_precaution)
        request = SaveRequest(
            save=context.save_id(number),
            plan=plan_save(facts),
            context=context,
            began=began,
            settings=facts.settings,
            into=into,
            home=home,
        )
        with context.control.section(), collection_paused():
            pipeline.overlap.finish()
            saving = self._save(request, state, before_copy)
        stall_s = monotonic() - began
        pipeline.schedule.measurements.note_wait(stall_s)
        if saving is not None:
            context.control.note_copy(request.save, request.plan)
            self.precautions.note_save(stall_s, stores_work=facts.settings.storing_tier in saving.tiers)
        if request.plan.reason is SaveReason.PRECAUTION:
            self._precaution = saving
        return saving

    def _facts(self, step: int, *, last: bool, into: str | None, is_precaution: bool) -> SaveFacts:
        schedule = self.pipeline.schedule
        orders = self.pipeline.current_context().orders
        return SaveFacts(
            settings=self.pipeline.settings_of(step),
            due=schedule.tiers(step),
            is_dispensable=is_precaution or schedule.is_dispensable(step),
            is_milestone=schedule.is_milestone(step),
            is_last=last,
            is_stopping=orders.is_last(step),
            required=orders.required_reason(step),
            has_own_directory=into is not None,
            is_local_full=step in orders.spills().steps,
            is_precaution=is_precaution,
        )

    def _save(
        self, request: SaveRequest, state: Mapping[str, Any], before_copy: Callable[[int], None]
    ) -> Saving | None:
        pipeline = self.pipeline
        step = request.save.step
        request.context.control.note_save(step)
        self._retire_standby(request)
        if step in pipeline.pending.steps:
            if not self._must_repeat(request):
                self._log_not_repeated(request)
                return None
            request = replace(request, plan=request.plan.repeated(), began=monotonic())
        pipeline.pending.forget_oldest_step()
        if request.plan.reason is not SaveReason.LAST:
            refuse_accumulating(state)
        flat = pipeline.flatten(state, request.context.rank)
        before_copy(step)
        try:
            return self._stage(request, flat)
        except PeerSkipped:
            self._report_not_saved(request, GIVEN_UP, ShardFailure.GIVEN_UP)
        except Unavailable as error:
            self._skip(request, str(error), error.failure)
        return None

    def _stage(self, request: SaveRequest, flat: Flat) -> Saving:
        """Get a staging buffer and copy the state, or stream it. Raises PeerSkipped, Unavailable."""
        pipeline = self.pipeline
        shard = Shard(flat, pipeline.buffers.wait(flat, request.context, pipeline.settings.save_timeout))
        if request.save in request.context.orders.cancelled:
            raise PeerSkipped
        self.standby_shards.give_way(request.save)
        pipeline.buffers.note_division(flat)
        waits = self._make_way(request)
        if pipeline.buffers.is_divided:
            shard = self._divide(request, shard, waits=waits)
        request = pipeline.optional_tier.restrict(request, shard)

        def track(order: WriteSave, tiers: Collection[Tier]) -> Saving:
            return pipeline.pending.add(request, tiers)

        try:
            saving = self._stager.stage(request, shard, track, waits=waits)
        except NoStagingMemory as error:
            pipeline.warn_once("streaming", f"training waits while checkpoints are written, because {error}")
            request = replace(request, plan=request.plan.streamed())
            return self._stager.stream(request, shard, track)
        if not shard.layout.shareable:
            pipeline.abstain(request.save)
        is_optional = pipeline.settings.has_optional_tier and Tier.DURABLE not in request.plan.tiers
        if not pipeline.settings.async_save and not is_optional:
            self._await_durable(saving)
        return saving

    def _make_way(self, request: SaveRequest) -> bool:
        """Carry out the plan's `WhenBusy`. Return whether the checkpoint waits for a staging buffer."""
        pipeline = self.pipeline
        context = request.context
        when_busy = request.plan.when_busy
        # The stop signal may have arrived since the plan was made.
        if when_busy is WhenBusy.SUPERSEDE or context.orders.is_last(request.save.step):
            with context.atomic():
                pipeline.writer.supersede()
            return True
        if self._displace_precaution(context):
            return True
        # A precaution is deleted soon, so it must not replace a checkpoint of the user's.
        if Tier.DURABLE in request.plan.tiers and request.plan.reason is not SaveReason.PRECAUTION:
            self._replace_queued(context)
        if when_busy is WhenBusy.WAIT_FOR_LOCAL:
            return any(Tier.DURABLE not in saving.tiers for saving in pipeline.pending.unfinished())
        return when_busy is WhenBusy.WAIT

    def _displace_precaution(self, context: RoundContext) -> bool:
        """Return whether no buffer is free and a precaution is about to release one, if need be by its cancellation."""
        pipeline = self.pipeline
        precaution = self._unfinished_precaution()
        staging = pipeline.buffers.staging
        if precaution is None or staging is None or not staging.is_busy:
            return False
        with context.atomic():
            if Tier.LOCAL in precaution.tiers:  # that write releases the buffer
                return not precaution.wait_for(Tier.LOCAL, 0.0)
            pipeline.writer.drop((precaution.save,))
        return True

    def _replace_queued(self, context: RoundContext) -> None:
        """If all buffers are busy, free that of a periodic checkpoint that is queued behind a slow write."""
        writer = self.pipeline.writer
        staging = self.pipeline.buffers.staging
        # The writer renews `replaceable_at` several times a second, so an old value means that it is not responding.
        can_replace = monotonic() - writer.replaceable_at < REPLACE_S
        if can_replace and staging is not None and staging.is_busy:
            with context.atomic():
                writer.supersede()
            with context.pause(REPLACE_S):
                staging.wait_free(REPLACE_S)

    def _divide(self, request: SaveRequest, shard: Shard, *, waits: bool) -> Shard:
        """Agree with the node's other ranks on who stages each tensor. Raises PeerSkipped, Unavailable."""
        staging = self.pipeline.buffers.staging
        sharing = self.pipeline.buffers.sharing
        assert sharing is not None
        # Skip before the agreement, so that no other rank leaves its tensors to this one.
        if not waits and staging is not None and staging.is_busy:
            raise BuffersBusy(BUSY[bool(staging.shortage)])
        omitted = sharing.agree(self._sharing_topic(request), shard.flat, shard.layout)
        return replace(shard, omitted=omitted, checksums=sharing.checksums)

    def _sharing_topic(self, request: SaveRequest) -> str:
        """Return the name under which all ranks of the node know this call of `save`."""
        if request.save == self._repeated:
            return f"{request.save.step}-again"
        return str(request.save.step)

    def _await_durable(self, saving: Saving) -> None:
        limit_s = self.pipeline.settings.save_timeout
        if not self.pipeline.await_writer(saving.wait, limit_s):
            self.pipeline.log("error", f"step {saving.step} is not durable after {limit_s:g} s")

    # ---- a checkpoint that is skipped -------------------------------------------------------------------------

    def skip(self, step: int, why: str) -> None:
        """Take the place of `save` on a rank that could not build its state. The other ranks then cancel theirs."""
        context = self.pipeline.current_context()
        facts = self._facts(step, last=False, into=None, is_precaution=False)
        request = SaveRequest(
            save=context.save_id(step),
            plan=plan_save(facts),
            context=context,
            began=monotonic(),
            settings=facts.settings,
        )
        self.pipeline.pending.forget_oldest_step()
        self._skip(request, why, ShardFailure.NOT_COPIED)

    def _skip(self, request: SaveRequest, why: str, failure: ShardFailure) -> None:
        """Skip a checkpoint, and report that to the controller, which logs it once for all ranks."""
        busy_steps = ", ".join(str(saving.step) for saving in self.pipeline.pending.unfinished())
        if busy_steps:
            why = f"{why} (being written: step {busy_steps})"
        self._report_not_saved(request, SKIPPED + why, failure)

    def _report_not_saved(self, request: SaveRequest, why: str, failure: ShardFailure) -> None:
        pipeline = self.pipeline
        pipeline.pending.steps[request.save.step] = None
        # Both exchanges of checksums, on the node and in the world, would otherwise wait for this rank.
        if pipeline.buffers.sharing is not None:
            pipeline.buffers.sharing.skip(self._sharing_topic(request))
        pipeline.abstain(request.save)
        pipeline.pending.report_not_saved(request, why, failure)

    # ---- a step that was saved before -------------------------------------------------------------------------

    def _retire_standby(self, request: SaveRequest) -> None:
        """Make a last checkpoint the second attempt at its step, if it has the name of a standby checkpoint.

        The state may have changed in between, so a dead rank's standby checkpoint must not complete this one. A second
        attempt begins only when all ranks have dropped theirs.
        """
        if request.plan.reason is SaveReason.LAST and request.save == self.standbys.latest:
            self.standby_shards.drop_and_wait()
            self.pipeline.pending.steps.setdefault(request.save.step, None)

    def _must_repeat(self, request: SaveRequest) -> bool:
        """Wait for the outcome of a step's first checkpoint, and return whether `last=True` requires a second one."""
        pipeline = self.pipeline
        save = request.save
        # A step gets at most two attempts. A third one would find the second's keys in the store.
        if request.plan.reason is not SaveReason.LAST or self._repeated == save:
            return False
        self._repeated = save
        limit_s = pipeline.settings.save_timeout
        first = pipeline.pending.get(save)
        if first is not None:
            pipeline.await_writer(first.wait, 2 * limit_s)
        with request.context.pause(limit_s):
            if first is not None and not first.done:
                return False
            if not request.context.orders.must_repeat(save, limit_s):
                return False
        if pipeline.replicas is not None:
            pipeline.replicas.repeated = save
        # The writer refuses a checkpoint that one of its processes may still be working on.
        return not pipeline.writer.is_writing(save)

    def _log_not_repeated(self, request: SaveRequest) -> None:
        log = self.pipeline.log
        step = request.save.step
        is_last = request.plan.reason is SaveReason.LAST
        slowest = self.pipeline.pending.steps[step]
        if slowest is Tier.DURABLE or (slowest is Tier.LOCAL and Tier.DURABLE not in request.plan.tiers):
            is_expected = is_last or request.context.orders.is_last(step)  # the last step may have been due too
            level = "info" if is_expected else "warning"
            log(level, f"step {step} was already saved in this round; it is not saved again")
            return
        outcome = "skipped" if slowest is None else "saved to the local tier only"
        text = f"step {step} is not saved again in this round, although its first checkpoint was {outcome}"
        level = "error" if is_last else "warning"
        log(level, f"{text}; pass last=True on all ranks for the last step")

    # ---- rounds -----------------------------------------------------------------------------------------------

    def begin(self, context: RoundContext) -> None:
        """Start a round. Unfinished checkpoints of earlier rounds are dropped, unless the controller carries them."""
        self._end_copies()
        self.standbys = Standbys(self.pipeline, self.standby_shards, context)
        self.precautions.begin_round()
        self._precaution = None
        self.pipeline.begin(context)

    def _end_copies(self) -> None:
        self.pipeline.overlap.finish()
        self.standby_shards.drop_all()

    def drop(self, saves: Iterable[SaveId]) -> None:
        """Cancel the unwritten parts of these checkpoints. Thread-safe and non-blocking; do not call during `close`."""
        self.pipeline.writer.drop(saves)

    def report_pending(self) -> None:
        """Report this round's staged but unwritten shards, so that the controller can wait for them after a fault."""
        self.pipeline.overlap.finish()
        self.pipeline.writer.offer()

    def finish(self, timeout_s: float | None = None) -> list[str]:
        """See `perdure.Checkpointer.finish`."""
        self._end_copies()
        return await_checkpoints(self.pipeline, timeout_s)

    def end_round(self) -> None:
        """Stop this round's store threads. Checkpoints that are being written continue."""
        self._end_copies()
        self.pipeline.end_round()

    def close(self) -> None:
        """Stop the writer process and free the buffers. Nothing can be saved afterwards."""
        self.end_round()
        self.pipeline.close()
