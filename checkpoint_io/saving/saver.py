"""The rank's side of saving: one copy in the training thread, then a message to the writer process.

Rules:
1. `save` waits for the disk only if `async_save` is off, `on_busy` is `wait` or no staging buffer fits in memory, and
   then only while it advances. A disk error never raises: the failure is reported, and training continues.
2. The training thread waits only for the ranks of its node, briefly, to divide a large state among them (`sharing`). A
   background thread compares checksums with all other ranks (`replicas`).
3. Checkpoints belong to a round, and `begin` drops those that an earlier round left unfinished. The buffers and the
   writer process are kept across rounds.
4. A checkpoint that another rank skipped can never be complete, so this rank cancels it too, and all ranks have a free
   buffer for the next one. The cancelled checkpoint is reported to the controller as failed, but is not logged.
5. A step is saved once per round. The exception is `last=True`, which writes the step again if the controller reports
   that the first attempt is not stored.
6. A copy may continue during the next step (`overlap`), at a small risk of failure. That is only for checkpoints that
   the next one can replace (`Schedule.is_dispensable`). The writer receives a buffer only when it is verified.
7. Between automatic local checkpoints, each step may be staged without being written (`standby`).
"""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from operator import index
from time import monotonic
from typing import Any, SupportsIndex, TypeVar

import msgspec

from ...protocol.checkpoints import BUSY, GIVEN_UP, NOT_COPIED, SKIPPED, SaveEvent, SaveId, SaveReport, Tier
from ...protocol.host.urls import is_store_url
from ...protocol.reports.rescue import RescueOffer, RescueOrder
from ..collective_errors import check_collectives
from ..format.names import named
from ..memory_budget import NodeDemand
from ..settings import CheckpointSettings
from ..state.engines import refuse_accumulating
from ..state.flatten import Flat
from ..state.layout import Layout
from ..state.round_context import RoundContext
from ..state.sharded import ShardedState, Wrappers
from ..state.statefuls import fresh_optimizers_kept
from ..state.store_threads import join_connecting_threads
from ..state.values import dump_each
from ..writer.messages import Damaged, Failed, Hashed, ImageReleased, Omitted, WriteSave, Written
from ..writer.transfer import Transfer
from .buffers import Buffers, Unavailable
from .handle import Saving
from .image import StagingBuffer, StagingError
from .overlap import Overlap
from .replicas import ReplicaFinder
from .rescue import Handover, RescueWriter
from .schedule import Schedule
from .sharing import NodeSharing, PeerSkipped
from .standby import RELEASE_S, Standbys
from .streaming import StreamedShard
from .writer_client import Outcome, Writer

T = TypeVar("T")
OnReport = Callable[[SaveReport], None]
Note = Callable[[str, str], None]
"""Receives the level and the text of a log line."""
LOG_WAIT_AFTER_S = 10.0
"""How long `finish` waits before it logs which checkpoints are pending."""
STUCK = "checkpoints: abandoning a background thread that is stuck in the client of the round's store"
TENTATIVE_TRIES = 3
"""How often a write is tried while the ranks wait for it although they could train on."""
REPLACE_S = 2.0
"""How long a checkpoint waits for the buffer of one that it replaces. A responsive writer needs a millisecond."""
_NAMES_LOGGED = 5
_STEPS_REMEMBERED = 10_000
_STEPS = 1 << 63
"""A step is stored as a signed 64-bit integer."""


@dataclass(frozen=True, slots=True)
class _SaveRequest:
    """One call of `save`.

    began: monotonic time of the call.
    folders: the directory of each tier, in write order.
    home, omitted, queued_s, is_standby: see `WriteSave`.
    checksums: see `NodeSharing`.
    last: see `Saver.save`.
    periodic: see `SaveReport`.
    is_spill: it goes to the durable tier only because the local tier is full.
    """

    save: SaveId
    context: RoundContext
    began: float
    folders: dict[Tier, str]
    home: str | None
    last: bool
    periodic: bool
    may_overlap: bool = False
    is_spill: bool = False
    is_standby: bool = False
    omitted: tuple[Omitted, ...] = ()
    queued_s: float = 0.0
    checksums: Mapping[str, bytes] = field(default_factory=dict[str, bytes])


class Saver:
    """Saves checkpoints in all rounds of one process. All methods except `drop` are for the main thread.

    context: the current round; None before the first one.
    """

    def __init__(
        self, settings: CheckpointSettings, on_report: OnReport, note: Note, *, keeps: bool = True, agent: int = -1
    ) -> None:
        """on_report: receives reports about this rank's shards, in the main thread or the writer client's thread.
        keeps: False if there is no checkpoint directory; nothing is then saved or prepared.
        agent: the descriptor of this rank's socket to its agent. Reports that the writer sends there bypass
        `on_report`.
        """
        self.context: RoundContext | None = None
        self._settings = settings
        self._send_report = on_report
        self._log = note
        self._keeps = keeps
        self._writer = Writer(self._on_outcome, note, agent, on_report)
        atomic = settings.non_persistent_local_ckpt_algo == "atomic" and settings.local is not None
        self._buffers = Buffers(self._writer, atomic=atomic, note=note)
        self._replicas: ReplicaFinder | None = None
        """Replaced in each round."""
        self._schedule, self._overlap = Schedule(settings, note), Overlap()
        self._standbys = Standbys(self._writer, on_report)
        self._staged_step, self._is_divided = -1, False
        """The step that was staged last, and whether the node's ranks divide the state."""
        self._standby: SaveId | None = None
        """The latest standby checkpoint that any rank may have staged."""
        self._pid = os.getpid()
        self._savings: dict[SaveId, tuple[Saving, RoundContext]] = {}
        """Pending and recently finished checkpoints. Replaced rather than mutated, because another thread reads it."""
        self._steps: dict[int, Tier | None] = {}
        """The latest steps passed to `save` in this round, each with its slowest tier, or None if it was skipped."""
        self._repeated: SaveId | None = None
        """The latest checkpoint for which `last=True` followed an earlier call."""
        self._wrappers: Wrappers = {}
        """The sharded entries that this round's restores replaced by their data."""
        self._logged_foreign: set[str] = set()
        self._warned: set[str] = set()

    # ---- for a training function ------------------------------------------------------------------------------

    def due(self, step: SupportsIndex) -> bool:
        """See `perdure.Checkpointer.due`."""
        number = _number(step)
        if self.context is not None:
            self.context.compare(number, None)
            self._buffers.pin(self.context, self._settings.save_timeout)
            must_save = self.context.must_save(number)
            self.context.reach(number)
            if must_save:
                return True
        self._schedule.reach(number)
        return bool(self._schedule.tiers(number))

    def postpone(self, step: SupportsIndex) -> None:
        """See `perdure.Checkpointer.postpone`."""
        self._schedule.postpone(_number(step))
        if self.context is not None:
            self.context.postpone(_number(step))

    def prepare(self, state: Mapping[str, Any]) -> None:
        """See `perdure.Checkpointer.prepare`."""
        if self._keeps:
            context = self._current_context()
            with fresh_optimizers_kept():
                flat = self._flatten(state, context.rank)
            self._buffers.prepare(flat, context)

    def save(
        self,
        step: SupportsIndex,
        state: Mapping[str, Any],
        *,
        last: bool = False,
        into: str | None = None,
        home: str | None = None,
    ) -> Saving | None:
        """See `perdure.Checkpointer.save`.

        The drop-in functions pass two more arguments. `into` overrides the durable tier's directory, and `home` the
        directory whose key seals pickled values.
        """
        if not self._keeps:
            return None
        began = monotonic()
        if os.getpid() != self._pid:
            # The staging buffers are shared with the parent process, which may be writing them.
            raise RuntimeError(
                f"save works only in process {self._pid}: a forked child, such as a DataLoader worker, is not a rank"
            )
        context, number = self._current_context(), _number(step)
        self._check_step(number, context)
        context.reach(number)
        settings = self._settings_of(number)
        due = self._schedule.tiers(number)
        only_local = settings.local is not None and into is None and due == [Tier.LOCAL]
        is_needed = last or context.is_last(number) or context.is_requested(number)
        if into is None and (stop_step := context.stands_for(number)) != number:
            known = self._savings.get(SaveId(stop_step, context.epoch, context.round))
            return known and known[0]
        if not last and into is None:
            copy = partial(Saver.save, self, number)
            if (deferred := context.defer(SaveId(number, context.epoch, context.round), state, copy)) is not None:
                return deferred
        context.copy_deferred()
        is_spill = only_local and context.spills(number)
        only_local = only_local and not (is_needed or is_spill)  # the next job may not have this node
        given = ((Tier.LOCAL, settings.local), (Tier.DURABLE, None if only_local else into or settings.save))
        folders = {tier: folder for tier, folder in given if folder is not None}
        home = home or settings.save or settings.local
        is_regular = settings.save_interval is None or bool(due)
        periodic = is_regular and into is None and settings.on_busy == "skip" and not is_needed
        save = SaveId(number, context.epoch, context.round)
        may_overlap = periodic and settings.async_save and self._schedule.is_dispensable(number)
        asked = _SaveRequest(save, context, began, folders, home, last, periodic, may_overlap, is_spill)
        with context.section():
            self._overlap.finish()
            saving = self._save(asked, state)
        self._schedule.held(monotonic() - began)
        return saving

    def _settings_of(self, step: int) -> CheckpointSettings:
        """Return the settings with the durable directory of `step`, which may be saved after `save` has changed."""
        directory = self._current_context().directory_of(step)
        is_current = directory in (None, self._settings.save)
        return self._settings if is_current else msgspec.structs.replace(self._settings, save=directory)

    def stand_by(self, step: int, state_of: Callable[[], Mapping[str, Any]]) -> None:
        """Stage a standby checkpoint if that pays. For perdure's own loops, on all ranks after `due` and `save`."""
        settings, context = self._settings, self._current_context()
        # The ranks of a node that divide their state are replicas, whose rescue is cheaper.
        is_possible = settings.async_save and not self._is_divided and not self._standbys.has_failed
        if not self._schedule.wants_standby(is_possible=is_possible) or step in self._steps or settings.local is None:
            return
        self._writer.serves_readers = True  # an adapter calls `restore` only in a round that resumes
        began = monotonic()
        save = self._standby = SaveId(step, context.epoch, context.round)
        asked = _SaveRequest(
            save, context, began, {Tier.LOCAL: settings.local}, settings.save or settings.local, False, True, True
        )
        with context.section(), suppress(Unavailable):
            flat = self._flatten(state_of(), context.rank)
            self._overlap.finish()
            self._note_division(flat)
            if not self._is_divided:
                layout = self._buffers.wait(flat, context, settings.save_timeout)
                self._displace_standbys(asked)
                self._stage(replace(asked, is_standby=True), flat, layout, waits=False)
        self._schedule.held(monotonic() - began)

    def _note_division(self, flat: Flat) -> None:
        self._is_divided = self._buffers.sharing is not None and self._buffers.sharing.applies_to(flat)

    def _displace_standbys(self, asked: _SaveRequest) -> None:
        """Drop the standby checkpoints if `asked` needs a staging buffer or the step of one. Raises Unavailable."""
        staging, standbys, context = self._buffers.staging, self._standbys, asked.context
        if asked.save in standbys:
            self._end_standbys(context)
            if asked.save in standbys:
                raise Unavailable("the writer process does not respond")
        for below in (self._staged_step, inf):  # the newest one goes last
            if standbys and staging is not None and staging.is_busy:
                with context.pause(RELEASE_S):
                    standbys.drop(below=below)
                    standbys.await_dropped()

    def _retire_standby(self, asked: _SaveRequest) -> None:
        """Make a last checkpoint the second attempt at its step, if it has the name of a standby checkpoint.

        The state may have changed in between, so a dead rank's standby checkpoint must not complete this one. A second
        attempt begins only when all ranks have dropped theirs.
        """
        if asked.last and asked.save == self._standby:
            self._end_standbys(asked.context)
            self._steps.setdefault(asked.save.step, None)

    def _end_standbys(self, context: RoundContext) -> None:
        self._standbys.drop()
        with context.pause(self._settings.save_timeout):
            self._standbys.await_dropped(self._settings.save_timeout)

    def _check_step(self, step: int, context: RoundContext) -> None:
        if not 0 <= step < _STEPS:
            raise ValueError(f"save(step={step}): the step must be between 0 and {_STEPS - 1}")

    def _save(self, asked: _SaveRequest, state: Mapping[str, Any]) -> Saving | None:
        context, step = asked.context, asked.save.step
        context.called(step)
        self._retire_standby(asked)
        if step in self._steps:
            if not self._must_repeat(asked):
                self._log_repeated(asked)
                return None
            asked = replace(asked, began=monotonic(), folders=dict([list(asked.folders.items())[-1]]))
        if len(self._steps) >= _STEPS_REMEMBERED:
            del self._steps[next(iter(self._steps))]
        if not asked.last:
            refuse_accumulating(state)
        flat = self._flatten(state, context.rank)
        context.compare(step, state)
        try:
            layout = self._buffers.wait(flat, context, self._settings.save_timeout)
            if asked.save in context.cancelled:
                raise PeerSkipped
            self._displace_standbys(asked)
            self._note_division(flat)
            waits, staging, sharing = self._make_way(asked), self._buffers.staging, self._buffers.sharing
            if sharing is not None and self._is_divided:
                if not waits and staging is not None and staging.is_busy:
                    raise Unavailable(BUSY[bool(staging.shortage)])
                omitted = sharing.agree(self._topic(asked), flat, layout)
                asked = replace(asked, omitted=omitted, checksums=sharing.checksums)
            return self._stage(asked, flat, layout, waits=waits)
        except PeerSkipped:
            self._report_not_saved(asked, GIVEN_UP)
        except Unavailable as error:
            self._skip(asked, str(error))
        return None

    def _topic(self, asked: _SaveRequest) -> str:
        return f"{asked.save.step}{'-again' if asked.save == self._repeated else ''}"

    def _stage(self, asked: _SaveRequest, flat: Flat, layout: Layout, *, waits: bool) -> Saving | None:
        """Copy the state into a staging buffer, and pass that to the writer. Raises Unavailable if all are busy."""
        context, limit_s, queued_at = asked.context, self._settings.save_timeout, monotonic()
        omitted = {name for name, _, _ in asked.omitted}
        try:
            with context.atomic():
                prepared = self._buffers.claim(omitted)
            image = self._await_writer(prepared.staging.acquire, limit_s if waits else 0.0)
        except StagingError as error:
            if asked.is_standby:
                self._standbys.has_failed = True
                return None
            self._warn_once("streaming", f"training waits while checkpoints are written, because {error}")
            return self._stream(asked, flat, layout.without(omitted))
        if image is None:
            busy = BUSY[bool(prepared.staging.shortage)]
            raise Unavailable(f"after {limit_s:g} s, {busy}" if waits else busy)
        asked = replace(asked, queued_s=monotonic() - queued_at)
        with context.atomic():
            prepared.staging.hold(image)
            try:
                if image.known_size != image.size:
                    self._writer.use_image(image.index, image.fd, image.size)
                    image.known_size = image.size
                order, copy = self._order(asked, flat, prepared.number, image.index), None
                if asked.may_overlap:
                    copy = self._overlap.fill(image, prepared.layout, flat, context, asked.checksums)
                else:
                    image.fill(prepared.layout.sources(flat))
                check_collectives()
            except BaseException:
                prepared.staging.release(image.index)
                raise
            self._staged_step = asked.save.step
            saving = self._standbys.add(order) if asked.is_standby else self._track(asked)
            if copy is None:
                self._hand_over(order, context)
            else:
                self._overlap.start(copy, partial(self._hand_over, order, context))
        self._warn_about_buffers(image, prepared.staging.shortage)
        if saving is None:
            return None
        if not layout.shareable:
            self._abstain(asked.save)
        return self._after_order(asked, saving)

    def _hand_over(self, order: WriteSave, context: RoundContext, failure: str = "") -> None:
        """Pass a filled staging buffer to the writer, or skip its checkpoint. Thread-safe."""
        if failure:
            self._on_outcome(ImageReleased(order.save, order.image))
            for tier in order.tiers:
                self._settle(Failed(order.save, tier, NOT_COPIED + failure))
            return
        self._writer.write(order)
        if order.save in context.cancelled:  # cancelled just now, so `drop` may have come too early
            self._writer.drop((order.save,))

    def _stream(self, asked: _SaveRequest, flat: Flat, layout: Layout) -> Saving:
        """Write the state without a staging buffer, after the checkpoints that are pending."""
        limit_s, queued_at, replicas = self._settings.save_timeout, monotonic(), self._replicas
        for earlier, _ in self._unfinished().values():
            self._await_writer(earlier.wait, limit_s)
        order = self._order(replace(asked, queued_s=monotonic() - queued_at, periodic=False), flat, 0, 0)
        shard = StreamedShard(
            order, layout, flat, Transfer.of(order), self._send_report, atomic=self._buffers.is_atomic
        )
        shard.pause = partial(asked.context.pause, limit_s)
        outcomes: list[Written | Failed] = []
        try:
            outcomes += shard.save(replicas.await_writers if replicas is not None else lambda _: ())
        finally:
            shard.close()
            if outcomes:  # also after an interrupt, because a rescue must not write a reported tier again
                self._track(replace(asked, folders={each.tier: asked.folders[each.tier] for each in outcomes}))
                for outcome in outcomes:
                    self._settle(outcome)
        return self._savings[asked.save][0]

    def _make_way(self, asked: _SaveRequest) -> bool:
        """Let a checkpoint replace queued ones. Return whether this checkpoint waits for a staging buffer."""
        context, staging = asked.context, self._buffers.staging
        if asked.last or context.is_last(asked.save.step) or context.is_requested(asked.save.step):
            with context.atomic():
                self._writer.supersede()
            return True
        can_replace = Tier.DURABLE in asked.folders and monotonic() - self._writer.replaceable_at < REPLACE_S
        if can_replace and staging is not None and staging.is_busy:
            with context.atomic():
                self._writer.supersede()
            with context.pause(REPLACE_S):
                staging.wait_free(REPLACE_S)
        return self._settings.on_busy == "wait" or self._is_behind_automatic(asked)

    def _is_behind_automatic(self, asked: _SaveRequest) -> bool:
        """Whether an automatic local checkpoint holds a buffer, which must not cost a durable checkpoint."""
        if Tier.DURABLE not in asked.folders or self._settings.non_persistent_save_interval != "auto":
            return False
        return any(Tier.DURABLE not in saving.tiers for saving, _ in self._unfinished().values())

    def _await_writer(self, wait: Callable[[float], T], stall_s: float, total_s: float = inf) -> T:
        """Call `wait` with a timeout until its result is true, or the writer has not advanced for `stall_s` seconds.

        The writer itself enforces a `save_timeout` that is a total, for each of its shards.
        """
        began, context = monotonic(), self._current_context()
        while True:
            left_s = max(min(max(began, self._writer.moved_at) + stall_s, began + total_s) - monotonic(), 0.0)
            # Pause even without a wait: hang timeouts count from the end of the pause.
            with context.pause(max(left_s, self._settings.save_timeout)):
                if (result := wait(left_s)) or not left_s:
                    return result

    def _must_repeat(self, asked: _SaveRequest) -> bool:
        """Wait for the outcome of a step's first checkpoint, and return whether `last=True` requires a second one."""
        if not asked.last or self._repeated == asked.save:
            return False
        self._repeated, context, limit_s = asked.save, asked.context, self._settings.save_timeout
        first = self._savings.get(asked.save)
        if first is not None:
            self._await_writer(first[0].wait, 2 * limit_s)
        with context.pause(limit_s):
            if (first is not None and not first[0].done) or not context.must_repeat(asked.save, limit_s):
                return False
        if self._replicas is not None:
            self._replicas.repeated = asked.save
        return not self._writer.is_writing(asked.save)

    def _log_repeated(self, asked: _SaveRequest) -> None:
        step, slowest = asked.save.step, self._steps[asked.save.step]
        if slowest is not None and (slowest is Tier.DURABLE or Tier.DURABLE not in asked.folders):
            level = "info" if asked.last or asked.context.is_last(step) else "warning"  # it may have been due too
            self._log(level, f"step {step} was already saved in this round; it is not saved again")
            return
        outcome = "skipped" if slowest is None else "saved to the local tier only"
        text = f"step {step} is not saved again in this round, although its first checkpoint was {outcome}"
        self._log("error" if asked.last else "warning", f"{text}; pass last=True on all ranks for the last step")

    def _after_order(self, asked: _SaveRequest, saving: Saving) -> Saving:
        step, limit_s = asked.save.step, self._settings.save_timeout
        if not self._settings.async_save and not self._await_writer(saving.wait, limit_s):
            self._log("error", f"step {step} is not durable after {limit_s:g} s")
        return saving

    def _warn_about_buffers(self, image: StagingBuffer, shortage: str) -> None:
        if image.pinning.failure:
            self._warn_once(
                "pinning",
                f"cannot pin {image.size:,} bytes of staging memory ({image.pinning.failure}), so copies from the GPU"
                " are slower; check the node's free memory and `ulimit -l`",
            )
        if shortage:
            self._warn_once("memory", f"using one staging buffer instead of two, so saves cannot overlap: {shortage}")

    def _warn_once(self, topic: str, text: str) -> None:
        if topic not in self._warned:
            self._warned.add(topic)
            self._log("warning", f"checkpoints: {text}")

    def _unfinished(self) -> dict[SaveId, tuple[Saving, RoundContext]]:
        return {save: known for save, known in self._savings.items() if not known[0].done}

    def _track(self, asked: _SaveRequest) -> Saving:
        saving = Saving(asked.save, asked.folders, asked.context.waited)
        self._savings = {**self._unfinished(), asked.save: (saving, asked.context)}
        self._steps[asked.save.step] = Tier.DURABLE if Tier.DURABLE in saving.tiers else Tier.LOCAL
        self._measure(asked)
        return saving

    def _measure(self, asked: _SaveRequest) -> None:
        """Time a checkpoint on the tiers that all ranks write. A rank may have missed the order for a spill."""
        self._schedule.called(asked.save, [Tier.LOCAL] if asked.is_spill else asked.folders, asked.began)

    def _skip(self, asked: _SaveRequest, why: str) -> None:
        """Skip a checkpoint, and report that to the controller, which logs it once for all ranks."""
        busy = ", ".join(str(save.step) for save in self._unfinished())
        text = f"{why} (being written: step {busy})" if busy else why
        self._report_not_saved(asked, SKIPPED + text)

    def _report_not_saved(self, asked: _SaveRequest, why: str) -> None:
        self._steps[asked.save.step] = None
        if self._buffers.sharing is not None:
            self._buffers.sharing.skip(self._topic(asked))
        self._abstain(asked.save)
        saving = Saving(asked.save, asked.folders)
        self._measure(asked)
        for tier in asked.folders:
            self._send_report(self._report(saving, SaveEvent.FAILED, tier, asked.context, why))
            self._schedule.settled(asked.save, tier, written=False)

    def _abstain(self, save: SaveId) -> None:
        """This rank has no checksums to compare, so the other ranks need not wait for them."""
        if self._replicas is not None:
            self._replicas.abstain(save)

    def _order(self, asked: _SaveRequest, flat: Flat, layout: int, image: int) -> WriteSave:
        """Build the request to the writer process, which carries everything that is not in the staging buffer."""
        values, foreign = dump_each(flat.values)
        self._log_foreign(foreign)
        return WriteSave(
            save=asked.save,
            rank=asked.context.rank,
            world_size=asked.context.world_size,
            layout=layout,
            image=image,
            began=asked.began,
            deadline_s=self._settings.save_timeout,
            values=tuple((fqn, flat.paths[fqn], data) for fqn, data in values.items()),
            local_dir=asked.folders.get(Tier.LOCAL),
            durable_dir=asked.folders.get(Tier.DURABLE),
            home=asked.home,
            seal=bool(foreign),
            node=self._settings.node,
            function=asked.context.function,
            last=asked.last,
            periodic=asked.periodic,
            omitted=asked.omitted,
            queued_s=asked.queued_s,
            has_durable=self._settings.save is not None,
            is_total=self._settings.save_is_total,
            max_tries=TENTATIVE_TRIES if asked.context.is_tentative() else 0,
            writers=() if asked.is_standby else None,  # the checksums cannot be compared after a fault
            is_standby=asked.is_standby,
        )

    def _log_foreign(self, foreign: Mapping[str, frozenset[str]]) -> None:
        """Log early which values will need `trust=True`. Each rank logs each name once, as names may differ by rank."""
        if self._logged_foreign.issuperset(foreign):
            return
        self._logged_foreign.update(foreign)
        names = ", ".join(sorted({name for each in foreign.values() for name in each})[:_NAMES_LOGGED])
        key = "thanks to the key in the checkpoint directory"
        if is_store_url(self._settings.save or ""):
            key = "if all nodes have the same PERDURE_SIGNING_KEY or share the home directory"
        self._log(
            "info",
            f"other users need restore(state, trust=True) for {named(sorted(foreign))}, because unpickling runs code "
            f"({names}); this user's later jobs do not, {key}",
        )

    # ---- for the runtime --------------------------------------------------------------------------------------

    def begin(self, context: RoundContext) -> None:
        """Start a round. Unfinished checkpoints of earlier rounds are dropped, unless the controller carries them."""
        self._overlap.end_round()
        self._standbys.drop()
        self._standbys.has_failed = False
        self.context = context
        self._steps.clear()
        carried = context.resume.carried if context.resume is not None else ()
        self._writer.abandon(context.epoch, context.round, carried)
        self._buffers.begin(NodeDemand(context.node_ranks, self._settings.local))
        self._end_store_threads()
        if not self._buffers.is_atomic:  # with that algorithm, each rank's local shard must have all its tensors
            self._buffers.sharing = NodeSharing.of(context, self._settings.node)
        if context.world_size > 1 and context.store is not None:
            self._replicas = ReplicaFinder(context, context.store, self._writer.assign)
        self._schedule.begin(context)
        for saving, _ in self._savings.values():
            for tier in Tier if saving.save not in carried else ():
                saving.settle(tier, "its round is over")

    def configure(self, settings: CheckpointSettings, *, in_round: bool) -> None:
        """Adopt other settings; see `CheckpointSettings.can_change_to`. Unless `in_round`, `begin` must follow."""
        self._settings = settings
        self._schedule.configure(settings, self.context if in_round else None)

    def with_staging(self, offer: RescueOffer) -> RescueOffer:
        """Add to `offer` whether its step can be staged. For perdure's own use."""
        staging = self._buffers.staging
        if staging is None or not self._writer.serves_readers or (staging.is_busy and not self._steps.get(offer.step)):
            return offer
        has_chunks = not all(item.is_per_rank for item in staging.layout.items)
        return msgspec.structs.replace(offer, staging_bytes=max(staging.layout.image_bytes, 1), has_chunks=has_chunks)

    def before_update(self) -> None:
        """Wait until no copy reads the state any more. Without this call in every step, no copy overlaps training."""
        self._schedule.held(self._overlap.before_update(self._current_context()), is_new=False)
        self._standbys.drop(below=self._staged_step)

    def rescue(
        self,
        order: RescueOrder,
        ranks: Sequence[int],
        state_of: Callable[[int], Mapping[str, Any]],
        writers: Sequence[int],
        nodes: Mapping[int, int] | None = None,
    ) -> None:
        """Write or stage the shards of `ranks` after a fault. For perdure's own use; see `RescueWriter`."""
        began, failed = monotonic(), self._current_context()
        self._overlap.finish()
        self._end_store_threads()  # otherwise the writer process would wait for the checksums of dead ranks
        save = SaveId(order.step, failed.epoch, failed.round)
        transfer = Transfer(began, failed.world_size, order.limit_s, order.total_s)
        settings = self._settings_of(order.step)
        writer = RescueWriter(save, failed, settings, writers, transfer, self._send_report, nodes or {})
        begun = self._savings[save][0] if save in self._savings else None

        def track(tiers: Sequence[Tier]) -> None:
            self._savings = {**self._unfinished(), save: (Saving(save, tiers), failed)}

        if order.stages and begun is None and self._buffers.staging is not None:
            writer.handover = Handover(self._buffers.staging, self._writer, track)
        for rank in reversed(ranks) if order.stages else ranks:  # so that no small shard waits behind the staged one
            covered = begun.tiers if begun is not None and rank == failed.rank else ()
            if tiers := [tier for tier in order.tiers if tier not in covered]:
                writer.write(rank, self._flatten(state_of(rank), rank), tiers)
        if order.stages:
            return
        left_s = began + order.total_s - monotonic()
        if begun is not None and not self._await_writer(partial(begun.wait_for, order.tiers[0]), order.limit_s, left_s):
            raise TimeoutError(f"its own checkpoint was not written within {monotonic() - began:.3g} s")

    def drop_standbys(self) -> None:
        """Give up the standby checkpoints, so that no fault makes the writer process store them."""
        self._overlap.finish()
        self._standbys.drop()

    def report_pending(self) -> None:
        """Report this round's staged but unwritten shards, so that the controller can wait for them after a fault."""
        self._overlap.finish()
        self._standbys.await_dropped()  # a rescue may need the buffer, and have the same step
        promoted = self._standbys.promote(self._track_standby)
        for step in sorted({self._staged_step, *(save.step for save in promoted)}) if promoted else ():
            self._current_context().called(step)
        self._writer.offer(promoted)

    def _track_standby(self, save: SaveId) -> Saving:
        saving, self._steps[save.step] = Saving(save, [Tier.LOCAL]), Tier.LOCAL
        # A newer checkpoint stays listed although it is finished, so that a rescue does not write its shard again.
        self._savings = {**self._savings, save: (saving, self._current_context())}
        return saving

    def drop(self, saves: Iterable[SaveId]) -> None:
        """Cancel the unwritten parts of these checkpoints. Thread-safe and non-blocking; do not call during `close`."""
        self._writer.drop(saves)

    def finish(self, timeout_s: float | None = None) -> list[str]:
        """Wait until this round's checkpoints are durable. Log and return one message for each that is not.

        timeout_s: the total timeout; None waits until nothing has been written for `save_timeout`.
        """
        self.drop_standbys()
        began, is_total = monotonic(), timeout_s is not None
        timeout_s = self._settings.save_timeout if timeout_s is None else timeout_s
        ours = [saving for saving, _ in self._savings.values()]
        if timeout_s > LOG_WAIT_AFTER_S and not all(saving.wait(LOG_WAIT_AFTER_S) for saving in ours):
            steps = ", ".join(str(saving.step) for saving in ours if not saving.done)
            text = (
                f"the training function has returned; waiting up to {timeout_s:g} s (save_timeout) "
                f"{'' if is_total or self._settings.save_is_total else 'without progress '}"
                f"for its checkpoints: step {steps}"
            )
            self._log("warning", text)

        def wait_for_all(limit_s: float) -> bool:
            until = monotonic() + limit_s
            return all(saving.wait(until - monotonic()) for saving in ours)

        if is_total:
            wait_for_all(began + timeout_s - monotonic())
        elif not wait_for_all(0.0):
            self._await_writer(wait_for_all, timeout_s)
        unfinished = [saving.step for saving in ours if not saving.done]
        late = [f"step {step} was not durable {timeout_s:g} s after the end (save_timeout)" for step in unfinished]
        for text in late:
            self._log("error", text)
        if self._replicas is not None and self._current_context().rank == 0:
            self._replicas.wait_for_readers()
        return late

    def end_round(self) -> None:
        """Stop this round's store threads. Checkpoints that are being written continue."""
        self._overlap.end_round()
        self._standbys.drop()
        self._buffers.end_round()
        self._end_store_threads()

    def _end_store_threads(self) -> None:
        users = self._replicas, self._schedule, self._buffers.sharing
        self._replicas = self._buffers.sharing = None
        for user in users:
            if user is not None and not user.end():
                self._log("warning", STUCK)

    def close(self) -> None:
        """Stop the writer process and free the buffers. Nothing can be saved afterwards."""
        self.end_round()
        self._writer.close()
        self._buffers.close()
        if not join_connecting_threads():
            self._log("warning", STUCK)

    # ---- messages from the writer, in the writer client's thread ----------------------------------------------

    def _on_outcome(self, outcome: Outcome) -> None:
        if isinstance(outcome, Hashed):
            replicas = self._replicas
            if replicas is None or not replicas.compare(outcome):
                self._writer.assign(outcome.save, ())
        elif not isinstance(outcome, ImageReleased):
            self._settle(outcome)
        elif self._buffers.staging is not None:
            self._buffers.staging.release(outcome.image)
        if isinstance(outcome, Failed | ImageReleased):
            self._standbys.forget(outcome)

    def _settle(self, outcome: Written | Failed | Damaged) -> None:
        known = self._savings.get(outcome.save)
        if known is None:
            return
        saving, context = known
        if isinstance(outcome, Written):
            report = msgspec.structs.replace(
                self._report(saving, SaveEvent.WRITTEN, outcome.tier, context),
                nbytes=outcome.nbytes,
                digest=outcome.digest,
                seconds=outcome.seconds,
                write_s=outcome.write_s,
            )
        else:
            what = SaveEvent.FAILED if isinstance(outcome, Failed) else SaveEvent.BAD
            report = self._report(saving, what, outcome.tier, context, outcome.why)
        if not isinstance(outcome, Written) or not outcome.reported:
            self._send_report(report)
        self._schedule.settled(outcome.save, outcome.tier, written=not report.why)
        saving.settle(outcome.tier, report.why)

    def _report(self, saving: Saving, event: SaveEvent, tier: Tier, context: RoundContext, why: str = "") -> SaveReport:
        node, alone = self._settings.node if tier is Tier.LOCAL else "", len(saving.tiers) == 1
        return SaveReport(saving.save, event, tier, context.rank, node, context.world_size, why=why, alone=alone)

    def _flatten(self, state: Mapping[str, Any], rank: int) -> Flat:
        return ShardedState(state, self._wrappers).flatten(rank)

    def _current_context(self) -> RoundContext:
        if self.context is None:
            raise RuntimeError("no round has begun: call this inside the function that perdure.resilient runs")
        return self.context


def _number(step: SupportsIndex) -> int:
    try:
        return index(step)
    except TypeError:
        raise TypeError(f"step must be an int, not a {type(step).__name__}; the call is save(step, state)") from None
