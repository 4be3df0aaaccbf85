"""*Standby checkpoints*: steps that are staged like any checkpoint, but are written only after a fault.

Host memory outlives a failed process or GPU, so they bound the loss wherever no rescue is possible. This module stages
and drops them. `standby_policy.py` decides whether there are any, `standby_interval.py` makes the ranks agree on the
steps, and `standby_shards.py` holds them.

Rules:
1. All ranks stage the same steps, because building a state may take collectives. They agree by exchanging their
   `Status`, normally as a part of the vote before each update. A training without that vote runs a collective for the
   exchange, but only around the steps that it stages. So does `auto` in single steps without it, as with a CUDA graph,
   if all ranks are known to be at their boundary.
2. A standby checkpoint is dropped once an exchange has shown that all ranks have a newer step, or if its buffer is the
   only one that a newer checkpoint can get.
3. It never fails the job. If one rank cannot stage a step, all drop it and keep the older one. After an
   unforeseen error, the next exchange ends them on all ranks (`protocol/optional/switches.py`).
4. It never waits for a write. With `auto`, it waits only briefly for an allocation.
5. If the local tier's interval is `auto` too, it alone chooses the steps between its writes (`cadence.py`).
6. Where they could change the result or hold up a healthy job, there are none unless the user has asked for them.
"""

from collections.abc import Callable, Mapping, Sequence
from time import monotonic
from typing import Any

import torch
import torch.distributed as dist

from ...protocol.checkpoints import SaveId, Tier
from ...protocol.errors import deliberate
from ...protocol.faults import DeviceError, device_error_of
from ...protocol.host.notes import described
from ...protocol.optional.switches import STANDBYS
from ...protocol.reports.standby import StandbyCost, StandbyOutlook
from ..save_plan import SaveFacts, plan_save
from ..state.engines import refuse_accumulating
from ..state.flatten import Flat
from ..state.garbage import collection_paused
from ..state.round_context import RoundContext
from ..state.statefuls import without_side_effects
from .buffers import Unavailable
from .interval import TOLERANCE
from .measurements import LEAST_COPIES, CopyKind, Measurements
from .pipeline import Pipeline
from .request import SaveRequest
from .sharing import LEAST_BYTES
from .standby_interval import Agreement, HookEffect, Status, WriteState
from .standby_policy import AUTO, AsLocalTierWishes, Every, Facts, Interval, Off, can_replace_writes, choose_interval
from .standby_shards import StandbyShards

ALLOCATION_S = 1.0
"""How long `auto` waits for buffers that are being allocated. Large ones take a minute, so training goes on."""
COMPARED_S = 10.0
"""Replicas on several nodes compare the checksums of a standby checkpoint that is kept at least this long."""
FAILURES_REPORTED = 3
"""After this many incomplete standby checkpoints in a row, the training no longer counts as protected."""

_FAILED = Status(0, has_failed=1)
_SWITCHED_OFF = StandbyOutlook(obstacle="they are switched off after an error in perdure")

StateOf = Callable[[], Mapping[str, Any]]


class Standbys:
    """The standby checkpoints of one round. All methods are for the training thread.

    In each step, call `status` and `agree` around the update's vote if there is one, and `stage` at the boundary.

    Attributes:
        latest: The latest standby checkpoint that any rank may have staged.
        hook_effect: What this rank has found out about the user's hooks for saving.
    """

    def __init__(self, pipeline: Pipeline, shards: StandbyShards, context: RoundContext) -> None:
        self.latest: SaveId | None = None
        self.hook_effect = HookEffect.NONE
        self._pipeline = pipeline
        self._shards = shards
        self._context = context
        self._agreement: Agreement | None = None
        """None before the round's first step."""
        self._reported: StandbyCost | None = None
        self._saved_count = 0
        """How many steps have had an ordinary checkpoint."""
        self._local_wish = 1
        """The interval that the local tier has wanted at the previous boundary."""
        self._voted_step: int | None = None
        """The step of the latest vote before an update, or None if the updates have none."""
        self._unconfirmed_step: int | None = None
        self._is_overdue = False
        self._has_group = True
        self._script_allows = True
        self._why_forgone: str | None = None

    # ---- the settings -----------------------------------------------------------------------------------------

    @STANDBYS.shared()
    def forgo(self, cause: str) -> None:
        """Stage none and run no collective, unless the user has set `standby_interval`. For all ranks alike."""
        self._why_forgone = cause

    def _facts(self) -> Facts:
        settings = self._pipeline.settings
        schedule = self._pipeline.schedule
        agreement = self._agreement or Agreement(0)
        harm = self._why_forgone
        if agreement.maxima.hook_effect == HookEffect.CHANGES_PARAMETER:
            harm = "a hook for saving has changed a parameter"
        # Megatron's own `save` needs no interval.
        has_interval = settings.save_interval or settings.non_persistent_save_interval or settings.trainer_save_dir
        return Facts(
            setting=settings.standby_interval,
            is_requested=self._context.standby_is_given,
            has_group=self._has_group,
            harm=harm,
            allows_rescues=settings.rescue != "off" and self._script_allows,
            saves_periodically=bool(has_interval) and not schedule.is_turned_off,
            keeps_failing=agreement.failures >= FAILURES_REPORTED,
            has_local_wish=bool(schedule.standby_wish),
        )

    @property
    def _interval(self) -> Interval:
        return choose_interval(self._facts())

    @property
    @STANDBYS.shared(default=False)
    def can_replace_writes(self) -> bool:
        """Whether the local tier may count on standby checkpoints, which is the same on all ranks."""
        return can_replace_writes(self._facts())

    @property
    def _is_default(self) -> bool:
        return self._pipeline.settings.standby_interval == "auto" and not self._context.standby_is_given

    @property
    def _needs_two_buffers(self) -> bool:
        """With one buffer, each copy overwrites the previous one, so the user must have asked for them."""
        return self._is_default and self._pipeline.settings.non_persistent_save_interval != "auto"

    @property
    @STANDBYS.local(default=_SWITCHED_OFF)
    def outlook(self) -> StandbyOutlook:
        """How well the training is protected at present."""
        interval = self._interval
        agreement = self._agreement or Agreement(0)
        if agreement.maxima.lacks_memory:
            return StandbyOutlook(obstacle="only one staging buffer fits in host memory; give the job more memory")
        if agreement.failures >= FAILURES_REPORTED:
            why = self._shards.failure or "the log file has another rank's reason"
            return StandbyOutlook(obstacle=f"the copies to host memory keep failing: {why}")
        if isinstance(interval, Off):
            return StandbyOutlook(obstacle=interval.reason)
        is_delayed = self._is_delayed(agreement)
        if isinstance(interval, AsLocalTierWishes):
            steps = agreement.maxima.local_steps
        elif interval.steps == "auto":
            steps = agreement.maxima.steps
        else:
            return StandbyOutlook(interval.steps, is_delayed=is_delayed)
        # A job that saves nearly every step has no standby checkpoints to measure.
        is_measured = agreement.maxima.stall_us > 0 or self._saved_count > LEAST_COPIES[CopyKind.STANDBY]
        is_provisional = bool(agreement.maxima.is_measuring)
        return StandbyOutlook(steps, is_measured, is_delayed=is_delayed, is_provisional=is_provisional)

    def _is_delayed(self, agreement: Agreement) -> bool:
        if self._is_default and agreement.maxima.hook_effect == HookEffect.UNKNOWN:
            return True
        return self._is_overdue or agreement.failures > 0 or bool(agreement.maxima.is_unready)

    # ---- before an update -------------------------------------------------------------------------------------

    @property
    def _measurements(self) -> Measurements:
        return self._pipeline.schedule.measurements

    @STANDBYS.local(default=_FAILED)
    def status(self, step: int) -> Status:
        """Return this rank's numbers for the exchange of `step`."""
        pipeline = self._pipeline
        # A new agreement is not kept yet, because this rank may turn out to be alone in `step`.
        agreement = self._agreement or Agreement(step - 1)
        interval = self._interval
        has_elapsed = isinstance(interval, Every) and agreement.has_elapsed(step, interval.steps)
        # A fixed interval would wait at the boundary anyway, whereas `auto` puts the next copy off.
        if has_elapsed and interval != AUTO and pipeline.overlap.is_copying:
            began = monotonic()
            with self._context.pause(pipeline.settings.save_timeout):
                pipeline.overlap.finish()
            self._measurements.note_wait(monotonic() - began)
        is_copying = pipeline.overlap.is_copying  # read first, because the copy's thread may end meanwhile
        lacks_it = agreement.awaits_review and not self._has_copy(agreement.tried_step)
        lacks_memory = isinstance(interval, Every) and self._lacks_memory(may_retry=has_elapsed)
        local_steps = 0
        if self._context.rank == 0 and isinstance(interval, AsLocalTierWishes):
            local_steps = self._local_wish
        return Status(
            tried_step=agreement.tried_step,
            lacks_it=int(lacks_it),
            is_copying=int(is_copying),
            is_unready=int(lacks_memory or (has_elapsed and self._must_wait_for_buffer(agreement))),
            lacks_memory=int(lacks_memory),
            steps=self._measurements.wanted_steps(),
            stall_us=round(1e6 * self._measurements.stall_s(CopyKind.STANDBY)),
            is_measuring=int(self._measurements.is_measuring_delay),
            local_steps=local_steps,
            local_write=int(self._write_state(agreement.written_step)),
            hook_effect=int(self.hook_effect),
        )

    @STANDBYS.shared()
    def agree(self, step: int, maxima: Sequence[int]) -> None:
        """Apply the maxima of all ranks' numbers. They are empty if the update of `step` has no vote."""
        self._voted_step = None
        if maxima:
            self._voted_step = step
            self._adopt(step, Status(*maxima))

    def _agreement_at(self, step: int) -> Agreement:
        if self._agreement is None:
            self._agreement = Agreement(step - 1)
        return self._agreement

    def _has_copy(self, step: int) -> bool:
        save = self._context.save_id(step)
        saving = self._pipeline.pending.get(save)
        if saving is None:
            return save in self._shards.kept
        return len(saving.failures) < len(saving.tiers)

    def _write_state(self, step: int | None) -> WriteState:
        if step is None:
            return WriteState.DONE
        saving = self._pipeline.pending.get(self._context.save_id(step))
        if saving is not None and not saving.done:
            return WriteState.PENDING
        if self._has_copy(step):
            return WriteState.DONE
        return WriteState.LOST

    def _lacks_memory(self, *, may_retry: bool) -> bool:
        staging = self._pipeline.buffers.staging
        if staging is None or not staging.shortage or not self._needs_two_buffers:
            return False
        # The writer process of the previous round may have had that memory.
        resume = self._context.resume
        if may_retry and resume is not None and resume.carried:
            staging.retry_allocation()
        return True

    def _must_wait_for_buffer(self, agreement: Agreement) -> bool:
        staging = self._pipeline.buffers.staging
        if staging is None:
            return False
        if staging.is_allocating:  # a small state takes only a moment, so the first attempt does not depend on that
            return agreement.awaits_review or agreement.failures > 0
        return not self._shards.occupy_buffers and staging.is_busy

    def _adopt(self, step: int, maxima: Status) -> None:
        if maxima.has_failed:
            with self._context.pause(self._pipeline.settings.save_timeout):
                self._shards.drop_all()
                self._shards.await_dropped()
            STANDBYS.turn_off()
            return
        agreement = self._agreement_at(step)
        if agreement.adopt(step, maxima):
            self._conclude_review(agreement)
        if self._context.rank == 0 and self.latest is not None:
            self._report_cost(maxima.stall_us / 1e6)

    @STANDBYS.local()
    def _conclude_review(self, agreement: Agreement) -> None:
        """Keep the step that was tried last if all ranks have it, and otherwise the older one."""
        shards = self._shards
        tried = self._context.save_id(agreement.tried_step)
        # A single failure, as while the buffers are allocated, says nothing about the cost. A series must slow down.
        if agreement.failures == 1:
            self._measurements.disregard(tried.step)
        if agreement.failures:
            shards.drop(save for save in shards.kept if save == tried)
            return
        shards.drop(save for save in shards.kept if save < tried)
        if tried in shards.kept and self._is_worth_comparing():
            self._pipeline.writer.hash_standby(tried)

    def _is_worth_comparing(self) -> bool:
        """Whether a fault would otherwise make each node write its copy of large replicated tensors."""
        context = self._context
        staging = self._pipeline.buffers.staging
        if staging is None or context.world_size == context.node_ranks:
            return False
        if self.outlook.steps * self._measurements.step_s < COMPARED_S:
            return False
        layout = staging.layout
        return sum(layout.items[number].nbytes for number in layout.shareable) * context.node_ranks >= LEAST_BYTES

    @STANDBYS.local()
    def _report_cost(self, stall_s: float) -> None:
        reported = self._reported
        if reported is None or abs(stall_s - reported.stall_s) > TOLERANCE * reported.stall_s:
            self._reported = StandbyCost(self._context.round, stall_s, self._measurements.step_s)
            self._context.control.note_standby_cost(self._reported)

    # ---- at the boundary --------------------------------------------------------------------------------------

    @STANDBYS.shared()
    def require_vote(self, step: int) -> None:
        """Note that only the vote before its update can show that all ranks will call `stage` for `step`."""
        self._unconfirmed_step = step

    @STANDBYS.shared()
    def stage(self, step: int, state_of: StateOf, *, is_saved: bool = False, script_allows: bool = True) -> None:
        """Stage `step` if that is due. Call this on all ranks, after `is_scheduled` and `save`.

        is_saved: the caller is about to save this step.
        script_allows: False if the script has turned rescues off.
        """
        self._script_allows = script_allows
        pipeline = self._pipeline
        agreement = self._agreement_at(step)
        # A rank that may be alone must not change the agreement, or the ranks would enter different collectives later.
        may_be_alone = self._has_missed_vote(step) and step == self._unconfirmed_step
        if not may_be_alone:
            self._pass_boundary(step, state_of, is_saved=is_saved)
        self._time_step(step)
        self._is_overdue = self._interval == AUTO and agreement.has_elapsed(step, "auto")
        pipeline.overlap.end_step()
        self._local_wish = pipeline.schedule.standby_wish

    def _has_missed_vote(self, step: int) -> bool:
        """Whether `step` lacks the vote that earlier steps had. A fixed interval does not depend on that."""
        return self._pipeline.settings.standby_interval == "auto" and self._voted_step not in (None, step)

    def _pass_boundary(self, step: int, state_of: StateOf, *, is_saved: bool) -> None:
        pipeline = self._pipeline
        agreement = self._agreement_at(step)
        if is_saved or step in pipeline.pending.steps:
            self._saved_count += 1
            is_written_locally = pipeline.schedule.tiers(step) == [Tier.LOCAL]
            agreement.note_copy(step, is_written_locally=is_written_locally)
            # Only a checkpoint that reaches `save` replaces a standby checkpoint, as a requeue may get other nodes.
            if not is_written_locally or pipeline.settings.save is None:
                agreement.tried_step = step
            return
        lacks_vote = self._voted_step is None or self._has_missed_vote(step)
        if lacks_vote and self._needs_exchange(step, agreement):
            self._exchange_at_boundary(step)
        elif lacks_vote and self._measurements.awaits_steps and pipeline.settings.standby_interval == "auto":
            self._await_device()  # without a vote, the host may be many steps ahead of the GPU that is to be timed
        if self._is_due(step, agreement):
            agreement.note_copy(step)
            agreement.tried_step = step
            self._try_to_stage(step, state_of)

    @STANDBYS.local()
    def _time_step(self, step: int) -> None:
        # Without a GPU, the training thread's own waits are nearly all of the cost.
        self._measurements.may_pause = (
            self._pipeline.settings.standby_interval == "auto" and torch.cuda.is_initialized()
        )
        self._pipeline.schedule.end_step(step, monotonic())

    def _is_due(self, step: int, agreement: Agreement) -> bool:
        interval = self._interval
        if STANDBYS.is_off or step <= agreement.tried_step:
            return False
        if self._is_default and agreement.maxima.hook_effect == HookEffect.UNKNOWN:
            return False
        if isinstance(interval, AsLocalTierWishes):
            return agreement.is_wished(step)
        if isinstance(interval, Off) or not agreement.is_due(step, interval.steps):
            return False
        # The next step's checkpoint would have to wait for the verification of an expensive copy.
        is_expensive = interval == AUTO and agreement.maxima.steps > 1
        return not (is_expensive and Tier.DURABLE in self._pipeline.schedule.tiers(step + 1))

    def _needs_exchange(self, step: int, agreement: Agreement) -> bool:
        interval = self._interval
        if isinstance(interval, Off):
            return False
        if isinstance(interval, AsLocalTierWishes):
            return agreement.needs_wish(step)
        return agreement.awaits_review or agreement.has_elapsed(step, interval.steps)

    def _exchange_at_boundary(self, step: int) -> None:
        self._await_device()
        status = self.status(step)
        began = monotonic()
        maxima = self._context.control.maxima(status)
        self._measurements.note_wait(monotonic() - began)
        if maxima is None:
            self._has_group = False
        else:
            self._adopt(step, Status(*maxima))

    def _await_device(self) -> float:
        """Wait for the work on a GPU, and return the seconds for that, which count as a part of the step."""
        began = monotonic()
        with self._context.atomic():
            return monotonic() - began

    def _try_to_stage(self, step: int, state_of: StateOf) -> None:
        pipeline = self._pipeline
        context = self._context
        settings = pipeline.settings_of(step)
        pipeline.buffers.pin(context, settings.save_timeout)
        pipeline.writer.serves_readers = True  # an adapter calls `restore` only in a round that resumes
        facts = SaveFacts(settings=settings, is_standby=True, is_local_full=context.orders.spills().is_local_failing)
        request = SaveRequest(
            save=context.save_id(step),
            plan=plan_save(facts),
            context=context,
            began=monotonic(),
            settings=settings,
        )
        self.latest = request.save
        self._time_step(step)
        self._measurements.note_copy(step, CopyKind.STANDBY)
        update_s = 0.0
        try:
            with collection_paused():
                update_s = self._stage(request, state_of)
        except Exception as error:
            if _ends_round(error):
                raise
            if lacks_room(error) or not STANDBYS.absorb(error):
                self._note_skipped(step, described(error))
        waited_s = monotonic() - request.began - update_s
        self._measurements.note_wait(waited_s)
        context.control.note_wait(waited_s)

    def _stage(self, request: SaveRequest, state_of: StateOf) -> float:
        """Stage this rank's shard. Return the result of `_await_device`."""
        pipeline = self._pipeline
        limit_s = pipeline.settings.save_timeout
        # In the section `checkpointing`, these short copies would shorten the timeout that is learned for real saves.
        with self._context.pause(limit_s):
            pipeline.overlap.finish()
            flat = self._flatten(state_of)
        update_s = self._await_device()
        patience_s = ALLOCATION_S
        if isinstance(pipeline.settings.standby_interval, int):
            patience_s = limit_s
        with self._context.pause(limit_s):
            self._shards.stage(request, flat, patience_s=patience_s, needs_two_buffers=self._needs_two_buffers)
        self._context.control.note_copy(request.save, request.plan)
        return update_s

    def _flatten(self, state_of: StateOf) -> Flat:
        """Build the state without changing the training, because measured times have chosen this step."""
        with without_side_effects() as stepped:
            try:
                state = state_of()
                refuse_accumulating(state)
                flat = self._pipeline.flatten(state, self._context.rank)
            except Exception as error:
                deliberate(error)  # the user's hooks and state dicts may refuse any step
                raise
            # The copy would have that step, which the training does not.
            if any(optimizer.state for optimizer in stepped):
                raise Unavailable("a state_dict method runs a step of an optimizer that the training has not used yet")
        return flat

    def _note_skipped(self, step: int, why: str) -> None:
        if self._agreement_at(step).failures < FAILURES_REPORTED and why != self._shards.failure:
            self._pipeline.log("debug", f"no standby checkpoint of step {step}: {why}")
        self._shards.failure = why


def lacks_room(error: Exception) -> bool:
    """Whether `error` is a lack of GPU or host memory, which a later step may not have."""
    if isinstance(error, MemoryError):
        return True
    return device_error_of(type(error).__name__, str(error)) is DeviceError.OUT_OF_MEMORY


def _ends_round(error: Exception) -> bool:
    """Whether `error` is a failure of the GPU or of a collective, after which the training cannot go on either."""
    if isinstance(error, dist.DistError):
        return True
    return device_error_of(type(error).__name__, str(error)) is DeviceError.FAILED
