"""Follows a checkpoint that was copied before its step's code had ended, and notices a resume that skips a change.

See `skipped_changes.py` for what is stored. If the rest of the step is cut short, its changes are unknown. The evidence
is then what has changed so far, and what the same code has changed each time before.
"""

from collections import Counter
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from ...checkpoint_io.restore.outages import patiently
from ...protocol.checkpoints import SaveId
from ...protocol.host.notes import Warn
from ...protocol.messages.agent_rank import Enter
from ...protocol.optional.switches import STATE_SEARCH
from ..resume_check.lost_changes import LostChange, describe_outcome
from .own_checkpoints import SAVE_LAST
from .skipped_changes import WHOLE, Change, ChangesFile, Hashes

CHANGES_OF_A_KIND = 8
"""How many entries of each kind are listed for one checkpoint."""
_NOT_SEARCHED = LostChange(
    "the resume may skip changes that follow the trainer's save, because perdure's search for them has failed",
    "To continue, report that error",
    is_lasting=True,
)
_STOP_LAST = "call should_stop last in the loop, or use round.steps"
_NEVER_UNDONE = ("random", "schedule")
"""Other entries may change only for a while, as weights do that are swapped in for an evaluation."""


class _Copy(Struct):
    """The state at a call of `due` or `save`.

    is_stored: a checkpoint holds it.
    is_running: the rest of the iteration is running or, with `is_after_loop`, the code after the loop.
    latest: the state when it was last compared with `hashes`.
    """

    step: int
    hashes: Hashes
    is_stored: bool
    is_running: bool
    is_after_loop: bool = False
    changes: dict[str, Change] = {}
    is_listed: bool = False
    latest: Hashes = {}


class EarlyCopies:
    """The early copies of one round. `hashes` reads the present state, and `warn` logs a warning.

    See `SaveOrders` for `directory_of`.
    """

    def __init__(
        self,
        enter: Enter,
        hashes: Callable[[Collection[str]], Hashes],
        warn: Warn,
        directory_of: Callable[[int], str | None],
    ) -> None:
        self._enter = enter
        self._read_hashes = hashes
        self._whole: set[str] = set()
        """The entries whose tensors are hashed in full, because their sample has missed a write."""
        self._warn = warn
        self._directory_of = directory_of
        self._copy: _Copy | None = None
        self._usual: dict[bool, set[str]] = {}
        """The entries that have changed each time, by `is_after_loop`."""
        self._resumed: list[Change] = []
        self._is_resume_checked = False
        self._own_files = {enter.settings.save: self._file(enter.rank, None)}
        """By directory, of which there are several if an operator changes `save`."""
        if (resume := enter.resume) is not None:
            file = self._file(enter.rank % resume.world_size, resume.directory)
            try:
                self._resumed = patiently(partial(file.changes_after, resume.save), enter.settings.save_timeout)
            except (OSError, ValueError) as error:
                is_lasting = isinstance(error, PermissionError | ValueError)
                if not is_lasting and enter.settings.inexact_data != "allow":
                    raise  # the storage may recover for the next round
                problem = f"{file.path} may list changes that the checkpoint lacks, and is unusable: {error}"
                self._note_lost(problem, "Repair that")

    def _hashes(self) -> Hashes:
        return self._read_hashes(self._whole)

    def _file(self, rank: int, directory: str | None) -> ChangesFile:
        directory = directory or self._enter.settings.save or self._enter.settings.non_persistent_local_ckpt_dir
        return ChangesFile(str(directory), self._enter.function, rank)

    # ---- in the run that saves ------------------------------------------------------------------------------------

    @STATE_SEARCH.local()
    def begin(self, step: int, *, is_stored: bool, is_running: bool) -> None:
        if self._copy is None or not self._copy.is_stored or step != self._copy.step:
            self._copy = _Copy(step, self._hashes(), is_stored, is_running)
            self._list(self._copy)

    @STATE_SEARCH.local()
    def list_skipped(self, step: int, names: Collection[str]) -> None:
        """Note that a checkpoint lacks the changes to `names`, because the trainer leaves before it makes them."""
        if not names:
            return
        copy = _Copy(step, self._hashes(), is_stored=True, is_running=False)
        copy.changes = _with_changes(copy, names)
        self._list(copy)
        if change := next(iter(copy.changes.values()), None):
            outcome = describe_outcome(self._enter.settings)
            problem = f"the trainer changes {change} after should_stop, which this stop skips"
            self._warn(f"{problem}, so its resume {outcome}: {_STOP_LAST}")

    @STATE_SEARCH.local()
    def note_place(self, has_left_loop: bool) -> None:
        """The trainer has reached the head of the loop, or has left the loop."""
        copy = self._copy
        if copy is None:
            return
        was_running = copy.is_running
        if was_running and not (has_left_loop and copy.is_after_loop):
            changed = self._changed(copy)
            usual = {name for name in changed if not copy.is_after_loop or copy.hashes[name][0] in _NEVER_UNDONE}
            self._usual[copy.is_after_loop] = self._usual.get(copy.is_after_loop, usual) & usual
            copy.changes = _with_changes(copy, changed)
        copy.is_running = has_left_loop
        copy.is_after_loop = has_left_loop or copy.is_after_loop
        if was_running or has_left_loop:
            self._list(copy)

    @STATE_SEARCH.local()
    def end(self) -> None:
        """The trainer stops or has finished, so later changes are not part of a step."""
        self._retry_listing()
        copy = self._copy
        self._copy = None
        if copy is not None and copy.is_running and copy.is_stored and not copy.is_after_loop:
            copy.changes = _with_changes(copy, self._changed(copy))
            self._list(copy)

    @STATE_SEARCH.local()
    def cut_short(self, *, is_stored: bool) -> None:
        """The round has failed. is_stored: a rescue holds the state of a deferred `save`."""
        self._retry_listing()
        copy = self._copy
        if copy is not None and copy.is_running and (copy.is_stored or is_stored):
            changed = [name for name in self._changed(copy) if copy.hashes[name][0] in _NEVER_UNDONE]
            copy.is_stored, copy.changes, self._copy = True, _with_changes(copy, changed), None
            self._list(copy)

    @STATE_SEARCH.local()
    def note_update(self) -> None:
        self._retry_listing()
        copy = self._copy
        self._copy = None
        if copy is None or not (copy.is_listed or copy.changes):
            return
        now = self._hashes()
        copy.is_running = False
        if usual := self._usual.get(False):  # a change that is undone by now does no harm
            usual -= {name for name in usual if now.get(name) == copy.hashes.get(name)}
        if not copy.is_listed:
            return
        for name in copy.changes.keys() & now.keys():
            copy.changes[name].expected = now[name][1]
            copy.changes[name].changes_again = now[name] != copy.latest.get(name)
        copy.changes = {name: each for name, each in copy.changes.items() if each.expected != each.saved}
        self._list(copy)
        if change := next((each for each in copy.changes.values() if not each.is_after_loop), None):
            outcome = describe_outcome(self._enter.settings)
            self._warn(f"the trainer changes {change} after its save; a resume that skips this {outcome}: {SAVE_LAST}")

    def _changed(self, copy: _Copy) -> list[str]:
        copy.latest = self._hashes()
        changed = [name for name, then in copy.hashes.items() if copy.latest.get(name) != then]
        written = {name for name in changed if copy.hashes[name][0] == "version"}
        self._whole.update(name for name in written if name.removesuffix(WHOLE) not in changed)
        return [name for name in changed if name not in written]

    def _list(self, copy: _Copy) -> None:
        changes = _with_changes(copy, sorted(self._usual.get(copy.is_after_loop, ())) if copy.is_running else ())
        if not copy.is_stored or not (changes or copy.is_listed):
            return
        enter = self._enter
        copy.is_listed = bool(changes)
        directory = self._directory_of(copy.step) or enter.settings.save
        file = self._own_files.setdefault(directory, self._file(enter.rank, directory))
        try:
            file.write(SaveId(copy.step, enter.attempt_id, enter.round), list(changes.values()))
        except (OSError, ValueError) as error:
            self._warn(f"cannot list the changes that follow a save in {file.path}, retrying: {error}")

    def _retry_listing(self) -> None:
        for file in self._own_files.values():
            with suppress(OSError, ValueError):  # `_list` has logged the failure
                file.flush()

    # ---- in the run that resumes ----------------------------------------------------------------------------------

    def check_resume(self, *, has_loader: bool, has_returned: bool = False) -> None:
        """Note a change that the trainer has skipped, before an update or after the return. Raises StateMismatch."""
        resume = self._enter.resume
        if resume is None or self._is_resume_checked:
            return
        self._is_resume_checked = True
        self._find_skipped(has_loader=has_loader, has_returned=has_returned)
        if STATE_SEARCH.has_failed:
            _NOT_SEARCHED.note(self._enter.settings, resume.save)

    @STATE_SEARCH.tolerant()
    def _find_skipped(self, *, has_loader: bool, has_returned: bool) -> None:
        enter = self._enter
        resume = self._enter.resume
        if resume is None or not self._resumed:
            return
        is_same_job = resume.save.attempt_id >= enter.original_attempt_id
        if has_returned:  # another job may only evaluate the checkpoint, and no step draws random numbers any more
            self._resumed = [each for each in self._resumed if is_same_job and each.kind == "tensor"]
        # Another launch may have other options. With a loader, it is known to run the code after its inner loop.
        is_comparable = resume.world_size == enter.world_size and (is_same_job or not has_loader)
        self._whole.update(change.name for change in self._resumed)
        now: Hashes = self._hashes() if self._resumed else {}
        for change in self._resumed:
            if change.name in now and change.is_skipped(now[change.name][1], is_comparable=is_comparable):
                place = "the inner loop that saved it" if change.is_after_loop else "saving it"
                fix = "save after that code, or use round.steps" if change.is_after_loop else SAVE_LAST
                problem = f"the trainer changes {change} after {place}, and the resume skips that"
                self._note_lost(problem, f"For later checkpoints, {fix}. Choose another checkpoint with ckpt_step")
                break
        self._resumed = []

    def _note_lost(self, problem: str, fix: str) -> None:
        resume = self._enter.resume
        settings = self._enter.settings
        assert resume is not None
        if settings.inexact_data == "resize" and resume.world_size != self._enter.world_size:
            settings = replace(settings, inexact_data="allow")
        LostChange(problem, fix).note(settings, resume.save)
        self._warn(f"restore: {problem}")


def _with_changes(copy: _Copy, names: Collection[str]) -> dict[str, Change]:
    changes = dict(copy.changes)
    counts = Counter[str]()
    for name in names:
        if name in copy.hashes and name not in changes:
            kind, saved = copy.hashes[name]
            counts[kind] += 1
            if counts[kind] <= CHANGES_OF_A_KIND:
                changes[name] = Change(name, kind, saved, is_after_loop=copy.is_after_loop)
    return changes
