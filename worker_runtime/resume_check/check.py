"""One round's part in the check: which records are kept, and when a repeated step is compared and reported.

The backward passes that follow a restore must be those that followed the save. So the check needs to know little about
a loop. The `StepCycle` reports where the steps end. A hand-written loop's step ends at `due`, at `save`, at the
boundary of `Round.update`, or at a backward pass that follows an update (`rank/script_calls.py`).

Only the round that has saved a checkpoint records its next steps, because two resumes could be wrong in the same way.
The same records show whether the loss is finite (`losses.py`).
A rank imports this module before it has torch.
"""

import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from functools import cache, wraps
from pathlib import Path
from threading import get_ident, main_thread
from time import monotonic, sleep
from typing import TYPE_CHECKING, Any, ClassVar, Concatenate, NamedTuple

from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from ...protocol.arguments import arguments_of, digest_of
from ...protocol.checkpoints import SaveId
from ...protocol.divergence import LossReport
from ...protocol.host.text import clean, shortened
from ...protocol.messages.agent_rank import Enter
from ...protocol.optional.switches import RESUME_CHECK
from ...protocol.reports.resume_check import STEPS_COMPARED, Comparison, Evidence, ResumeCheck
from ...protocol.run_files.editions import edition_of_process
from ...protocol.settings import Settings
from ..collectives.devices import await_queued_work
from .comparing import StepComparison, compare, has_same_batch, is_evidence, weigh
from .losses import LossWatch
from .records import POLL_S, Conditions, Defer, Entry, Kind, RecordFile, native_id
from .setup_files import SETUP_FILES

if TYPE_CHECKING:
    from .recorder import Draft, Recorder


TEXT_LIMIT = 1000
PATHS_REPORTED = 8
PATH_LIMIT = 200
STEPS_REPORTED = 4
"""The length of `Evidence.recorded_steps`."""


class Doubt(NamedTuple):
    """A change of the training state that a resume lacks; see `doubt` and the next fields of `ResumeCheck`."""

    text: str
    refusal: str | None = None
    is_lasting: bool = False


class _Followed(NamedTuple):
    """A checkpoint of this round whose records are not complete yet."""

    checkpoint: SaveId
    kind: Kind
    drafts: "list[Draft]"
    state: dict[str, int]


def _guarded[**P](method: "Callable[Concatenate[RoundCheck, P], None]") -> "Callable[Concatenate[RoundCheck, P], None]":
    """Run a method only in the main thread of a running round. Doubts are reported even once the check is off."""

    @wraps(method)
    def guarded(check: "RoundCheck", /, *args: P.args, **kwargs: P.kwargs) -> None:
        if not check.is_open or get_ident() != main_thread().ident:
            return
        with RESUME_CHECK:
            if RESUME_CHECK.has_failed:
                check.stop_recording()
            method(check, *args, **kwargs)

    return guarded


class RoundCheck:
    """Records the steps of one round on one rank. Before `open` and after `close`, the other methods do nothing."""

    current: ClassVar["RoundCheck"]

    def __init__(self) -> None:
        self.is_open = False
        self.is_in_trial = False
        """The backward passes belong to no step, because a framework will undo them."""
        self.is_after_training = False
        """A training has ended in this round, and no other has begun."""
        self.has_external_loader = False
        """See `ResumeCheck`."""
        self.has_new_rates = False
        """The load has replaced the checkpoint's learning rates with the configured ones."""
        self._file: RecordFile | None = None
        self._recorder: Recorder | None = None
        self._hooks = ExitStack()
        self._is_frozen = False
        self._followed: list[_Followed] = []
        self._after_boundary: dict[int, Draft] = {}
        """The step that a rescue would save, with the draft of the next one."""
        self._state: dict[int, dict[str, int]] = {}
        """The step that is being saved, with its `Entry.state`."""
        self._stored_early: Draft | None = None
        """The latest draft that was stored before the end of its step."""
        self._entry: Entry | None = None
        self._report: ResumeCheck | None = None
        """The latest report, or a blank one before the first step. None in a round that does not resume."""
        self._doubts: list[Callable[[], Doubt | None]] = []
        self._known: StepComparison | None = None
        self._evidence = Evidence()
        self._weighed_steps = 0
        """How many repeated steps have ended and are part of `_evidence`."""
        self._changed_files: list[str] | None = None
        """None until the first repeated step is weighed."""
        self._volatile_files: list[str] = []
        self.hold: Callable[[], None] = lambda: None
        """Waits until the controller has accepted the resume. Raises `RoundInterrupted` if it ends the round."""

    @RESUME_CHECK.tolerant()
    def open(
        self,
        enter: Enter,
        settings: Callable[[], Settings],
        send: Callable[[ResumeCheck | LossReport], None],
        defer: Defer = lambda root, name, content: None,
    ) -> None:
        """Become the check of this process. See `RecordFile` for `settings` and `defer`."""
        self._enter = enter
        self._send = send
        edition = edition_of_process()
        self._edition = 0 if edition is None else edition.id
        self._losses = LossWatch(enter, send)
        self.is_open = True
        RoundCheck.current = self
        self._open_records(settings, defer)

    @RESUME_CHECK.local()
    def _open_records(self, settings: Callable[[], Settings], defer: Defer) -> None:
        SETUP_FILES.watch()
        _hash_program()  # now, because the script may change its arguments or its directory
        with suppress(RuntimeError):  # the process cannot start a thread
            self._file = RecordFile(self._enter, settings, defer)

    @RESUME_CHECK.tolerant()
    def close(self) -> None:
        """Store the remaining records, and drop all references to the trainer."""
        self._store_followed()
        self._poll_losses()
        self.is_open = False
        self.stop_recording()
        self._hooks.close()
        self._doubts = []
        self.hold = lambda: None
        SETUP_FILES.is_in_setup = True  # of the next resilient function
        if self._file is not None:
            self._file.close()
            self._file = None

    def stop_recording(self) -> None:
        """Forget the steps. The optimizers' hook stays, because torch may be iterating over its hooks right now."""
        self._recorder = None
        self._followed = []
        self._after_boundary = {}

    # ---- losses that are not finite -------------------------------------------------------------------------------

    @_guarded
    def _poll_losses(self) -> None:
        self._losses.poll()

    @RESUME_CHECK.tolerant()
    def finish_deletions(self, pause: Callable[..., AbstractContextManager[object]], timeout_s: float) -> None:
        """Complete the postponed deletions, because the training has ended. pause: `Round.pause`."""
        if not self.is_open:
            return
        self._losses.end_training()
        if self._losses.deletions.is_running:
            with pause(max=2 * timeout_s):
                self._losses.deletions.wait(timeout_s)

    @_guarded
    def delete_after_next_loss(self, step: int, delete: Callable[[], None]) -> None:
        """Call `delete` in a thread once a finite loss follows the checkpoint of `step`, or the training has ended."""
        self._losses.postpone(step, delete)

    def latest_loss(self) -> LossReport | None:
        """Return whether this rank's loss is finite, or None if that is unknown."""
        if not self.is_open or RESUME_CHECK.has_failed:
            return None
        self._poll_losses()
        return self._losses.latest

    @_guarded
    def inherit_divergence(self, find: Callable[[], int | None]) -> None:
        """Set `LossWatch.find_earlier`."""
        self._losses.find_earlier = find

    # ---- the steps ------------------------------------------------------------------------------------------------

    @_guarded
    def begin(self, step: int, checkpoint: SaveId | None) -> None:
        """Note that the training continues after `step`. checkpoint: the restored one, if this job's ranks know it."""
        from .recorder import Recorder  # the trainer has imported torch by now

        self.is_after_training = False
        self.stop_recording()
        self._hooks.close()
        SETUP_FILES.end_setup()
        if self._report is None and (step or checkpoint):
            self._report = ResumeCheck(self._enter.round, step, is_final=False)
            self._evidence = Evidence(is_final=False)
            if checkpoint is not None and self._file is not None:
                self._entry = self._comparable(self._file.find(checkpoint))
        elif self._report is not None and self._weighed_steps:  # the trainer goes back by itself
            self._entry = None
        if not RESUME_CHECK.has_failed:
            self._recorder = Recorder(step + 1, self._note_update, self._store_first_loss)
            self._hooks.callback(self._recorder.close)

    def _comparable(self, entry: Entry | None) -> Entry | None:
        """Leave out the steps that had other rates on purpose. Within an edition, new rates would be lost state."""
        if entry is None or not self.has_new_rates:
            return entry
        if self._is_of_edition(entry):
            return entry
        return replace(entry, steps=[])

    def _is_of_edition(self, entry: Entry) -> bool:
        return bool(self._edition) and entry.conditions.edition == self._edition

    @_guarded
    def note_batch(self, batch: object) -> None:
        """Note a batch that the running step will train on."""
        if self._recorder is not None and not self._is_frozen:
            self._recorder.note_batch(batch)

    @_guarded
    def note_taken(self, source: int, batch: object) -> None:
        """Note a batch that the running step has taken from an external loader's iterator with the number `source`."""
        if self._recorder is not None and not self._is_frozen:
            self._recorder.note_taken(source, batch)

    @property
    def is_in_rerun(self) -> bool:
        """Whether the running step is being run again, on the same batches."""
        return self._recorder is not None and self._recorder.draft.is_rerun

    @RESUME_CHECK.local()
    def note_loaded(self, batch: object) -> None:
        """Note a batch that a DataLoader has yielded in the main thread."""
        if self._recorder is not None:
            self._recorder.loaded = batch

    def take_loaded(self) -> object:
        """Undo `note_loaded` for a batch that was read ahead. Return that batch, or None if there is none."""
        if self._recorder is None:
            return None
        batch = self._recorder.loaded
        self._recorder.loaded = None
        return batch

    @_guarded
    def note_backward(self, roots: Sequence[Any]) -> None:
        """Note that a backward pass begins at these tensors."""
        recorder = self._recorder
        if recorder is None or self._is_frozen or self.is_in_trial:
            return
        recorder.note_backward(roots)

    @_guarded
    def _note_update(self, optimizer: Any) -> None:
        if self._recorder is not None:
            self._recorder.note_update(optimizer)
            self._store_first_loss()
            self._losses.poll()

    @_guarded
    def note_first_run(self) -> None:
        """Note that the next backward passes may be rerun."""
        if self._recorder is not None:
            self._recorder.draft.settled = self._recorder.draft.passes

    @_guarded
    def note_rerun(self) -> None:
        """Forget the step's losses, which may have been corrupt, because it runs again."""
        if self._recorder is not None:
            draft = self._recorder.draft
            del draft.record.losses[draft.settled :]
            del draft.copies[draft.settled :]
            draft.passes = draft.settled
            draft.is_rerun = True
            self._withdraw_losses(draft)

    @_guarded
    def forget_losses(self) -> None:
        """Forget all losses of the running step, because the GPU that has computed them has failed."""
        if self._recorder is not None:
            self._recorder.draft.record.losses.clear()
            self._recorder.draft.copies = []
            self._withdraw_losses(self._recorder.draft)

    @_guarded
    def finish_record(self, step: int) -> None:
        """Compare the step if it is repeated, and begin the next record. Further calls for the step do no harm."""
        self._losses.poll()
        recorder = self._recorder
        if recorder is not None and recorder.draft.has_begun:
            self._compare(recorder, recorder.draft)
            self._weighed_steps += 1
            self._losses.add(step, recorder.draft)
            recorder.begin_step(step + 1)
            self._store_followed()
            self._follow_on(recorder.draft)
            return
        self._losses.add_unseen(step)
        if recorder is not None:
            recorder.end_blank_step(step)
        can_compare = recorder is not None and self._entry is not None and bool(self._entry.steps)
        if self._report is None or step <= self._report.resumed_step:
            return
        if not can_compare:
            self.conclude()
        elif not self._evidence.is_final:  # no step may be recorded again, and retention waits for the evidence
            self._evidence = replace(self._evidence, is_final=True)
            self._send_report(self._report)

    @_guarded
    def end_updated_step(self) -> None:
        """End the running step if an optimizer has stepped in it."""
        recorder = self._recorder
        if recorder is not None and recorder.draft.record.rates and not self._is_frozen:
            self.finish_record(recorder.draft.step)

    @RESUME_CHECK.local(default=False)
    def has_ended(self, step: int) -> bool:
        """Return whether `step` has ended, and nothing has been recorded since."""
        recorder = self._recorder
        return recorder is not None and recorder.draft.step == step + 1 and not recorder.draft.has_begun

    @property
    def resumed_step(self) -> int | None:
        if self._report is None:
            return None
        return self._report.resumed_step

    # ---- keeping records ------------------------------------------------------------------------------------------

    def note_state(self, step: int, hashes: dict[str, int]) -> None:
        """Set `Entry.state` for the checkpoints of `step`, before they are saved."""
        self._state = {step: hashes}

    @property
    def saved_state(self) -> dict[str, int]:
        """The `Entry.state` of the restored checkpoint; empty if it has no record."""
        if self._entry is None:
            return {}
        return self._entry.state

    @RESUME_CHECK.tolerant()
    def note_checkpoint(self, checkpoint: SaveId, kind: Kind) -> None:
        """Like `follow_checkpoint`, for a framework's own checkpoint, which may precede the boundary of its step."""
        if not self.has_ended(checkpoint.step):
            self.finish_record(checkpoint.step)
        self.follow_checkpoint(checkpoint, kind)

    @_guarded
    def follow_checkpoint(self, checkpoint: SaveId, kind: Kind) -> None:
        """Keep the next steps' records for a checkpoint of the step that has just ended."""
        self._losses.poll()  # the copy has waited for the GPU, and retention must learn of a NaN before the commit
        if kind != "standby":
            self._losses.note_saved(checkpoint.step)
        if self._recorder is not None:
            # A trainer without backward passes never completes a record.
            waiting = [followed for followed in self._followed if followed.drafts[0].has_begun]
            newest = _Followed(checkpoint, kind, [self._recorder.draft], self._state.get(checkpoint.step, {}))
            self._followed = [*waiting, newest]
            if newest.state:  # the hashes are of use without a step, and must replace those of an earlier save
                self._store([newest])

    @_guarded
    def follow_boundary(self, step: int) -> None:
        """Keep the next step's record for a rescue of `step`, which has just ended."""
        self._losses.poll()  # the step's loss may have arrived during the snapshot
        if self._recorder is not None:
            self._after_boundary = {step: self._recorder.draft}

    @_guarded
    def note_rescue(self, step: int) -> None:
        """Keep the interrupted step's record for the rescue of `step`, which is -1 if there is none."""
        if self._recorder is not None:  # the script may have failed because of that step's loss
            self._losses.add(self._recorder.draft.step, self._recorder.draft)
        if step in self._after_boundary:
            checkpoint = SaveId(step, self._enter.attempt_id, self._enter.round)
            self._followed.append(_Followed(checkpoint, "durable", [self._after_boundary.pop(step)], {}))
        self._store_followed()

    @_guarded
    def end_training(self) -> None:
        """Add no further step to the checkpoints so far. A later pass, as of a linear probe, would not be repeated."""
        self.is_after_training = True
        self._losses.end_training()
        self._stop_following()

    @_guarded
    def note_skipped_step(self) -> None:
        """Keep the next step from passing for the one that the trainer leaves out, now and after a later resume."""
        self._entry = None
        self._stop_following()

    def _stop_following(self) -> None:
        self._store_followed()
        self._followed = []
        self._after_boundary = {}

    @RESUME_CHECK.local()
    def freeze(self, wait_s: float = 0.0) -> None:
        """Take no further loss after `wait_s`, because an aborted collective yields garbage. For any thread."""
        recorder = self._recorder
        deadline = monotonic() + wait_s
        while recorder is not None and not self._is_frozen and recorder.draft.is_pending and monotonic() < deadline:
            sleep(POLL_S)
        self._is_frozen = True
        if recorder is not None:
            recorder.draft.freeze()
        if self.is_open:
            self._losses.freeze()
        for draft in self._after_boundary.copy().values():
            draft.freeze()
        for followed in self._followed:
            for draft in followed.drafts:
                draft.freeze()

    def _store_first_loss(self) -> None:
        """Store the first loss after a standby checkpoint at once, because the rank may die within that step."""
        if self._recorder is None or not self._followed:
            return
        draft = self._recorder.draft
        newest = self._followed[-1]
        if newest.kind != "standby" or newest.drafts[0] is not draft:
            return
        if draft is not self._stored_early and draft.losses():
            self._stored_early = draft
            self._store([newest])

    def _withdraw_losses(self, draft: "Draft") -> None:
        """Replace what `_store_first_loss` has stored of a draft that has forgotten losses."""
        if draft is self._stored_early:
            self._store_followed()
            self._stored_early = None

    @_guarded
    def _store_followed(self) -> None:
        self._store(self._followed)

    def _store(self, checkpoints: Sequence[_Followed]) -> None:
        if self._file is None or self._recorder is None:
            return
        entries: list[Entry] = []
        for checkpoint, kind, drafts, state in checkpoints:
            steps = [draft.read() for draft in drafts if draft.has_begun or draft is self._stored_early]
            # A framework's checkpoint must not inherit the records of one that it has replaced.
            files = dict(drafts[0].files)
            if steps or state or files or checkpoint == native_id(checkpoint.step):
                entries.append(Entry(checkpoint, kind, self._conditions(self._recorder), steps, state, files))
        if entries:
            self._file.add(entries)

    def _follow_on(self, draft: "Draft") -> None:
        """Add the next step to the checkpoints that need it, and forget those whose records are complete."""
        unfinished: list[_Followed] = []
        for followed in self._followed:
            if len(followed.drafts) < STEPS_COMPARED:
                followed.drafts.append(draft)
            elif not any(earlier.is_pending for earlier in followed.drafts):
                continue
            unfinished.append(followed)
        self._followed = unfinished

    def _conditions(self, recorder: "Recorder") -> Conditions:
        enter = self._enter
        skipped = tuple((each.first, each.last) for each in enter.skip_ranges)
        return Conditions(
            enter.world_size, enter.original_attempt_id, *_hash_program(), *recorder.kernels(), self._edition, skipped
        )

    # ---- a resume that may be proven wrong ------------------------------------------------------------------------

    def before_save(self) -> None:
        """Wait for the controller's decision if a repeated step has given adverse evidence. For the main thread."""
        self._weigh_updated_step()
        if self._evidence.is_adverse and get_ident() == main_thread().ident:
            self.hold()

    @_guarded
    def _weigh_updated_step(self) -> None:
        """A framework may save a step before its boundary."""
        recorder = self._recorder
        if self._report is None or self._evidence.is_final or recorder is None or not recorder.draft.record.rates:
            return
        self._weigh(recorder, recorder.draft, has_ended=False)
        if self._evidence.is_adverse:
            self._report_step(self._report, recorder, recorder.draft)
        else:
            self._send_report(self._report)

    @property
    def inexact_step(self) -> int | None:
        """The resumed step if its checkpoint must stay, because the resume differs or has a reason to."""
        evidence = self._evidence
        if self._report is not None and replace(self._report, evidence=evidence).differs_much:
            return self.resumed_step
        if not evidence.is_final and (self._changed_files or any(doubt.refusal for doubt in self.doubts())):
            return self.resumed_step
        return None

    def _weigh(self, recorder: "Recorder", draft: "Draft", *, has_ended: bool) -> None:
        """Add a repeated step to the evidence."""
        entry = self._entry
        index = self._weighed_steps
        conditions = self._conditions(recorder)
        is_recorded = entry is not None and index < len(entry.steps) and draft.step not in self._enter.doubted
        if entry is None or not is_recorded or not is_evidence(entry, conditions):
            self._evidence = replace(self._evidence, is_final=True)
            return
        if draft.is_pending and not self._is_frozen:
            await_queued_work()
        found = weigh(entry, index, draft.read(), conditions)
        is_known_other = self._known is not None and self._known.comparison <= Comparison.OTHER_BATCH
        if self._evidence.has_other_inputs or is_known_other:
            found = replace(found, has_other_inputs=True)
        if found.is_adverse:
            found = replace(found, recorded_steps=self._recorded_steps(entry, conditions))
        is_final = found.is_adverse or (has_ended and index + 1 == len(entry.steps))
        self._evidence = replace(found, step=draft.step, count=index + 1, is_final=is_final)

    def _recorded_steps(self, resumed: Entry, conditions: Conditions) -> tuple[int, ...]:
        """Return `Evidence.recorded_steps`."""
        entries = () if self._file is None else self._file.earlier
        others = (entry for entry in entries if entry.kind == "durable" and entry.checkpoint != resumed.checkpoint)
        comparable = (entry for entry in others if is_evidence(entry, conditions) and entry.steps[0].rates)
        steps = {entry.checkpoint.step for entry in comparable if entry.checkpoint.step <= resumed.checkpoint.step}
        return tuple(sorted(steps)[-STEPS_REPORTED:])

    # ---- reporting ------------------------------------------------------------------------------------------------

    @_guarded
    def note_doubt(self, find: Callable[[], Doubt | None]) -> None:
        """Add a doubt about this round's resume. `find` is called for each report, and returns None to withdraw it."""
        self._doubts.append(find)
        if self._report is None and self._enter.resume is None:  # the round starts over
            self._send_with_doubt(ResumeCheck(self._enter.round, 0))
        elif self._report is not None and self._report.is_final:
            self._send_report(self._report)

    @RESUME_CHECK.tolerant()
    def note_inexact(self, detail: str, comparison: Comparison = Comparison.OTHER_BATCH) -> None:
        """Note that this round's resume is not exact, whatever its first steps show. For any thread."""
        if not self.is_open or self._known is not None:
            return
        self._known = StepComparison(comparison, _for_log(detail))
        if self._report is not None and self._report.is_final:
            self._send_report(self._report)

    @RESUME_CHECK.tolerant()
    def note_dropped_state(self, step: int, objects: str) -> None:
        """Report at once that the resume from `step` is not exact, because not every trainer's steps are compared."""
        if not self.is_open:
            return
        self._known = StepComparison(Comparison.DROPPED_STATE, _for_log(objects))
        if self._report is not None:
            self._send_report(self._report)
            return
        self._evidence = Evidence(is_final=False)  # `begin` has yet to find the records
        self._send_with_doubt(ResumeCheck(self._enter.round, step, **self._known._asdict()))

    @_guarded
    def note_other_state(self, detail: str) -> None:
        """Report at once that the restored state differs from `saved_state`, because the first step may fail of it."""
        if self._report is not None:
            self._known = StepComparison(Comparison.OTHER_STATE, detail)
            self._send_report(self._report)

    @_guarded
    def note_unconfirmed(self, why: str) -> None:
        """Set `ResumeCheck.unconfirmed`, before the first step ends."""
        if self._report is not None:
            self._report = replace(self._report, unconfirmed=why)

    @_guarded
    def conclude(self) -> None:
        """Send the last report, because no further step will be compared."""
        self._losses.poll()
        if self._recorder is not None and self._recorder.draft.record.rates:
            self._compare(self._recorder, self._recorder.draft)
        if self._report is not None and not (self._report.is_final and self._evidence.is_final):
            self._evidence = replace(self._evidence, is_final=True)
            self._send_report(replace(self._report, is_final=True))

    def _compare(self, recorder: "Recorder", draft: "Draft") -> None:
        """Add a step that has ended to the evidence and to the report."""
        if self._report is None or (self._report.is_final and self._evidence.is_final):
            return
        if not self._evidence.is_final:
            self._weigh(recorder, draft, has_ended=True)
        self._report_step(self._report, recorder, draft)

    def _report_step(self, report: ResumeCheck, recorder: "Recorder", draft: "Draft") -> None:
        if report.is_final:
            self._send_report(report)
            return
        entry = self._entry
        if draft.step in self._enter.doubted:  # its earlier result was rejected
            entry = None
        if entry is not None and draft.is_pending and not self._is_frozen:
            await_queued_work()
        record = draft.read()
        result = compare(entry, report.count, record, self._conditions(recorder))
        if result.doubt:
            self._doubts.append(lambda: Doubt(result.doubt))
        if entry is not None and result.comparison is not Comparison.NO_RECORD:
            if self.has_external_loader and has_same_batch(entry.steps[report.count], record):
                report = replace(report, has_same_batch=True)
            count = report.count + 1
            is_final = result.comparison.differs or count >= len(entry.steps)
            report = replace(report, step=draft.step, count=count, is_final=is_final, **result._asdict())
        elif report.count:  # the first step's result stands
            report = replace(report, is_final=True)
        else:
            report = replace(report, step=draft.step, is_final=True, detail=result.detail)
        self._send_report(replace(report, has_external_loader=self.has_external_loader))

    def _send_report(self, report: ResumeCheck) -> None:
        if self._known is not None and self._known.comparison > report.comparison:
            report = replace(report, is_final=True, **self._known._asdict())
        self._report = report
        self._send_with_doubt(report)

    def doubts(self) -> list[Doubt]:
        """Return the doubts about this round's resume that have not been withdrawn."""
        doubts: list[Doubt] = []
        for find in self._doubts:
            with suppress(Exception):  # it reads the trainer's objects
                doubts += filter(None, [find()])
        return doubts

    def _send_with_doubt(self, report: ResumeCheck) -> None:
        entry = self._entry
        # The checkpoint of a stop has no recorded step, so only these checksums can show an edit before the requeue.
        if self._changed_files is None and entry is not None and self._is_of_edition(entry):
            self._changed_files, self._volatile_files = SETUP_FILES.compare(entry.files)
        doubts = self.doubts()
        doubt = max(doubts, key=lambda doubt: (doubt.refusal is not None, doubt.is_lasting), default=Doubt(""))
        report = replace(
            report,
            is_doubt_lasting=any(each.is_lasting for each in doubts),
            evidence=self._evidence,
            changed_files=_for_report(self._changed_files or []),
            volatile_files=_for_report(self._volatile_files),
        )
        self._send(replace(report, doubt=_for_log(doubt.text), refusal=_for_log(doubt.refusal or "")))


RoundCheck.current = RoundCheck()


def current_check() -> RoundCheck:
    """Return the check of the running round. Outside a supervised round, it does nothing."""
    return RoundCheck.current


@cache
def _hash_program() -> tuple[int, int]:
    """Hash the script and its arguments once, because a process keeps running the code that it has loaded."""
    source = b""
    with suppress(OSError, IndexError):
        if Path(sys.argv[0]).is_file():
            source = Path(sys.argv[0]).read_bytes()
    return xxh3_64_intdigest(source), int(digest_of(arguments_of(sys.argv[1:])), 16)


def _for_report(paths: list[str]) -> tuple[str, ...]:
    """Shorten paths at their beginning, because the end names the file."""
    return tuple(clean(path)[-PATH_LIMIT:] for path in paths[:PATHS_REPORTED])


def _for_log(text: str) -> str:
    return shortened(clean(text), TEXT_LIMIT)
