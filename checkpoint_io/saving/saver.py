"""A rank's end of saving: one copy in the training thread, and a message to the process that writes.

Rules:
1. `save` never waits for the disk, unless `async_save` is off or `on_busy` is `wait`; then the wait has an end. It
   never raises for what a disk does: a save that fails is told, and training goes on.
2. The training thread never waits for another rank. A background thread compares checksums with them (`replicas`).
3. What belongs to a round: its id, its rank's share of the state, its saves. `begin` drops what an earlier round has
   not finished. Buffers and the writer process are kept from round to round.
4. What another rank did not save cannot be complete: it is given up here, whether it is being written or not yet begun,
   so that all ranks have free buffers for the same save. That is told like any failure, and said by nobody.
"""

import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from operator import index
from time import monotonic
from typing import Any, NamedTuple, SupportsIndex

import msgspec

from ...protocol.checkpoints import GIVEN_UP, SaveEvent, SaveId, SaveReport, Tier, due_tiers
from ..collective_errors import check_collectives
from ..format.names import named
from ..settings import CheckpointSettings
from ..state.flatten import Flat, flatten
from ..state.round_context import RoundContext
from ..state.statefuls import unwrapped
from ..state.store_threads import await_tries
from ..state.values import dump_each
from ..writer.messages import Damaged, Failed, Hashed, ImageReleased, WriteSave, Written
from .buffers import Buffers, Prepared, Unavailable
from .cadence import Cadence
from .due_steps import DueSteps
from .handle import Saving, unfinished
from .image import Image, StagingError
from .replicas import ReplicaFinder
from .writer_client import Outcome, Writer

Tell = Callable[[SaveReport], None]
Note = Callable[[str, str], None]
"""Takes level and text of a line for the log."""
PATIENT_S = 10.0
"""How long saves may take at the end before the log says what is waited for."""
STUCK = "checkpoints: a background thread is stuck in the client of the round's store, and is left behind"
_NAMES_TOLD = 5
_STEPS = 1 << 63
"""A step is written in 8 bytes, with a sign."""


@dataclass(frozen=True, slots=True)
class _SaveAsked:
    """One call of `save`.

    began: when, by the monotonic clock.
    folders: of the tiers to write to, in that order.
    home: see `WriteSave`.
    """

    save: SaveId
    context: RoundContext
    began: float
    folders: dict[Tier, str]
    home: str | None


class _Copied(NamedTuple):
    """All that a save takes of a state.

    image: has the tensors.
    values: pickled, by name.
    foreign: by name of a value: the classes in it that are more than data.
    """

    image: Image
    values: Mapping[str, bytes]
    foreign: Mapping[str, frozenset[str]]


class Saver:
    """Saves in all rounds of one process. Its methods are for the main thread, but for `drop`.

    context: of the present round; None before the first one.
    """

    def __init__(
        self, settings: CheckpointSettings, tell: Tell, note: Note, *, keeps: bool = True, agent: int = -1
    ) -> None:
        """tell: is told what becomes of this rank's part of each save, in the main thread or in the writer client's.
        keeps: False where there is no folder to save to: then nothing is saved, and nothing made ready for it.
        agent: the descriptor of this rank's socket to its agent; what the writer has told there, `tell` is not told.
        """
        self.context: RoundContext | None = None
        self._settings = settings
        self._tell = tell
        self._note = note
        self._keeps = keeps
        self._writer = Writer(self._heard, note, agent)
        atomic = settings.non_persistent_local_ckpt_algo == "atomic" and settings.local is not None
        self._buffers = Buffers(self._writer, atomic=atomic, note=note)
        self._replicas: ReplicaFinder | None = None
        """Of the present round."""
        self._cadence = Cadence(note, continuous=settings.save_interval == "continuous")
        self._due_steps: DueSteps | None = None
        """Of the present round; None if a number says which steps are saved."""
        self._pid = os.getpid()
        self._savings: dict[SaveId, tuple[Saving, RoundContext]] = {}
        """Those that are not done, and some that are. Replaced, never changed: another thread reads it, too."""
        self._steps: set[int] = set()
        """Saved in this round."""
        self._told_foreign: set[str] = set()
        self._warned: set[str] = set()

    # ---- for a training function ------------------------------------------------------------------------------

    def due(self, step: SupportsIndex) -> bool:
        """Whether `step` is one to save: by `save_interval` or `non_persistent_save_interval`, or since all ranks leave
        after it. To be called in every step, on all ranks. RuntimeError: rank 0 does not, and only it knows."""
        number = _number(step)
        if self.context is not None and self.context.must_save(number):
            return True
        if self._due_steps is not None and self._due_steps.due(number):
            return True
        return bool(self._due(number))

    def _due(self, step: int) -> list[Tier]:
        found = [Tier.DURABLE] if self._due_steps is not None and self._due_steps.is_saved(step) else []
        return due_tiers(step, self._settings.non_persistent_save_interval, self._settings.save_interval) + found

    def prepare(self, state: Mapping[str, Any]) -> None:
        """Lay out buffers for states like this one, in the background, so that the first save costs one copy, too."""
        if self._keeps:
            self._buffers.prepare(flatten(unwrapped(state)), self._present_context())

    def save(
        self, step: SupportsIndex, state: Mapping[str, Any], *, into: str | None = None, home: str | None = None
    ) -> Saving | None:
        """Save `state` as that of `step`. Returns when it is copied; what is changed afterwards is not saved.

        state: tensors and DTensors, on CPU or CUDA, and Python values, nested in dicts and lists; and objects that have
            `state_dict` and `load_state_dict`, which are asked for it. Names are those of
            `torch.distributed.checkpoint`. Each rank gets its own data back. A large tensor that several ranks hold is
            written once if its DTensor placement or a checksum of all its bytes proves that the copies are equal.

        into: the durable tier's folder for this save, if it is not that of the settings.
        home: the folder with the key that seals the values, if that is not the folder of the settings.

        Returns a `Saving` to follow this rank's part by, or None if the save was skipped: the log says why. A disk that
        fails raises nothing. TypeError or ValueError: a state that cannot be saved. StateMismatch: the step is behind
        the checkpoint of an earlier job, which this round was to restore and has not.

        A step of `save_interval`, one of no interval, and the last one before all ranks leave go to the durable tier
        and, where there is one, to the local tier before; one of `non_persistent_save_interval` alone only to that.
        """
        if not self._keeps:
            return None
        began = monotonic()
        if os.getpid() != self._pid:
            # The memory of the images is shared with the parent, which may be writing them.
            raise RuntimeError(
                f"save works in process {self._pid} only: a forked child, as of a DataLoader, is no rank"
            )
        context, settings = self._present_context(), self._settings
        number = _number(step)
        self._check_step(number, context)
        only_local = settings.local is not None and into is None and self._due(number) == [Tier.LOCAL]
        only_local = only_local and not context.is_last(number)  # the node may be gone when it is read
        given = ((Tier.LOCAL, settings.local), (Tier.DURABLE, None if only_local else into or settings.save))
        folders = {tier: folder for tier, folder in given if folder is not None}
        home = home or settings.save or settings.local
        asked = _SaveAsked(SaveId(number, context.epoch, context.round), context, began, folders, home)
        with context.section():
            saving = self._save(asked, state)
        if self._due_steps is not None:
            self._cadence.held(monotonic() - began)
        return saving

    def _check_step(self, step: int, context: RoundContext) -> None:
        if not 0 <= step < _STEPS:
            raise ValueError(f"save(step={step}): a step is from 0 to {_STEPS - 1}")

    def _save(self, asked: _SaveAsked, state: Mapping[str, Any]) -> Saving | None:
        context, step = asked.context, asked.save.step
        context.called(step)
        if step in self._steps:
            level = "info" if context.is_last(step) else "warning"  # a stop may be answered with a saved step
            self._note(level, f"step {step} is saved already in this round; it is not saved again")
            return None
        flat = flatten(unwrapped(state))
        limit_s = self._settings.save_timeout
        try:
            prepared = self._buffers.wait(flat, context, limit_s)
            if asked.save in context.cancelled:
                self._tell_not_saved(asked, GIVEN_UP)
                return None
            sources = prepared.layout.sources(flat)
            with context.pause(limit_s):  # also if nothing is waited for: the limits for a hang count from its end
                waits = self._settings.on_busy == "wait" or context.is_last(step)
                image = prepared.staging.acquire(limit_s if waits else 0.0)
        except (Unavailable, StagingError) as error:
            self._give_up(asked, str(error))
            return None
        if image is None:
            self._give_up(
                asked, "its only buffer is in use" if prepared.staging.shortage else "both buffers are in use"
            )
            return None
        with context.atomic():
            prepared.staging.hold(image)
            try:
                if image.known_size != image.size:
                    self._writer.use_image(image.index, image.fd, image.size)
                    image.known_size = image.size
                image.fill(sources)
                values, foreign = dump_each(flat.values)
                check_collectives()
                order = self._order(asked, flat, prepared, _Copied(image, values, foreign))
            except BaseException:
                prepared.staging.release(image.index)
                raise
            saving = self._follow(asked)
            self._writer.write(order)
        self._warn_about_buffers(image, prepared.staging.shortage)
        if not prepared.layout.shareable:
            self._abstain(asked.save)
        return self._after_order(asked, saving)

    def _after_order(self, asked: _SaveAsked, saving: Saving) -> Saving:
        context, step, limit_s = asked.context, asked.save.step, self._settings.save_timeout
        if asked.save in context.cancelled:  # since a moment ago; `drop` may have found nothing to drop
            self._writer.drop((asked.save,))
        if not self._settings.async_save:
            with context.pause(limit_s):
                saving.wait(limit_s)
            if not saving.done:
                self._note("error", f"step {step} is not durable after {limit_s:g} s")
        return saving

    def _warn_about_buffers(self, image: Image, shortage: str) -> None:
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
            self._note("warning", f"checkpoints: {text}")

    def _follow(self, asked: _SaveAsked) -> Saving:
        """What is to be known of a save from now on."""
        saving = Saving(asked.save, asked.folders)
        self._savings = {**unfinished(self._savings), asked.save: (saving, asked.context)}
        self._steps.add(asked.save.step)
        if self._due_steps is not None and Tier.DURABLE in saving.tiers:
            self._cadence.called(asked.save, asked.began)
        return saving

    def _give_up(self, asked: _SaveAsked, why: str) -> None:
        """A save that is not even begun. The controller must know that it will never be complete; it also says so, once
        for all ranks."""
        busy = ", ".join(str(save.step) for save in unfinished(self._savings))
        text = f"{why} (being written: step {busy})" if busy else why
        self._tell_not_saved(asked, f"skipped: {text}")

    def _tell_not_saved(self, asked: _SaveAsked, why: str) -> None:
        self._steps.add(asked.save.step)
        self._abstain(asked.save)
        saving = Saving(asked.save, asked.folders)
        for tier in asked.folders:
            self._tell(self._report(saving, SaveEvent.FAILED, tier, asked.context, why))
            saving.settle(tier, why)
        self._settled(saving)

    def _abstain(self, save: SaveId) -> None:
        """This rank has no checksums to compare, so the other ranks need not wait for them."""
        if self._replicas is not None:
            self._replicas.abstain(save)

    def _order(self, asked: _SaveAsked, flat: Flat, prepared: Prepared, copied: _Copied) -> WriteSave:
        """What is to be written, with all that is not in the image."""
        image, values, foreign = copied
        if foreign:
            self._tell_foreign(foreign)
        return WriteSave(
            save=asked.save,
            rank=asked.context.rank,
            world_size=asked.context.world_size,
            layout=prepared.number,
            image=image.index,
            began=asked.began,
            deadline_s=self._settings.save_timeout,
            values=tuple((fqn, flat.paths[fqn], data) for fqn, data in values.items()),
            local_dir=asked.folders.get(Tier.LOCAL),
            durable_dir=asked.folders.get(Tier.DURABLE),
            home=asked.home,
            seal=bool(foreign),
            node=self._settings.node,
            function=asked.context.function,
        )

    def _tell_foreign(self, foreign: Mapping[str, frozenset[str]]) -> None:
        """Before a day of training hangs on it. Once for each name; by every rank, since it may be the only one that
        has it."""
        if self._told_foreign.issuperset(foreign):
            return
        self._told_foreign.update(foreign)
        names = ", ".join(sorted({name for each in foreign.values() for name in each})[:_NAMES_TOLD])
        self._note(
            "info",
            # The knob first: a line of the log has an end.
            f"others than this user need restore(state, trust=True) for {named(sorted(foreign))}: reading it back runs"
            f" code ({names}); later jobs of this user know their own by the key in the folder",
        )

    # ---- for the runtime --------------------------------------------------------------------------------------

    def begin(self, context: RoundContext) -> None:
        """A round begins: what earlier ones have not finished is dropped, and never published."""
        self.context = context
        self._steps.clear()
        self._writer.abandon(context.epoch, context.round)
        self._buffers.begin()
        self._end_store_threads()
        if context.world_size > 1 and context.store is not None:
            self._replicas = ReplicaFinder(context, context.store, self._writer.assign)
        if isinstance(self._settings.save_interval, str):
            patience_s, save_s = 2 * self._settings.patience, self._settings.save_timeout
            self._due_steps = DueSteps(context, self._cadence, patience_s=patience_s, save_s=save_s)
        for saving, _ in self._savings.values():
            for tier in Tier:
                saving.settle(tier, "its round is over")

    def drop(self, saves: Iterable[SaveId]) -> None:
        """In any thread, without waiting: give up what is not written of these, if anything. Not during `close`."""
        self._writer.drop(saves)

    def finish(self, timeout_s: float | None = None) -> list[str]:
        """Wait until this round's saves are durable, and say which are not: one text for each, which it also returns.

        timeout_s: for all of them; `save_timeout` if it is None.
        """
        timeout_s = self._settings.save_timeout if timeout_s is None else timeout_s
        deadline = monotonic() + timeout_s
        late: list[str] = []
        ours = [saving for saving, context in self._savings.values() if context is self.context]
        if timeout_s > PATIENT_S and not all(saving.wait(PATIENT_S) for saving in ours):
            steps = ", ".join(str(saving.step) for saving in ours if not saving.done)
            text = (
                f"the function is done, and waits for its saves, {timeout_s:g} s at most (save_timeout): step {steps}"
            )
            self._note("warning", text)
        for saving in ours:
            if not saving.wait(max(deadline - monotonic(), 0.0)):
                late.append(f"step {saving.step} was not durable {timeout_s:g} s after the end (save_timeout)")
        for text in late:
            self._note("error", text)
        if self._replicas is not None and self._present_context().rank == 0:
            self._replicas.linger()
        return late

    def end_round(self) -> None:
        """No thread of this round's asks other ranks any more. What is being written goes on."""
        self._buffers.end_round()
        self._end_store_threads()

    def _end_store_threads(self) -> None:
        users = self._replicas, self._due_steps
        self._replicas = self._due_steps = None
        for user in users:
            if user is not None and not user.end():
                self._note("warning", STUCK)

    def close(self) -> None:
        """End the writer process and give the memory back. Nothing can be saved afterwards."""
        self.end_round()
        self._writer.close()
        self._buffers.close()
        if not await_tries():
            self._note("warning", STUCK)

    # ---- what the writer says, in its client's thread ---------------------------------------------------------

    def _heard(self, outcome: Outcome) -> None:
        if isinstance(outcome, Hashed):
            replicas = self._replicas
            if replicas is None or not replicas.compare(outcome):
                self._writer.assign(outcome.save, ())
        elif not isinstance(outcome, ImageReleased):
            self._settle(outcome)
        elif self._buffers.staging is not None:
            self._buffers.staging.release(outcome.image)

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
            )
        else:
            what = SaveEvent.FAILED if isinstance(outcome, Failed) else SaveEvent.BAD
            report = self._report(saving, what, outcome.tier, context, outcome.why)
        if not isinstance(outcome, Written) or not outcome.told:
            self._tell(report)
        was_done = saving.done
        saving.settle(outcome.tier, report.why)
        if saving.done and not was_done:
            self._settled(saving)

    def _settled(self, saving: Saving) -> None:
        """Nothing more will happen to this rank's part of a save."""
        due_steps = self._due_steps
        if due_steps is not None and Tier.DURABLE in saving.tiers:
            due_steps.settled(saving.save, written=Tier.DURABLE not in saving.failures)

    def _report(self, saving: Saving, event: SaveEvent, tier: Tier, context: RoundContext, why: str = "") -> SaveReport:
        node, alone = self._settings.node if tier is Tier.LOCAL else "", len(saving.tiers) == 1
        return SaveReport(saving.save, event, tier, context.rank, node, context.world_size, why=why, alone=alone)

    def _present_context(self) -> RoundContext:
        if self.context is None:
            raise RuntimeError("no round has begun: a Saver saves between `begin` and the end of the round")
        return self.context


def _number(step: SupportsIndex) -> int:
    try:
        return index(step)
    except TypeError:
        raise TypeError(f"a step is an int, not a {type(step).__name__}; the call is save(step, state)") from None
