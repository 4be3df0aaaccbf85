"""Tracks the shards that a rank has left with its checkpoint writer, so that they outlive the rank's process.

The rank announces each shard that it stages. The agent keeps these reports, and sends those of the unwritten shards to
the controller if the rank dies. The writer then runs until the controller has no more use for them.
"""

from msgspec.structs import replace

from ....protocol.checkpoints import GIVEN_UP, HeldShards, SaveEvent, SaveId, SaveReport, ShardFailure, Tier
from ....protocol.messages.controller_agent import Directive, Phase


class StagedShards:
    """The unwritten shards of one rank process."""

    def __init__(self) -> None:
        self._unwritten: dict[tuple[SaveId, Tier], SaveReport] = {}
        self._orphaned: set[SaveId] = set()
        self._pid = 0

    @property
    def writer(self) -> int:
        """The pid of the writer if it must outlive the rank, or 0."""
        return self._pid if self._unwritten or self._orphaned else 0

    def take(self, reports: tuple[SaveReport, ...], directive: Directive) -> tuple[SaveReport, ...]:
        """Apply reports of the rank or its writer, and return those that the controller needs now."""
        self._unwritten = {key: each for key, each in self._unwritten.items() if _is_wanted(key[0], directive)}
        for report in reports:
            key = report.save, report.tier
            if report.staged is not None and report.staged.writer:
                self._unwritten[key] = report
                self._pid = report.staged.writer
            elif report.event is not SaveEvent.PROGRESS and self._unwritten.get(key, report).rank == report.rank:
                self._unwritten.pop(key, None)
        standing = (each for each in reports if each.failure is not ShardFailure.WITHDRAWN)
        return tuple(each for each in standing if not (each.staged and each.staged.writer))

    def orphan(self) -> tuple[SaveReport, ...]:
        """Record that the rank is dead. Return the reports of its unwritten shards, once."""
        reports = tuple(each for each in self._unwritten.values() if each.save not in self._orphaned)
        self._orphaned.update(each.save for each in reports)
        return reports

    def are_wanted(self, directive: Directive) -> bool:
        return any(_is_wanted(save, directive) for save in self._orphaned)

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
        return tuple(map(_failure_of, unwritten.values()))


def _failure_of(report: SaveReport) -> SaveReport:
    return replace(report, event=SaveEvent.FAILED, failure=ShardFailure.GIVEN_UP, why=GIVEN_UP, staged=None)


def _is_wanted(save: SaveId, directive: Directive) -> bool:
    return directive.phase is not Phase.END and (save.round >= directive.round or save in directive.carried)
