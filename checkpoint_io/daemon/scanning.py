"""Claims and scans the tiers' directories for each new controller session, and reports the checkpoints in them.

`inventory.py` makes each scan, in a thread that is abandoned if the file system hangs.
"""

from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

import trio
from msgspec.structs import replace

from ...protocol.blocking import run_abandonable, wait_for
from ...protocol.checkpoints import SaveEvent, SaveId, SaveReport, Tier, UnusableDirectory
from ...protocol.host.directory_trial import TRIAL_S, Outage
from ...protocol.host.notes import Note
from ...protocol.host.private_tier import secure
from ...protocol.host.text import size
from ...protocol.messages.agent_daemon import Begin, DirectoryProblems, FoundSaves, FromDaemon, in_parts
from ...protocol.training import Leftover, TrainingScan
from ..directory.eviction import evict_leftover
from ..directory.private_listing import find_leftovers
from ..directory.training_file import check_home, check_local
from ..directory.unconfirmed import UnconfirmedMarker
from ..storage.location import location_of, storage
from .candidates import OnlyOlderReadable, UnreadableCheckpoint
from .inventory import Inventory, durable_inventory, local_inventory
from .ownership import RELEASE_S, Ownership
from .training import combined

SCAN_S = 20.0
"""How long a scan may take before an error is logged."""
SCAN_RETRY_S = 2.0
SCAN_THREADS = 8
"""The maximum number of scanning threads, including abandoned ones that are still alive."""
LEFTOVERS_S = 5.0
"""How long the report waits for the deletion of leftovers, because another training's `save` may hang."""
MARKER_S = 1.0
"""How long a scan waits for the creation of the `UnconfirmedMarker`."""


class MarkerKeeper:
    """Keeps the `UnconfirmedMarker` of the local directory up to date, once this job owns that directory.

    is_confirmed: the controller has confirmed a complete local checkpoint.
    """

    def __init__(self) -> None:
        self.is_confirmed = False
        self._marker: UnconfirmedMarker | None = None

    def own(self, directory: Path) -> None:
        if self._marker is None:
            self._marker = UnconfirmedMarker(directory)

    async def update(self) -> None:
        if self._marker is None:
            return
        update = self._marker.confirm if self.is_confirmed else self._marker.create_if_empty
        await run_abandonable(update)

    async def settle(self) -> None:
        """At the job's end, keep the marker only if local shards exist but no checkpoint was complete."""
        if self._marker is None:
            return
        settle = self._marker.confirm if self.is_confirmed else self._marker.remove_if_empty
        with trio.move_on_after(RELEASE_S):
            await run_abandonable(settle)


class _TierScan:
    """One scan of a tier. `directory` is None if the job has no such tier."""

    def __init__(self, directory: str | None, take_inventory: Callable[[Begin], Inventory]) -> None:
        self.directory = directory
        self.take_inventory = take_inventory
        self.inventory = Inventory()
        self.done = trio.Event()
        self.skips_at: float | None = None
        """When the wait for an unreadable newest checkpoint ends."""


class Scanner:
    """Runs one scan of both tiers at a time. `send` and `log` must not block.

    address: where other nodes can read this node's shards; empty if they cannot.
    """

    def __init__(
        self,
        ownership: Ownership,
        marker: MarkerKeeper,
        address: str,
        send: Callable[[FromDaemon], None],
        log: Note,
    ) -> None:
        self._ownership = ownership
        self._marker = marker
        self._address = address
        self._send = send
        self._log = log
        self._current_scan = trio.CancelScope()
        self._threads = trio.CapacityLimiter(SCAN_THREADS)
        self._last_warning: str | None = None
        self._checked = trio.Event()
        """Is set unless the directories are being tested for writing."""
        self._checked.set()

    def start(self, nursery: trio.Nursery, begin: Begin, *, has_begun: bool) -> None:
        """Cancel the previous scan, claim the directories, and report their checkpoints unless another job owns one.

        has_begun: the job has begun its first round, so the scan waits neither for a successful test of the tiers nor
            for an unreadable newest checkpoint.
        """
        self._current_scan.cancel()  # not in the new task, because trio may start two tasks in any order
        self._current_scan = trio.CancelScope()
        nursery.start_soon(partial(self._scan, self._current_scan, begin, has_begun=has_begun))

    async def _scan(self, scope: trio.CancelScope, begin: Begin, *, has_begun: bool) -> None:
        if scope.cancel_called:
            return
        with scope:
            unwritable = await self._check_directories(begin, has_begun=has_begun)
            if not await self._ownership.acquire(unwritable):
                return
            if begin.local is not None and begin.job is not None and Tier.LOCAL not in unwritable:
                self._marker.own(Path(begin.local) / begin.node)
                with trio.move_on_after(MARKER_S):
                    await self._marker.update()
            await self._scan_and_report(begin, has_begun=has_begun)

    async def until_checked(self) -> None:
        """Wait until no test file is in a directory. It would otherwise stay until the next job."""
        while not self._checked.is_set():
            await self._checked.wait()

    async def _check_directories(self, begin: Begin, *, has_begun: bool) -> set[Tier]:
        """Report and return the tiers that this node cannot write, so that this is known before the first save."""
        directories: dict[Tier, str] = {}
        if begin.save is not None:
            directories[Tier.DURABLE] = begin.save
        if begin.local is not None:
            directories[Tier.LOCAL] = f"{begin.local}/{begin.node}"
        self._checked = trio.Event()
        problems: list[UnusableDirectory] = []
        for tier, directory in directories.items():
            stores_work = tier is Tier.DURABLE or begin.save is None
            why = await self._check_directory(begin, tier, directory, stores_work=stores_work)
            if isinstance(why, Outage) and stores_work and not has_begun:
                self._send(DirectoryProblems((UnusableDirectory(tier, str(why), is_outage=True),)))
                while isinstance(why, Outage):
                    await trio.sleep(SCAN_RETRY_S)
                    why = await self._check_directory(begin, tier, directory, stores_work=True)
            if why:
                problems.append(UnusableDirectory(tier, str(why), is_outage=isinstance(why, Outage)))
        self._checked.set()
        if problems:
            self._send(DirectoryProblems(tuple(problems)))
        return {problem.tier for problem in problems}

    async def _check_directory(self, begin: Begin, tier: Tier, directory: str, *, stores_work: bool) -> str | None:
        try:
            secure(directory)  # shared memory does not hang
        except OSError as error:
            return str(error)
        location = location_of(directory)
        check = storage(location).check
        if tier is Tier.DURABLE:
            check = partial(check_home, location, creates=not begin.lazy_save)
        elif stores_work:
            check = partial(check_local, location)
        with trio.move_on_after(TRIAL_S):
            return await run_abandonable(check, limiter=self._threads)
        return Outage(f"{directory} has not answered for {TRIAL_S:g} s")

    async def _scan_and_report(self, begin: Begin, *, has_begun: bool) -> None:
        """Scan both tiers at once.

        The report waits for the scan of the durable tier, because an empty report would start the job from step 0. It
        waits only SCAN_S for the local disk, whose checkpoints may follow later or have copies on other nodes.
        """
        local = _TierScan(begin.local, local_inventory)
        durable = _TierScan(begin.home, partial(durable_inventory, has_begun=has_begun))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._scan_tier, local, begin)
            if begin.durable:
                await self._ownership.fence_off_predecessors()  # first, so that the scan sees their last change
                nursery.start_soon(self._scan_tier, durable, begin)
                await durable.done.wait()
            else:
                nursery.start_soon(self._ownership.fence_off_predecessors)  # in case the scanners are all cut off
            await wait_for(local.done, SCAN_S)

            self._warn_once(durable.inventory.remark)
            training = combined(begin, durable.inventory.training, local.inventory.training)
            if training is not None and not has_begun:
                training = replace(training, leftovers=await self._clear_leftovers(begin))
            self._report((*durable.inventory.reports, *local.inventory.reports), training)
            if not local.done.is_set():
                await local.done.wait()
                self._report(local.inventory.reports, combined(begin, training, local.inventory.training))

    async def _clear_leftovers(self, begin: Begin) -> tuple[Leftover, ...]:
        """Delete the implied tiers that the user's other trainings no longer need, and return those that stay."""
        leftovers = await run_abandonable(find_leftovers)
        deleted: list[Leftover] = []

        async def clear(leftover: Leftover) -> None:
            if await run_abandonable(evict_leftover, Path(leftover.directory)):
                deleted.append(leftover)
                level = "info" if begin.durable else "debug"  # thousands of nodes would log the same
                what = f"{leftover.directory} ({size(leftover.nbytes)}), which no job claims"
                self._log(level, f"checkpoint daemon: deleted {what}, because {leftover.home} is as new")

        with trio.move_on_after(LEFTOVERS_S):
            async with trio.open_nursery() as nursery:
                for leftover in leftovers:
                    if leftover.directory != begin.local:
                        nursery.start_soon(clear, leftover)
        return tuple(leftover for leftover in leftovers if leftover not in deleted)

    async def _scan_tier(self, scan: _TierScan, begin: Begin) -> None:
        """Scan a tier, retrying until it succeeds, because errors and hangs may be transient."""
        is_reported = False
        while not scan.done.is_set():
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._log_if_slow, scan)
                    scan.inventory = await run_abandonable(scan.take_inventory, begin, limiter=self._threads)
                    scan.done.set()
                    nursery.cancel_scope.cancel()
            except* OSError as errors:
                error = errors.exceptions[0]
                if isinstance(error, UnreadableCheckpoint) and not is_reported:
                    is_reported = True
                    self._send(DirectoryProblems((UnusableDirectory(Tier.DURABLE, str(error), is_unreadable=True),)))
                if isinstance(error, OnlyOlderReadable):
                    self._limit_wait(scan, begin, str(error))
                else:
                    self._log("error", f"checkpoint daemon: cannot scan {scan.directory}: {error}; retrying")
                await trio.sleep(SCAN_RETRY_S)

    def _limit_wait(self, scan: _TierScan, begin: Begin, why: str) -> None:
        """Begin the wait for an unreadable newest checkpoint, or let the next scan skip it if the wait is over."""
        if scan.skips_at is None:
            scan.skips_at = trio.current_time() + begin.unreadable_wait_s
            self._send(DirectoryProblems((UnusableDirectory(Tier.DURABLE, why, is_unreadable=True, has_older=True),)))
        if trio.current_time() >= scan.skips_at:
            scan.take_inventory = partial(durable_inventory, has_waited=True)

    async def _log_if_slow(self, scan: _TierScan) -> None:
        await trio.sleep(SCAN_S)
        problem = f"{scan.directory} has not answered for {SCAN_S:g} s"
        self._log("error", f"checkpoint daemon: {problem}; still scanning it for checkpoints")

    def _report(self, reports: tuple[SaveReport, ...], training: TrainingScan | None) -> None:
        for message in inventory_messages(self._address, reports):
            self._send(replace(message, training=training))

    def _warn_once(self, remark: str | None) -> None:
        """Log a scan's warning once, rather than for every controller session."""
        if remark and remark != self._last_warning:
            self._log("warning", remark)
        self._last_warning = remark


def inventory_messages(address: str, reports: Iterable[SaveReport]) -> list[FoundSaves]:
    """Split an inventory into messages, newest checkpoint first.

    Uncommitted checkpoints come last, so that the controller already knows which steps are committed.
    """

    def priority(report: SaveReport) -> tuple[bool, SaveId]:
        is_uncommitted = report.tier is Tier.DURABLE and report.event is SaveEvent.WRITTEN
        return not is_uncommitted, report.save

    parts = list(in_parts(sorted(reports, key=priority, reverse=True))) or [()]
    return [FoundSaves(address, part, last=number == len(parts)) for number, part in enumerate(parts, 1)]
