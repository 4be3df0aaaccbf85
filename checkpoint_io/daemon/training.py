"""The checkpoint daemon's part in a training's identity: it finds the stored records, and stores the controller's.

Every daemon stores the record in its node's local directory. The daemons that scan the durable tier also store it in
the home, and so does any daemon before it changes that tier. A failed write is retried until the job ends. Their
local records show what has reached the home, which distinguishes a failed write from a restored backup. The daemons
that store the record in the home also mark the checkpoints that it abandons.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio
from msgspec.structs import replace

from ...protocol.blocking import run_abandonable
from ...protocol.checkpoints import DaemonOrders, SaveEvent, SaveId, SaveReport, Tier
from ...protocol.host.limited_reads import FileTooLarge
from ...protocol.host.notes import Note
from ...protocol.host.text import clean, counted, shell_word, size
from ...protocol.messages.agent_daemon import Begin
from ...protocol.training import LOCAL_ONLY, NEVER_STORED, Rollback, TrainingRecord, TrainingScan, new_training_id
from ..directory import training_file
from ..directory.abandonment import mark_by_record
from ..directory.claim import DirectoryInUse
from ..directory.eviction import evict
from ..directory.training_file import IN_HOME, MOVED, name_on_node, read_training, record_in, write_training
from ..format.names import TRACKER
from ..format.sidecar import BadFormat
from ..migrations import attribute_attempt_ids
from ..storage.location import Location, location_of, storage

RETRY_S = 2.0
MARK_RETRY_S = 30.0
FINISH_S = 2.0


def _empty_scan(begin: Begin) -> TrainingScan:
    return TrainingScan(new_training_id(), element=begin.job.element if begin.job else "")


def scan_home(begin: Begin) -> TrainingScan:
    """Read the record in the job's home. Blocks, and raises OSError."""
    if begin.home is None:
        return _empty_scan(begin)
    home = location_of(begin.home)
    scan = replace(_empty_scan(begin), home=begin.home, directory=training_file.real_path(home))
    steps = training_file.newest_framework_steps(home)
    scan = replace(scan, has_framework_checkpoint=bool(steps), framework_steps=steps)
    try:
        file = read_training(home / IN_HOME)
    except BadFormat as error:
        return replace(scan, problem=clean(str(error)))
    if file is None:
        path = storage(home).mounted_path()  # earlier releases could save nowhere else
        if begin.local is not None and begin.job is not None and path is not None:
            here, elsewhere = attribute_attempt_ids(path, Path(begin.local, begin.node), Path(begin.job.run_dir))
            scan = replace(scan, saved_here=here, saved_elsewhere=elsewhere)
        return replace(scan, lacks_tracker=not (home / TRACKER).exists())
    try:
        moved = training_file.read_moved(home)
    except FileTooLarge as error:
        return replace(scan, problem=clean(str(error)))
    if moved:
        fix = f"pass --save {shell_word(moved)}, or delete {home / MOVED} to resume from the older checkpoints"
        return replace(scan, problem=clean(f"`perdure set` has moved the training in {home} to {moved}: {fix}"))
    is_emptied = file.had_checkpoint and not training_file.has_checkpoints(home)
    is_copy = training_file.is_copy(home, file.training)
    is_recreated = training_file.is_recreated(home, file)
    return replace(scan, stored=file.training, is_copy=is_copy, is_emptied=is_emptied, is_recreated=is_recreated)


def scan_node(begin: Begin, directory: Path) -> TrainingScan:
    """Read the records in the node's local directory. Blocks, and raises OSError."""
    scan = replace(
        _empty_scan(begin), on_node=tuple(file.training for file in training_file.trainings_on_node(directory))
    )
    try:
        if begin.home is None:
            read_training(directory / name_on_node(LOCAL_ONLY))
    except BadFormat as error:
        return replace(scan, problem=clean(str(error)))
    return scan


def combined(begin: Begin, home: TrainingScan | None, node: TrainingScan | None) -> TrainingScan | None:
    """Merge the scans of the home and of the local directory. None stands for one that has not been made."""
    if begin.job is None:
        return None  # a daemon that claims no directory stores no record either
    home = home or _empty_scan(begin)
    return replace(home, on_node=node.on_node, problem=home.problem or node.problem) if node else home


class TrainingKeeper:
    """Stores the record that the controller orders, and evicts the local checkpoints of other trainings once.

    Args:
        check_owner: Called in a worker thread before a tier is changed; see `Ownership.check`.
        log: Receives the level and the text of a log line, in the trio thread.
        on_report: Receives the reports for the controller, in the trio thread.
    """

    def __init__(
        self,
        begin: Begin,
        nursery: trio.Nursery,
        check_owner: Callable[[Tier], None],
        log: Note,
        on_report: Callable[[tuple[SaveReport, ...]], None],
    ) -> None:
        self._report = on_report
        self._begin = begin
        self._nursery = nursery
        self._check_owner = check_owner
        self._log = log
        self._record: TrainingRecord | None = None
        self._is_confirmed = False
        self._directories: dict[Tier, Location] = {}
        if begin.home is not None:
            self._directories[Tier.DURABLE] = location_of(begin.home)
        if begin.local is not None:
            self._directories[Tier.LOCAL] = Path(begin.local) / begin.node
        self._tiers = {tier for tier in self._directories if tier is Tier.LOCAL or begin.durable}
        """The tiers on which this daemon keeps the record current."""
        self._mutexes = {tier: threading.Lock() for tier in Tier}
        self._stored: dict[Tier, tuple[TrainingRecord, bool]] = {}
        self._storing: set[Tier] = set()
        self._evicted = trio.Event()
        self._moved_from: set[str] = set()
        self._publishing: tuple[int, tuple[Rollback, ...]] | None = None
        """The session and the rollbacks of the latest call of `_publish`."""
        self._marked: tuple[Rollback, ...] = ()

    def order(self, orders: DaemonOrders, session: int = 0) -> None:
        if orders.training is None:
            return
        if self._record is None:
            self._nursery.start_soon(self._evict, orders.training)
        self._record = orders.training
        self._is_confirmed = self._is_confirmed or orders.confirmed
        for former in set(orders.moved_from) - self._moved_from if self._begin.durable else ():
            self._moved_from.add(former)
            self._nursery.start_soon(self._mark_moved, former, orders.training.directory)
        if orders.commit and Tier.DURABLE in self._directories:
            self._tiers.add(Tier.DURABLE)
        for tier in self._tiers - self._storing:
            if self._stored.get(tier) != (self._record, True):
                self._storing.add(tier)
                self._nursery.start_soon(self._keep, tier)
        wanted = session, self._record.rollbacks
        if self._has_rollback_to_publish() and wanted != self._publishing:
            self._publishing = wanted
            self._nursery.start_soon(self._publish, wanted)

    def before_change(self, tier: Tier) -> None:
        """Check the ownership of a tier, and store the record so that no commit precedes it. Blocks."""
        self._check_owner(tier)
        if tier is Tier.DURABLE and tier in self._directories:
            with suppress(OSError):  # a full disk must not prevent a deletion
                self._store(tier)

    async def finish(self) -> None:
        """Store the job's last record, and let the eviction finish."""
        if self._record is None:
            return
        with trio.move_on_after(FINISH_S):
            async with trio.open_nursery() as nursery:
                for tier in self._tiers:
                    nursery.start_soon(self._try_to_store, tier)
                if self._has_rollback_to_publish():
                    nursery.start_soon(self._try_to_publish)
                for former in self._moved_from:
                    nursery.start_soon(self._try_to_mark, former, self._record.directory)
            if Tier.LOCAL in self._tiers:
                await self._try_to_store(Tier.LOCAL)  # for `home_age`
            await self._evicted.wait()

    def _has_rollback_to_publish(self) -> bool:
        """While the ranks have yet to mark Megatron's checkpoints, the home does not show the rollback."""
        record = self._record
        if record is None or Tier.DURABLE not in self._tiers:
            return False
        return bool(record.rollbacks) and record.unmarked_until is None

    async def _publish(self, wanted: tuple[int, tuple[Rollback, ...]]) -> None:
        """Make the home show the rollbacks, and report that. Retries until the job ends, or wants others."""
        _, rollbacks = wanted
        while self._publishing == wanted:
            await self._try_to_publish()
            if self._marked == rollbacks:
                save = SaveId(rollbacks[-1].step, rollbacks[-1].attempt_id, 0)
                self._report((SaveReport(save, SaveEvent.ROLLED_BACK, Tier.DURABLE),))
                return
            await trio.sleep(RETRY_S)

    async def _try_to_publish(self) -> None:
        with suppress(OSError, DirectoryInUse):  # `_keep` and `Ownership` report these
            await run_abandonable(self._mark_abandoned)

    def _mark_abandoned(self) -> None:
        home = self._directories[Tier.DURABLE]
        self._store(Tier.DURABLE)
        stored = record_in(home)  # this daemon's orders may be older
        if stored is not None and stored.rollbacks != self._marked:
            mark_by_record(home, stored, partial(self._check_owner, Tier.DURABLE))
            self._marked = stored.rollbacks

    async def _mark_moved(self, former: str, home: str) -> None:
        """Keep a job that is started with the former `save` from resuming there. Retries until the job ends."""
        has_logged = False
        while (error := await self._try_to_mark(former, home)) is not None:
            if not has_logged and not isinstance(error, FileExistsError):  # another daemon was first
                text = f"cannot note in {former} that the training has moved to {home}: {error}; retrying"
                self._log("warning", f"checkpoint daemon: {text}")
            has_logged = True
            await trio.sleep(MARK_RETRY_S)

    async def _try_to_mark(self, former: str, home: str) -> OSError | None:
        try:
            await run_abandonable(training_file.mark_moved, location_of(former), home)
        except OSError as error:
            return error
        return None

    async def _keep(self, tier: Tier) -> None:
        stored = None
        has_logged = False
        while stored != (wanted := (self._record, self._is_confirmed)):
            if (error := await self._try_to_store(tier)) is None:
                stored = wanted
                continue
            awaits_checkpoint = tier is Tier.DURABLE and self._begin.lazy_save and isinstance(error, FileNotFoundError)
            if not has_logged and not awaits_checkpoint:
                text = f"cannot store the training's identity in {self._directories[tier]}: {error}; retrying"
                self._log("warning", f"checkpoint daemon: {text}")
                has_logged = True
            await trio.sleep(RETRY_S)
        self._storing.discard(tier)

    async def _try_to_store(self, tier: Tier) -> OSError | None:
        try:
            with suppress(DirectoryInUse):  # `Ownership` reports the conflict
                await run_abandonable(self._store, tier)
        except OSError as error:
            return error
        if tier is Tier.DURABLE and Tier.LOCAL in self._tiers:
            self._nursery.start_soon(self._try_to_store, Tier.LOCAL)  # for `home_age`; the local disk may hang
        return None

    def _store(self, tier: Tier) -> None:
        with self._mutexes[tier]:
            record = self._record
            directory = self._directories[tier]
            if record is None:
                return
            self._check_owner(tier)
            if tier is Tier.LOCAL:
                path = directory / name_on_node(record.id)
                had_checkpoint = self._is_confirmed
                if tier not in self._stored:
                    storage(directory).make()  # on a new node, this may precede the claim and the first shard
            elif training_file.real_path(directory) != record.directory:
                return  # a later function of the script saves elsewhere, or a symbolic link has been changed
            else:
                path, had_checkpoint = directory / IN_HOME, (directory / TRACKER).exists()
                if self._begin.save is None and tier not in self._stored:
                    storage(directory).make()  # the trainer creates it only for its first checkpoint
            home_age = None
            if tier is Tier.LOCAL and Tier.DURABLE in self._tiers:
                home_age = self._stored[Tier.DURABLE][0].age if Tier.DURABLE in self._stored else NEVER_STORED
            write_training(path, replace(record, home_age=home_age), had_checkpoint=had_checkpoint)
            self._stored[tier] = record, had_checkpoint

    async def _evict(self, record: TrainingRecord) -> None:
        if self._begin.local is not None and Tier.LOCAL in self._directories:
            directory = Path(self._begin.local) / self._begin.node
            with suppress(OSError, DirectoryInUse):  # the scan and the claim report these
                guard = partial(self._check_owner, Tier.LOCAL)
                result = await run_abandonable(evict, directory, record, guard)
                level = "info" if self._begin.durable else "debug"  # thousands of nodes would log the same
                if result.deleted:
                    what = f"{counted(result.deleted, 'checkpoint')} of ended trainings from {directory}"
                    self._log(level, f"checkpoint daemon: deleted {what}; their durable checkpoints are as new")
                if result.kept:
                    what = f"{counted(result.kept, 'checkpoint')} ({size(result.kept_bytes)}) in {directory}"
                    why = "other trainings may still need them; delete them by hand to free the space"
                    self._log(level, f"checkpoint daemon: keeping {what}, because {why}")
        self._evicted.set()
