"""Keeps standby checkpoints, and automatic local ones, in a round whose durable checkpoints Megatron writes itself.

Their state comes from Megatron's own local save (`local_save.py`), which all ranks run together at a step boundary.
The checkpointer decides when, by its usual rules. In `save`, they stay outside Megatron's tracker files.

The first save of each round is a trial. If it fails or changes the training on any rank, all ranks go on without.
A lack of memory may pass, so it only postpones the trial, or skips one checkpoint.
"""

import gc
from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Any

from .....checkpoint_io.saving.standby import lacks_room
from .....checkpoint_io.state.kinds import UnsavableState
from .....checkpoint_io.state.statefuls import without_side_effects
from .....protocol.host.notes import described
from .....protocol.optional.switches import STANDBYS
from .....protocol.patching.patches import Patches
from .....worker_runtime import Round
from .....worker_runtime.training.checkpointer import checkpointer_of
from .....worker_runtime.training.job_requests import report_detail
from .....worker_runtime.training.runtime_notes import cycle_of, is_given, risk_of
from ...protocols import LoopArguments
from ...settings import has_automatic_local_interval, retain_interval_of, warn_once
from ..collectives import first_of_any_rank, on_any_rank
from ..framework import Framework
from ..kept_plan import KeptPlan
from ..megatron_writer.save_record import SaveRecord
from ..megatron_writer.whole_checkpoint import can_keep_whole
from ..origin import ORIGIN, Origin, omitted_state
from ..writer_choice import other_value
from .eligibility import StandbySupport, awaits_commit, copies_whole_state, packed_layout, standby_support
from .local_save import find_unsaved, gather_weights, has_updated, plan_for, run_local_save, try_local_save
from .packing import PACKING_INTERNALS, Packer

OVERLAPPING: dict[str, tuple[object, ...]] = {
    "model.cuda_graph_impl": (None, "none"),
    "optimizer.optimizer_cuda_graph": (None, False),
    "optimizer.optimizer_cpu_offload": (None, False),
    "optimizer.chunked_optimizer_state_offload": (None, False),
}
"""The values with which a copy may overlap the next step. It must not meet the capture of a graph, or an offload."""


class _LacksMemory(Exception):
    """The trial has failed only because some ranks lack memory."""


class MegatronStandbys:
    """The standby checkpoints of one round. They begin with `take_over`.

    Attributes:
        is_on: Whether the round keeps them, or is about to try. This is the same on all ranks.
        patches: Those that must end with the round.
    """

    def __init__(
        self, round: Round, framework: Framework, origin: Origin, saves: SaveRecord, support: StandbySupport
    ) -> None:
        self.is_on = False
        self._round = round
        self._framework = framework
        self._origin = origin
        self._saves = saves
        self._support = support
        self._cause = ""
        self._packer: Packer | None = None
        """None until the trial has passed."""
        self._plan: KeptPlan | None = None
        self._trial_step = 0
        """The first step at which the trial may run."""
        self._trial_distance = 1
        self.patches = Patches()
        self._has_garbage = False

    # ---- whether the round has any --------------------------------------------------------------------------------

    def take_over(self, cause: str) -> None:
        """Note that Megatron writes the round's checkpoints, and report what a fault costs. All ranks call this.

        cause: the reason, for the log.
        """
        round = self._round
        self._cause = cause
        if round.settings.save is not None:
            checkpointer_of(round).saver.pipeline.is_untracked = True
        is_turned_off = round.settings.standby_interval is None or round.settings.rescue == "off"
        if self._support.obstacle is not None:
            self._refuse(self._support.obstacle)
        elif (is_turned_off or self._support.needs_request) and not self._is_requested:
            self._turn_off("to lose less, add --standby-interval auto")
        elif round.settings.save is None:
            self._refuse("perdure has no directory for them")
        elif missing := PACKING_INTERNALS.missing():
            self._refuse(PACKING_INTERNALS.describe(missing[:1]))
        else:
            self.is_on = True
            # The risk has the cause too, but follows only after the first steps.
            if round.rank == 0:
                report_detail(f"standby checkpoints use Megatron's local save, because {cause}")
            risk_of(round).expect_boundaries()
            self._report_risk(advice=None)

    @property
    def _is_requested(self) -> bool:
        return self._has_given_interval or has_automatic_local_interval(self._round)

    @property
    def _has_given_interval(self) -> bool:
        return is_given(self._round, "standby_interval") and self._round.settings.standby_interval is not None

    def _refuse(self, why: str, *, has_failed: bool = False) -> None:
        round = self._round
        is_implied = round.settings.has_optional_tier  # the line on the work at risk reports that tier's absence
        if has_failed:
            warn_once(round, f"standby checkpoints are switched off, because {why}")
        elif self._has_given_interval and not is_implied:
            setting = f"standby_interval = {round.settings.standby_interval}"
            warn_once(round, f"{setting} has no effect: there are no standby checkpoints, because {why}")
        if has_automatic_local_interval(round) and not is_implied:
            needs = f"non_persistent_save_interval = auto works like standby checkpoints, and {why}"
            warn_once(round, f"no local checkpoints are written, because {needs}: set a number of steps")
        remedy = "lower save_interval"
        if not self._round.settings.async_save:
            remedy += " and turn on async_save"
        self._turn_off(f"there are no standby checkpoints, because {why}; to lose less, {remedy}")

    def _turn_off(self, advice: str) -> None:
        self.is_on = False
        self._report_risk(advice)

    def _report_risk(self, advice: str | None) -> None:
        checkpoint = self._framework.config.checkpoint
        risk = risk_of(self._round)
        risk.has_framework_standbys = self.is_on  # this holds the line on the risk back
        lacks_whole = bool(omitted_state(checkpoint)) and not can_keep_whole(checkpoint)
        if lacks_whole:
            advice = "no round can resume from the job's own checkpoints; to lose less, save the whole state in them"
        risk.note_advice(advice)
        has_local_tier = isinstance(self._round.settings.non_persistent_save_interval, int)
        # Without standby checkpoints, each periodic one gets a whole one beside it (`whole_checkpoint.py`).
        lacks_state = lacks_whole or (self.is_on and bool(omitted_state(checkpoint)))
        steps = checkpoint.save_interval or None
        risk.note_own_checkpoints(self._cause, steps=steps, has_local_tier=has_local_tier, lacks_state=lacks_state)

    # ---- at a step boundary ---------------------------------------------------------------------------------------

    @property
    def can_keep_step(self) -> bool:
        return self._packer is not None and self._round.settings.non_persistent_local_ckpt_dir is not None

    @STANDBYS.shared()
    def keep_step(self, step: int, loop: LoopArguments) -> None:
        """Keep the step of a stop in perdure's tiers, because Megatron could not store it."""
        assert self._packer is not None
        self._save_locally(step, partial(self._build_state, self._packer, loop))

    def protect_step(self, step: int, loop: LoopArguments, *, is_last: bool) -> None:
        """Save an automatic local checkpoint or stage a standby checkpoint, if one is due."""
        if self.is_on and not is_last:
            self._leave_room_for_megatron()
            self._protect_step(step, loop)
        risk_of(self._round).note_boundary(step)

    def _leave_room_for_megatron(self) -> None:
        """Megatron's first save allocates pinned memory, which torch then keeps. From then on, the tier measures it."""
        has_copied = self._saves.has_committed or bool(self._saves.pending)
        tier = checkpointer_of(self._round).saver.pipeline.optional_tier
        tier.awaits_framework_copy = not has_copied and copies_whole_state(self._framework.config.checkpoint)

    @STANDBYS.shared()
    def _protect_step(self, step: int, loop: LoopArguments) -> None:
        round = self._round
        if self._packer is None and step >= self._trial_step:
            with round.pause(max=round.settings.save_timeout), without_side_effects():
                self._begin(step, loop)
        if self._packer is not None:
            self._save_if_due(step, partial(self._build_state, self._packer, loop))
        if self._has_garbage:
            # Reference cycles may hold dequantized weights, and Megatron's recipes turn the automatic collection off.
            gc.collect(1)
            self._has_garbage = False

    def _save_if_due(self, step: int, build_state: Callable[[], dict[str, Any]]) -> None:
        round = self._round
        checkpointer = checkpointer_of(round)
        retain_interval = retain_interval_of(self._round, self._framework.config.checkpoint)
        is_held_back = awaits_commit(step, self._saves.pending_steps, retain_interval, is_requested=self._is_requested)
        risk_of(round).are_standbys_paused = is_held_back
        if is_held_back:  # a local checkpoint that falls due meanwhile follows at the next step that is allowed
            return
        if has_automatic_local_interval(round) and not round.must_save(step):
            is_due = checkpointer.is_scheduled(step)  # this call also times the steps
            if is_due and step != self._saves.saved_step:
                self._save_locally(step, build_state)
        checkpointer.stand_by(step, build_state)

    def _save_locally(self, step: int, build_state: Callable[[], dict[str, Any]]) -> None:
        round = self._round
        began = monotonic()
        try:
            with round.pause(max=round.settings.save_timeout), without_side_effects():
                state = build_state()
        except Exception as error:
            if not lacks_room(error):
                raise
            checkpointer_of(round).saver.skip(step, described(error))
        else:
            built_s = monotonic() - began  # this includes the wait for a loader's workers
            checkpointer_of(round).save(step, state)
            checkpointer_of(round).saver.pipeline.schedule.measurements.note_wait(built_s)

    def _build_state(self, packer: Packer, loop: LoopArguments) -> dict[str, Any]:
        self._has_garbage = True
        gather_weights(loop)
        return packer.pack(run_local_save(self._framework, loop, self._plan)) | self._labels()

    def _labels(self) -> dict[str, str]:
        if self._round.rank != 0:
            return {}
        return {ORIGIN: self._origin.stamped(layout=packed_layout(self._framework.config))}

    def _begin(self, step: int, loop: LoopArguments) -> None:
        """Run the trial once the optimizer has its state. Each collective here gives all ranks the same result."""
        config = self._framework.config
        support = standby_support(config, restores_loader=self._framework.restores_loader)
        if support.obstacle is not None:  # the configuration is final only now
            self._refuse(support.obstacle)
            return
        if unsaved := first_of_any_rank(find_unsaved(self._framework, loop)):
            self._refuse(unsaved)
            return
        if not on_any_rank(has_updated(loop)):
            return
        self._has_garbage = True
        checkpointer = checkpointer_of(self._round)
        try:
            save = _on_all_ranks(partial(try_local_save, self._framework, loop))
            packer = Packer(save, self._round.rank)
            _on_all_ranks(lambda: checkpointer.check_temporary(packer.pack(save) | self._labels()))
        except UnsavableState as error:
            self._refuse(str(error), has_failed=True)
            return
        except _LacksMemory as error:
            self._postpone_trial(step, str(error))
            return
        self._packer = packer
        self._plan = plan_for(self._framework, loop)
        cycle_of(self._round).end_votes(step)  # perdure's writer may have marked the first updates
        if not other_value(config, OVERLAPPING):
            self.patches.before(loop["optimizer"], "step", checkpointer.before_update)

    def _postpone_trial(self, step: int, why: str) -> None:
        if not self._trial_step:
            warn_once(self._round, f"standby checkpoints begin later, once there is memory for the first one: {why}")
        risk_of(self._round).are_standbys_paused = True
        self._trial_step = step + self._trial_distance
        self._trial_distance *= 2


def _on_all_ranks(function: Callable[[], Any]) -> Any:
    """Return the result of `function`, or raise UnsavableState or _LacksMemory on all ranks if it fails on any."""
    result = None
    failure = None
    shortage = None
    try:
        result = function()
    except UnsavableState as error:
        failure = str(error)
    except Exception as error:
        if lacks_room(error):
            shortage = described(error)
        else:
            failure = f"the first one has failed with {error!r}"
    any_problem = first_of_any_rank(failure or shortage)
    if any_problem is None:
        return result
    if any_failure := first_of_any_rank(failure):
        raise UnsavableState(any_failure)
    raise _LacksMemory(any_problem)
