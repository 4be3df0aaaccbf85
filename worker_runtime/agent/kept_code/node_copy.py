"""Synchronizes a node's copy of one edition's code with the run directory and with the controller's digests.

Rules:
1. An agent stores the files that its processes have kept and that no part has, and then reports their digests.
2. An agent reads the run directory only before its first process, before it stores, and if the controller has digests
   of more files than it knows. If it then still lacks some, as without a shared directory, it asks for the digests.
3. The first few agents store at once. The others wait, and usually find that nothing is left for them to read or store.
"""

import math
import os
import random
from collections.abc import Callable
from contextlib import suppress
from itertools import islice

import trio

from ....protocol.blocking import run_abandonable, wait_for
from ....protocol.host.syscalls import memfd_create
from ....protocol.log_events.faults import KeptCodeEvent
from ....protocol.messages.log_line import LogLine
from ....protocol.reports.kept_code import DIGESTS_PER_REPORT, CodeOrders, CodeReport
from ....protocol.run_files.editions import Edition
from ...startup.kept_files import LIMIT_BYTES, KeptFile, KeptFiles
from ..context import AgentContext
from .parts import Part, read_parts, write_part
from .sources import list_existing, read_imported

POLL_S = 0.2
"""How often the agent looks for new records of its processes."""
GATHER_S = 2.0
"""While its processes go on importing, the agent stores their files at this interval."""
TURN_S = 0.1
"""How much longer each of the first agents waits than the one before it."""
LATER_S = (5.0, 15.0)
"""The range of the time for which the other agents wait."""
STORAGE_S = 20.0
"""How long the agent waits for a file system, before it does without."""
RETRY_S = 30.0
"""The pause after a failure to read or write the run directory."""


_RANDOM = random.Random()


async def in_time[*Arguments, T](function: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """Call a function that uses a file system. Raises TimeoutError, which is an OSError, after STORAGE_S."""
    with trio.move_on_after(STORAGE_S):
        return await run_abandonable(function, *arguments)
    raise TimeoutError(f"no answer in {STORAGE_S:g} s")


class NodeCopy:
    """The agent's side of `KeptFiles`, for one edition. The constructor raises OSError."""

    def __init__(self, context: AgentContext, edition: Edition, orders: CodeOrders) -> None:
        self._context = context
        self.edition = edition
        self._orders = orders
        token = os.urandom(16).hex()
        self._descriptor = memfd_create(f"perdure-code-{token}")
        self.kept = KeptFiles(f"/proc/{os.getpid()}/fd/{self._descriptor}", token)
        self._parts: set[int] = set()
        self._stored: set[str] = set()
        """The files that the run directory has."""
        self._stored_existing: set[str] = set()
        self._reported: set[str] = set()
        """The files of which the controller has a digest, as far as this agent knows."""
        self._listed: set[str] = set()
        """The directories that were searched for existing files, with all below them."""
        self._read_at_count = -1
        """The number of the controller's digests for which the run directory was last read."""
        self._lacks_digests = False
        self._seen_size = 0
        self._store_at = math.inf
        self._gathers_until = math.inf
        self._retry_at = -math.inf
        self._has_warned = False
        self._has_news = trio.Event()
        self._has_caught_up = trio.Event()

    def close(self) -> None:
        os.close(self._descriptor)

    @property
    def variable(self) -> str:
        """The value of KEPT_CODE."""
        reads_sources = self._orders.turn is not None
        has_peers = self._context.options.expected != 1
        return f"{self.kept.address} {self.kept.token} {self._began_ns} {reads_sources:d} {has_peers:d}"

    @property
    def _began_ns(self) -> int:
        return self.edition.id * 1_000_000

    def follow(self, orders: CodeOrders) -> None:
        if orders == self._orders:
            return
        self._orders = orders
        self._has_news.set()

    async def wait_until_complete(self) -> None:
        """Wait until the copy has all files that the job has kept so far, or their digests."""
        with trio.move_on_after(2 * STORAGE_S):
            while self._read_at_count < 0 or len(self._reported) < self._orders.digest_count:
                await self._has_caught_up.wait()

    async def run(self, roots: list[str]) -> None:
        """roots: the directories in which the script finds the user's modules"""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._catch_up_forever)
            nursery.start_soon(self._list_existing, roots)
            while True:
                await trio.sleep(POLL_S)
                self.kept.refresh()
                self._report_refusals()
                if self.kept.size != self._seen_size:
                    directories = {os.path.dirname(path) for path in self.kept.files}
                    nursery.start_soon(self._list_existing, sorted(directories))
                if self._is_time_to_store():
                    await self.store()

    # ---- from the job to this node ----------------------------------------------------------------------------

    async def _catch_up_forever(self) -> None:
        while True:
            self._has_news = trio.Event()
            await self._catch_up()
            self._has_caught_up.set()
            self._has_caught_up = trio.Event()
            await wait_for(self._has_news, math.inf)

    async def _catch_up(self) -> None:
        orders = self._orders
        is_behind = len(self._reported) < orders.digest_count
        if self._read_at_count < 0 or (is_behind and self._read_at_count != orders.digest_count):
            await self._read()
            self._read_at_count = orders.digest_count
        for path, digest in orders.digests.items():
            if path not in self.kept.files:
                self.kept.keep(KeptFile(path, digest))
        self._reported.update(orders.digests)
        lacks_digests = len(self._reported) < orders.digest_count
        if lacks_digests != self._lacks_digests:
            self._lacks_digests = lacks_digests
            self._report()

    async def _read(self) -> None:
        try:
            parts = await in_time(read_parts, self.edition, set(self._parts))
        except OSError as error:
            self._warn(f"cannot read the kept code in {self.edition.directory}: {error.strerror or error}")
            return
        for part in parts:
            if part.problem is not None:
                self._warn(f"cannot read the kept code: {part.problem}")
            for file in part.files:
                self.kept.keep(file)
            self.kept.note_existing(list(part.existing))
            self._note_stored(part)
            self._reported.update(file.path for file in part.files)

    def _note_stored(self, part: Part) -> None:
        self._parts.add(part.number)
        self._stored.update(file.path for file in part.files)
        self._stored_existing.update(part.existing)

    # ---- from this node to the job ----------------------------------------------------------------------------

    async def _list_existing(self, directories: list[str]) -> None:
        new = [path for path in directories if not any(f"{path}/".startswith(f"{each}/") for each in self._listed)]
        if not new or self._orders.turn is None:
            return
        self._listed.update(new)
        with suppress(OSError):
            self.kept.note_existing(await in_time(list_existing, new, self._began_ns))

    def _is_time_to_store(self) -> bool:
        now = trio.current_time()
        turn = self._orders.turn
        if self.kept.size != self._seen_size:
            self._seen_size = self.kept.size
            self._gathers_until = min(self._gathers_until, now + GATHER_S)
            if turn is not None:
                self._store_at = min(now + POLL_S / 2, self._gathers_until) + turn * TURN_S
            elif self._store_at == math.inf:
                self._store_at = now + _RANDOM.uniform(*LATER_S)
        return now >= self._store_at

    async def store(self) -> None:
        """Store and report the files that only this node has."""
        self._store_at = math.inf
        self._gathers_until = math.inf
        self.kept.refresh()
        await self._keep_imported()
        if self._has_unstored() and trio.current_time() >= self._retry_at:
            await self._write()
        if self._has_unstored():
            self._store_at = self._retry_at
        new = [file for file in self.kept.files.values() if file.path not in self._reported]
        self._reported.update(file.path for file in new)
        if any(file.source is None for file in new):
            self._warn(f"the job's Python files exceed the limit of {LIMIT_BYTES >> 20} MB, so some are not kept")
        digests = ((file.path, file.digest) for file in new)
        while batch := dict(islice(digests, DIGESTS_PER_REPORT)):
            self._report(batch)

    async def _keep_imported(self) -> None:
        imported = {path: status for path, status in self.kept.imported.items() if path not in self.kept.files}
        self.kept.imported.clear()
        if imported:
            with suppress(OSError):
                for file in await in_time(read_imported, imported):
                    self.kept.keep(file)

    def _unstored(self) -> list[KeptFile]:
        return [file for file in self.kept.files.values() if file.source is not None and file.path not in self._stored]

    def _has_unstored(self) -> bool:
        return bool(self._unstored()) or not self.kept.existing <= self._stored_existing

    async def _write(self) -> None:
        await self._read()
        if not self._has_unstored():
            return
        files = self._unstored()
        part = Part(max(self._parts, default=0) + 1, files, sorted(self.kept.existing - self._stored_existing))
        try:
            if self._context.options.address:  # this node has a run directory of its own, if any
                await in_time(lambda: self._context.options.run_dir.mkdir(0o755, parents=True, exist_ok=True))
            is_written = await in_time(write_part, self.edition, part)
        except OSError as error:
            self._retry_at = trio.current_time() + RETRY_S
            self._warn(f"cannot store the kept code in {self.edition.directory}: {error.strerror or error}")
            return
        if is_written:  # otherwise another agent was faster, probably with the same files
            self._note_stored(part)

    def _report_refusals(self) -> None:
        if self.kept.refused:
            self._report(refused=self.kept.refused[0])
            self.kept.refused.clear()

    def _report(self, digests: dict[str, int] | None = None, *, refused: str | None = None) -> None:
        agent = self._context.options.agent
        self._context.link.deliver(CodeReport(agent, self.edition.id, digests or {}, self._lacks_digests, refused))

    def _warn(self, problem: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            text = f"{problem}; training continues, but a new node or a requeue needs those files unchanged"
            self._context.log(LogLine.of(KeptCodeEvent(text, level="warning"), once=True))
