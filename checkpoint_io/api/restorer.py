"""Restores a trainer's state, and remembers what later saves of the same round must know about that.

Each rank restores independently, from the checkpoint that the controller chose for all ranks (`round.resume`).
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, MutableMapping
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from ...protocol.checkpoints import Resume
from ...protocol.host.notes import Note
from ...protocol.reports.restore import RestoreReport, RestoreSource
from ..format.names import named
from ..random_streams import own_generators
from ..restore.plan import StateMismatch
from ..restore.restore import ShardLocations, fill
from ..settings import CheckpointSettings
from ..state.arrays import with_arrays_as_tensors
from ..state.flatten import Flat
from ..state.garbage import collection_paused
from ..state.options import INITIAL, Attribute, InitialValues, KnownObjects, possible_options
from ..state.round_context import RoundContext
from ..state.sharded import ShardedState, Wrappers
from ..storage.location import location_of
from ..writer.transfer import OnReport

if TYPE_CHECKING:
    from ..fetch.prefetched import Prefetched
    from ..restore.fetch_client import Fetching


class Restorer:
    """Restores checkpoints in all rounds of one process. Call `begin` first.

    Attributes:
        entries: The top-level keys of the state of this round's latest `restore`.
        differing_values: `Restored.differing` of this round's restores.
        dropping: `Restored.dropping` of this round's restores.
        wrappers: The sharded entries that this round's restores have replaced by their data.
    """

    def __init__(self, settings: CheckpointSettings, send_report: OnReport, log: Note) -> None:
        self.settings = settings
        self._send_report = send_report
        self._log = log
        self._round_context: RoundContext | None = None
        self._fetching: Fetching | None = None
        self._prefetched: Prefetched | None = None
        self._known = KnownObjects()
        self._noted_options: dict[str, Attribute] | None = None
        self.wrappers: Wrappers = {}
        self.entries: tuple[str, ...] = ()
        self.differing_values: tuple[str, ...] = ()
        self.dropping: tuple[str, ...] = ()
        self._initial = InitialValues()
        self._has_no_options = False
        """Whether the latest `restore` has found no attribute that could be an option."""
        self._checks: list[Callable[[], None]] = []
        self.latest_step = 0
        """The step after which the checks of `after_first_step` run."""
        self._has_restored = False
        self._own_start: int | None = None
        self._unrestored: set[str] | None = None
        """The checkpoint's top-level entries with tensors that no `restore` of this round has asked for."""
        self._sources = Counter[RestoreSource]()
        self._has_reported = False

    def begin(self, context: RoundContext) -> None:
        self._end_fetching()
        self._end_prefetch()
        self._round_context = context
        self._begin_prefetch(context)
        self.entries = ()
        self.differing_values = ()
        self.dropping = ()
        self._initial = InitialValues()
        self._has_restored = False
        self._own_start = None
        self._unrestored = None
        self._sources = Counter[RestoreSource]()
        self._has_reported = False

    def end_round(self) -> None:
        self._end_fetching()
        self._end_prefetch()
        self.wrappers.clear()
        self._checks = []
        self._noted_options = None

    @property
    def _context(self) -> RoundContext:
        if self._round_context is None:
            raise RuntimeError("no round has begun: call this inside the function that perdure.resilient runs")
        return self._round_context

    # ---- restoring --------------------------------------------------------------------------------------------

    def note_options(self, state: Mapping[str, Any]) -> None:
        """Take the present values for this job's options, because they will change before `restore` is called."""
        self._noted_options = self._known.options_of(state)

    def restore(self, state: MutableMapping[str, Any], *, trust: bool) -> Flat | None:
        """Fill `state`, and return it flattened. Return None if the round has no checkpoint to resume from."""
        context = self._context
        self.entries = ()
        if isinstance(cast("object", state), Mapping):
            self.entries = tuple(state)
        options = self._noted_options
        self._noted_options = None
        if options is None:
            options = self._known.options_of(state)
        self._has_no_options = not options
        if context.resume is None:
            self._initial.keep_options(options, same_job=True)
            return None
        with own_generators(state, context):
            with ExitStack() as added:
                if options:
                    state[INITIAL] = self._initial
                    added.callback(state.pop, INITIAL)
                flat = self.read(state, trust=trust, wrappers=self.wrappers)
            self._release_prefetch()
            if not self._unrestored:  # otherwise another call may follow
                self.report_restore()
            self._warn(self._keep_options(state, options, context.resume))
        return flat

    def _keep_options(self, state: Mapping[str, Any], options: Mapping[str, Attribute], resume: Resume) -> list[str]:
        """Put back the options that this job has set differently. Return the warnings about them."""
        if self._initial.is_loaded:
            same_job = resume.save.attempt_id == self._context.attempt_id
            resized = resume.world_size != self._context.world_size
            return self._initial.keep_options(options, same_job=same_job, resized=resized)
        if self.wrappers:
            return []
        restored = dict(possible_options(state))
        changed = [name for name in options if name in restored and restored[name].value != options[name].value]
        if not changed:
            return []
        return [f"{named(changed)}: read these from the state, because their objects may have been replaced"]

    def read(
        self,
        state: MutableMapping[str, Any],
        *,
        trust: bool = False,
        partial: bool = False,
        wrappers: Wrappers | None = None,
        rank: int | None = None,
    ) -> Flat:
        """Fill `state` from the checkpoint that the round resumes from.

        Args:
            partial: Keep the entries that were not saved.
            wrappers: Receives the sharded entries. None for the reads of an integration, which are no `restore`.
            rank: Read the values of this saving rank instead.
        """
        context = self._context
        resume = context.resume
        assert resume is not None
        self._has_restored = True
        self._end_fetching()
        if resume.holders or resume.locators or resume.stagers:
            from ..restore.fetch_client import Fetching  # most ranks never need its imports

            self._fetching = Fetching(self.settings, context, self._send_report, self._prefetched)
        where = self._locations(resume, context.rank if rank is None else rank)
        same_job = resume.save.attempt_id == context.attempt_id
        try:
            restored, flat = fill(
                state, resume, where, trust=trust, partial=partial, wrappers=wrappers, same_job=same_job
            )
        finally:
            self._end_fetching()
        self.differing_values = tuple(dict.fromkeys((*self.differing_values, *restored.differing)))
        if wrappers is not None:
            self._note_restored(state, restored.entries)
            self.dropping += restored.dropping
        if not partial:  # an integration also reads parts of a checkpoint that it then declines
            self._sources.update(restored.sources)
            self._warn(restored.notes)
        return flat

    def report_restore(self) -> None:
        """Report the sources of this round's reads, once. The previous round's staging buffers stay until then."""
        context = self._context
        if context.resume is not None and not self._has_reported:
            context.control.note_restore(RestoreReport(context.round, context.rank, dict(self._sources)))
            self._has_reported = True

    def _locations(self, resume: Resume, rank: int) -> ShardLocations:
        settings = self.settings
        fetching = self._fetching
        return ShardLocations(
            save=location_of(resume.directory or settings.save) if settings.save is not None else None,
            local=Path(settings.local) if settings.local is not None else None,
            patience_s=settings.save_timeout,
            node=settings.node,
            fetch=fetching.fetch if fetching is not None else None,
            fetch_staged=fetching.fetch_staged if fetching is not None else None,
            locate=fetching.locate if fetching is not None else None,
            on_bad=self._send_report,
            rank=rank,
            world_size=self._context.world_size,
            trainer_save=Path(settings.trainer_save_dir) if settings.trainer_save_dir else None,
        )

    def _end_fetching(self) -> None:
        """Close the connections. Called after a restore, and again later in case an interrupt prevented that."""
        if self._fetching is not None:
            self._fetching.close()
            self._fetching = None

    def _note_restored(self, state: Mapping[str, Any], saved_entries: Iterable[str]) -> None:
        unrestored = self._unrestored
        if unrestored is None:
            unrestored = set(saved_entries)
        names = {str(key) for key in state}
        prefixes = {name.partition(".")[0] for name in names}
        self._unrestored = unrestored - names - prefixes

    def _warn(self, texts: Iterable[str]) -> None:
        if self._context.rank == 0:  # the other ranks would repeat them
            for text in texts:
                self._log("warning", f"restore: {text}")

    # ---- the shards that the checkpoint daemon fetches ahead --------------------------------------------------

    def _begin_prefetch(self, context: RoundContext) -> None:
        order = context.resume and context.resume.prefetch
        if order is not None and context.rank in order.ranks:
            from ..fetch.prefetched import Prefetched  # most ranks never need its imports

            self._prefetched = Prefetched(order.address, context.rank)

    def _release_prefetch(self) -> None:
        """Let the daemon free its memory. An integration reads in several passes, until its first step or save."""
        if self._prefetched is not None:
            self._prefetched.release()
            self._prefetched.rate.log(f"restore: rank {self._context.rank}", self._log)

    def _end_prefetch(self) -> None:
        if self._prefetched is not None:
            self._prefetched.close()
            self._prefetched = None

    # ---- once training continues ------------------------------------------------------------------------------

    def after_first_step(self, check: Callable[[], None]) -> None:
        """Call `check` once a step after the resumed one has ended, and before it is saved."""
        self._checks.append(check)

    def note_step(self, step: int) -> None:
        """Run the checks of `after_first_step` if `step` is later than the resumed one. Raises StateMismatch."""
        resume = self._context.resume
        self.latest_step = step
        if self._sources or (resume is not None and step > resume.step):
            self.report_restore()
        self._release_prefetch()
        while self._checks and (resume is None or step != resume.step):
            self._checks[0]()
            del self._checks[0]  # only if it has passed, because the trainer may catch the error

    def warn_unrestored(self) -> None:
        """Log the saved entries that training continues without. Until now, another `restore` could have read them."""
        if self._unrestored:
            text = "in the checkpoint, but not in the state that was passed to restore, so not restored"
            self._warn([f"{named(sorted(self._unrestored))}: {text}"])
            self._unrestored = set()

    def start_at(self, step: int) -> None:
        """Note that the trainer has started from a lower step by itself, instead of from the round's checkpoint."""
        self._own_start = step
        self.report_restore()
        self._release_prefetch()

    def check_rollback(self, step: int) -> None:
        """Refuse to save a step below the resumed one, because the controller would discard the trainer's work.

        A trainer that has not restored this job's own checkpoint may go on, because it only repeats steps.
        """
        context = self._context
        resume = context.resume
        if resume is None or step >= resume.step:
            return
        if self._own_start is not None and step >= self._own_start:
            return
        other_ways = "to start over use another directory, to roll back set ckpt_step"
        if self._has_restored:
            why = f"the trainer has restored step {resume.step}, and now saves the lower step {step}"
            raise StateMismatch(resume.save, [f"{why}: count on from the step that restore returns; {other_ways}"])
        if resume.save.attempt_id != context.attempt_id:
            why = (
                f"the trainer has not called restore, and its step {step} would displace the checkpoint of the "
                "earlier job"
            )
            raise StateMismatch(resume.save, [f"{why}: call restore on every rank; {other_ways}"])

    @collection_paused()
    def flatten(self, state: Mapping[str, Any], rank: int) -> Flat:
        """Flatten a state for saving. Restored entries stay sharded, and the options' initial values are added."""
        if self._has_restored:  # the staging buffers are allocated next
            self._release_prefetch()
        sharded = ShardedState(state, self.wrappers)
        is_new_training = self._context.resume is None and not sharded.entries
        initial = self._initial.entry_for(state, is_new_training=is_new_training)
        # A rescue may save objects that only the dead rank had, such as a saver of the best model on rank 0. Without
        # this entry, the restore would replace them instead of updating them in place.
        if rank != self._context.rank and self._has_no_options and state.keys() - self.entries:
            initial = {INITIAL: self._initial.state_dict()}
        flat = sharded.flatten(rank, initial)
        if sharded.entries:  # Megatron's own reader needs whole pickles
            return flat
        return with_arrays_as_tensors(flat)
