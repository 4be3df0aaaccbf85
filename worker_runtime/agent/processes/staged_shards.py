"""Tracks the shards that a rank has left with its checkpoint writer, so that they outlive the rank's process.

The rank announces each shard that it stages. The agent keeps these reports, and sends those of the unwritten shards to
the controller if the rank dies. The writer then runs until the controller has no more use for them.

Once the files can replace its staging buffers, the writer stays only to make the next round's restore faster. The
script's set-up and the new ranks' buffers come first, so that is subject to `checkpoint_io/memory_budget.py`.

Ending the writer with its write would be simpler. But a large job's set-up outlasts that write, so the ranks would
nearly always read from `save`.
"""

from collections.abc import Generator
from contextlib import contextmanager

from msgspec.structs import replace

from ....checkpoint_io.memory_budget import KEEP_S, PREFETCH_LEAST_RESERVE, prefetch_shortage
from ....protocol.checkpoints import (
    GIVEN_UP,
    HeldShards,
    SaveEvent,
    SaveId,
    SaveReport,
    ShardFailure,
    StagedShard,
    Tier,
)
from ....protocol.host.notes import Warn
from ....protocol.messages.controller_agent import Directive, Phase


class StagedShards:
    """The unwritten shards of one rank process, and those that its writer offers to readers after a fault."""

    def __init__(self) -> None:
        self._unwritten: dict[tuple[SaveId, Tier], SaveReport] = {}
        self._orphaned: set[SaveId] = set()
        self._offered: dict[SaveId, StagedShard] = {}
        self._pid = 0

    @property
    def writer(self) -> int:
        """The pid of the writer if it must outlive the rank, or 0."""
        return self._pid if self._unwritten or self._orphaned or self._offered else 0

    def take(self, reports: tuple[SaveReport, ...], directive: Directive) -> tuple[SaveReport, ...]:
        """Apply reports of the rank or its writer, and return those that the controller needs now."""
        self._unwritten = {key: each for key, each in self._unwritten.items() if _is_wanted(key[0], directive)}
        self._offered = {save: each for save, each in self._offered.items() if _may_be_read(save, directive)}
        for report in reports:
            key = report.save, report.tier
            if report.staged is not None and report.staged.writer:
                self._unwritten[key] = report
                self._pid = report.staged.writer
            elif report.event is not SaveEvent.PROGRESS and self._unwritten.get(key, report).rank == report.rank:
                self._unwritten.pop(key, None)
        standing = (each for each in reports if each.failure is not ShardFailure.WITHDRAWN)
        forwarded = tuple(each for each in standing if not (each.staged and each.staged.writer))
        self._note_offers(forwarded)
        return forwarded

    def _note_offers(self, reports: tuple[SaveReport, ...]) -> None:
        """Record the addresses that the controller receives, and may send to the ranks of the next round."""
        for report in reports:
            if report.staged is not None and report.staged.address:
                self._offered[report.save] = report.staged

    def orphan(self) -> tuple[SaveReport, ...]:
        """Record that the rank is dead. Return the reports of its unwritten shards, once."""
        reports = tuple(each for each in self._unwritten.values() if each.save not in self._orphaned)
        self._orphaned.update(each.save for each in reports)
        self._note_offers(reports)
        return reports

    def are_needed(self, directive: Directive) -> bool:
        """Whether the writer has data that no file has yet. Other ranks may write some of a written shard's tensors."""
        saves = {save for save, _ in self._unwritten}
        saves.update(save for save, shard in self._offered.items() if shard.has_replicas and save in directive.carried)
        return any(_is_wanted(save, directive) for save in saves)

    def await_restore(self, directive: Directive) -> bool:
        """Whether the running round is yet to restore one of the shards, or the next round may do so."""
        if directive.has_lacked_memory or directive.phase is Phase.END:
            return False
        return any(save == directive.held or save.round >= directive.round for save in self._offered)

    @property
    def offered_bytes(self) -> int:
        return sum(shard.nbytes for shard in self._offered.values())

    def give_up_missing(self, held: HeldShards) -> tuple[SaveReport, ...]:
        """Forget the shards that the rank has announced, but has not lived to send. Return their failures.

        A rescue would otherwise wait for them, because the writer may stay for its readers.
        """
        failures: list[SaveReport] = []
        for key, report in list(self._unwritten.items()):
            is_of_writer = report.staged is not None and report.staged.writer == held.writer
            if not is_of_writer or report.save in held.saves:
                continue
            del self._unwritten[key]
            # The controller hears of a standby checkpoint only through `orphan`.
            if report.save in self._orphaned or not report.is_standby:
                failures.append(_failure_of(report))
        return tuple(failures)

    def give_up(self) -> tuple[SaveReport, ...]:
        """Record that the writer ends. Return the failures of its unwritten shards."""
        unwritten = self._unwritten
        self._unwritten = {}
        self._orphaned = set()
        self._offered = {}
        return tuple(map(_failure_of, unwritten.values()))


class KeptWriters:
    """Decides how long an agent keeps the writers of its dead ranks.

    All written buffers are released together, so that the new ranks find room for all of theirs.
    """

    def __init__(self, log: Warn) -> None:
        self._log = log
        self._since: dict[StagedShards, float] = {}
        self._is_released = False

    @contextmanager
    def following(self, shards: StagedShards, now: float) -> Generator[None]:
        """Count the memory of a dead rank's writer within the block."""
        if not self._since:
            self._is_released = False
        self._since[shards] = now
        try:
            yield
        finally:
            del self._since[shards]

    def keeps(self, shards: StagedShards, directive: Directive, now: float) -> bool:
        """Return whether the writer of `shards` stays. Poll this, because it measures the free memory."""
        if shards.are_needed(directive):
            return True
        if self._is_released or not shards.await_restore(directive):
            return False
        if why := self._reason_to_release(now - self._since[shards]):
            self._is_released = True
            self._log(f"releasing the written checkpoint from this node's memory, so ranks read its files: {why}")
        return not self._is_released

    def _reason_to_release(self, kept_s: float) -> str | None:
        if kept_s >= KEEP_S:
            return f"the ranks have not restored within {KEEP_S:g} s"
        try:
            return prefetch_shortage(sum(shards.offered_bytes for shards in self._since), PREFETCH_LEAST_RESERVE)
        except OSError as error:
            return f"the free memory cannot be measured: {error}"


def _failure_of(report: SaveReport) -> SaveReport:
    return replace(report, event=SaveEvent.FAILED, failure=ShardFailure.GIVEN_UP, why=GIVEN_UP, staged=None)


def _may_be_read(save: SaveId, directive: Directive) -> bool:
    return _is_wanted(save, directive) or save == directive.held


def _is_wanted(save: SaveId, directive: Directive) -> bool:
    return directive.phase is not Phase.END and (save.round >= directive.round or save in directive.carried)
