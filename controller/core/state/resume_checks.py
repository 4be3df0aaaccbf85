"""The ranks' comparisons of a resume, and what the job keeps of them; see `policies/results/resume_checks.py`."""

from collections import Counter
from dataclasses import dataclass, field

import msgspec

from ....protocol.checkpoints import SaveId
from ....protocol.exactness import Exactness, ResumeResult, SuspectLosses
from ....protocol.reports.resume_check import STEPS_COMPARED, Comparison, ResumeCheck
from ....protocol.training import TrainingRecord


class RoundResume(msgspec.Struct):
    """The comparisons of one round. A report takes constant time, whatever the world size."""

    is_open: bool = False
    """Whether the round has resumed, and its result is still to be decided."""
    reuses_processes: bool = False
    result: ResumeResult | None = None
    checks: dict[int, ResumeCheck] = {}
    """The latest report of each rank."""
    finished: set[int] = set()
    """The ranks that compare no further step."""
    decisive: tuple[int, ResumeCheck] | None = None
    """The report that describes the resume best, with its rank."""
    has_doubt: bool = False
    has_lasting_doubt: bool = False
    equal_steps: int = 0
    """The most steps after which a rank's loss has agreed with its record."""
    has_close_loss: bool = False
    """Whether a loss was only close. That clears no doubt, because a lost hook may change the loss by less."""
    adverse_count: int | None = None
    """The fewest steps after which a rank has had adverse evidence."""
    examined: dict[int, set[int]] = {}
    """By a number of steps, the ranks that have no more evidence to give on that many."""
    examining: set[int] = set()
    """The ranks that have announced evidence on a further step."""
    is_accepted: bool = False
    """Whether the round trains on in spite of adverse evidence. The ranks that have it wait for this."""
    has_held_retention: bool = False
    """Whether retention is due once no evidence is outstanding."""

    def note(self, rank: int, check: ResumeCheck) -> None:
        if self.checks.get(rank) == check:
            return
        self.checks[rank] = check
        self._note_evidence(rank, check)
        if check.is_final:
            self.finished.add(rank)
        if check.comparison in (Comparison.SAME_LOSS, Comparison.CLOSE_LOSS):
            self.equal_steps = max(self.equal_steps, check.count)
        if check.comparison is Comparison.CLOSE_LOSS:
            self.has_close_loss = True
        # The first difference and the first doubt correct a result that was decided without them.
        is_new_doubt = not self.has_doubt or (check.is_doubt_lasting and not self.has_lasting_doubt)
        is_bad_news = check.comparison.differs or (check.doubt and is_new_doubt)
        if self.result is None or (is_bad_news and self.difference is None):
            self.is_open = True
        if check.doubt:
            self.has_doubt = True
            self.has_lasting_doubt |= check.is_doubt_lasting
        if self.decisive is None or _weight(rank, check) > _weight(*self.decisive):
            self.decisive = rank, check

    def _note_evidence(self, rank: int, check: ResumeCheck) -> None:
        evidence = check.evidence
        if evidence.is_final:
            self.examining.discard(rank)
        else:
            self.examining.add(rank)
        for count in range(1, STEPS_COMPARED + 1):
            if evidence.is_final or evidence.count >= count:
                self.examined.setdefault(count, set()).add(rank)
        if evidence.is_adverse:
            self.adverse_count = min(evidence.count, self.adverse_count or STEPS_COMPARED)
        if self.needs_judgment:
            self.is_open = True

    @property
    def needs_judgment(self) -> bool:
        """Whether a rank has adverse evidence, on which the controller has not decided yet."""
        return self.adverse_count is not None and not self.is_accepted and not self.is_discarded

    @property
    def may_be_discarded(self) -> bool:
        """Whether evidence is outstanding that may still prove the resume wrong."""
        return self.needs_judgment or (bool(self.examining) and self.adverse_count is None)

    @property
    def difference(self) -> ResumeCheck | None:
        if self.decisive is None:
            return None
        _, check = self.decisive
        return check if check.comparison.differs else None

    @property
    def is_discarded(self) -> bool:
        """Whether the round's steps are wrong, and must not be saved."""
        return self.result in (ResumeResult.RETRIED, ResumeResult.REFUSED)

    def is_complete(self, world_size: int) -> bool:
        """Whether no further report can change the result."""
        if self.needs_judgment:
            return len(self.examined[self.adverse_count or 1]) == world_size
        if self.difference is not None and self.difference.count <= 1:
            return len(self.checks) == world_size
        return len(self.finished) == world_size

    def open_doubt(self) -> str:
        """Return a change that a rank could not restore and that equal steps have not cleared, or an empty string."""
        for _, check in sorted(self.checks.items()):
            is_cleared = min(check.count, self.equal_steps) >= STEPS_COMPARED and not self.has_close_loss
            if check.doubt and (check.is_doubt_lasting or not is_cleared):
                return check.doubt
        return ""

    def unconfirmed(self) -> str:
        """Return why the equal losses do not verify the resume, or an empty string."""
        reasons = (f"rank {rank} {each.unconfirmed}" for rank, each in sorted(self.checks.items()) if each.unconfirmed)
        if reason := next(reasons, ""):
            return reason
        checks = self.checks.values()
        needs_batch = self.has_close_loss and any(check.has_external_loader for check in checks)
        if needs_batch and not any(check.has_same_batch for check in checks):
            return "no rank could compare a batch of the external loader, and other batches give a close loss too"
        return ""


def _weight(rank: int, check: ResumeCheck) -> tuple[int, ...]:
    """Order the reports, whatever their order of arrival. The earliest difference explains the later ones."""
    if check.comparison.differs:
        return 1, -max(check.count, 1), check.comparison, -rank
    return 0, check.comparison, -check.count, -rank


@dataclass(slots=True)
class JobResumes:
    """The results of the attempt's resumes."""

    counts: Counter[ResumeResult] = field(default_factory=Counter[ResumeResult])
    exactness: Exactness = field(default_factory=Exactness)
    """This includes the training's earlier jobs."""
    retried: ResumeCheck | None = None
    """The difference for which the job tries new processes, until they have reported."""
    suspect_losses: SuspectLosses | None = None
    before_inexact: SaveId | None = None
    """See `TrainingRecord` for both."""
    is_retry_futile: bool = False
    """Whether new processes have been tried, and have differed too."""
    has_tried_save: bool = False
    """Whether the job has gone back to a checkpoint in `save`, and no resume has been verified since."""

    def inherit(self, record: TrainingRecord) -> None:
        """Continue with what the training's earlier jobs have found."""
        self.exactness = record.exactness
        self.suspect_losses = record.suspect_losses
        self.before_inexact = record.before_inexact and SaveId(*record.before_inexact)
