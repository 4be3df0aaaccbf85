"""Keeps a checkpoint daemon's claims on the directories of both tiers (see `directory/claim.py`).

The daemon claims its node's local directory at the start. It claims the durable directory at the start if it scans that
tier, and otherwise before it first changes something there. A conflict is reported to the controller, and is final:
the daemon then neither reports the checkpoints in that directory nor changes it.

Claims exclude other jobs. Within one job, the fence on the durable directory excludes the orders of older controllers
(see `directory/fence.py`).
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

from ...protocol.blocking import run_abandonable
from ...protocol.checkpoints import ControllerTerm, Tier, UnusableDirectory
from ...protocol.host.notes import Note
from ...protocol.host.private_tier import secure
from ...protocol.messages.agent_daemon import Begin
from ..directory.claim import EXPIRY_S, REFRESH_S, DirectoryClaim, DirectoryInUse
from ..directory.fence import Fence, Fenced
from ..storage.location import location_of

ACQUIRE_S = EXPIRY_S + 5.0
"""How long the start waits for the local directory, whose disk may hang. The durable one has no such limit."""
RETRY_S = 2.0
RELEASE_S = 0.5
FENCE_S = 5.0
"""How often a daemon that works on the durable tier checks whether its controller has been replaced."""


class Ownership:
    """The claim files by which one checkpoint daemon marks the checkpoint directories as owned by its job.

    Args:
        begin: The daemon's configuration. Without `begin.job` nothing is claimed.
        report: Receives each conflict, in the trio thread.
        log: Receives the level and the text of a log line, in the trio thread.
    """

    def __init__(self, begin: Begin, report: Callable[[UnusableDirectory], None], log: Note) -> None:
        self._begin = begin
        self.term: ControllerTerm | None = None
        """The controller that this daemon serves."""
        self._fenced: ControllerTerm | None = None
        self._scans_durable = begin.durable
        self._report = report
        self._log = log
        self._token = trio.lowlevel.current_trio_token()
        self._conflicts: dict[Tier, UnusableDirectory] = {}
        self._claims: dict[Tier, DirectoryClaim] = {}
        if begin.job is not None and begin.agent is not None:
            if begin.save is not None:
                save = location_of(begin.save)
                self._claims[Tier.DURABLE] = DirectoryClaim(save, begin.job, begin.agent, tidies=begin.durable)
            if begin.local is not None:
                local = Path(begin.local) / begin.node
                self._claims[Tier.LOCAL] = DirectoryClaim(local, begin.job, begin.agent, tidies=True)

    def check(self, tier: Tier) -> None:
        """Make sure that this job owns the directory of `tier`. Blocks, so call it from a worker thread.

        Raises:
            DirectoryInUse: If another job owns the directory. The conflict is reported.
            OSError: If the claim cannot be written.
        """
        try:
            if tier in self._claims:
                self._hold_now(tier)
        except DirectoryInUse as error:
            with suppress(trio.RunFinishedError):
                self._token.run_sync_soon(self._note_conflict, tier, error)
            raise

    def check_term(self, term: ControllerTerm | None) -> None:
        """Make sure that the controller of `term` may change the durable tier. Blocks, so call it from a worker thread.

        Raises:
            Fenced: If a newer controller has taken over. This is reported, so that the older one steps down.
            OSError: If the directory cannot be listed or written.
        """
        if (fence := self._fence(term)) is None:
            return
        try:
            fence.check()
        except Fenced as error:
            with suppress(trio.RunFinishedError):
                self._token.run_sync_soon(self._note_fenced, fence.term, error)
            raise

    def _fence(self, term: ControllerTerm | None) -> Fence | None:
        save = self._begin.save
        job = self._begin.job
        return None if term is None or save is None or job is None else Fence(location_of(save), job.token, term)

    def _note_fenced(self, term: ControllerTerm, error: Fenced) -> None:
        if term == self.term != self._fenced:
            self._fenced = term
            self._report(UnusableDirectory(Tier.DURABLE, str(error), fenced=term))

    async def fence_off_predecessors(self) -> None:
        """Stop the orders of older controllers. Errors are ignored here, because each order checks the fence again."""
        self._fenced = None  # a report of an earlier session may have been lost
        if (fence := self._fence(self.term)) is not None and not fence.term.is_first:
            # Thousands of daemons must not all list the directory.
            step = partial(self.check_term, fence.term) if self._scans_durable else fence.put_up
            with suppress(Fenced, OSError):
                await run_abandonable(step)

    async def _watch_fence(self, claim: DirectoryClaim) -> None:
        while Tier.DURABLE not in self._conflicts:
            await trio.sleep(FENCE_S)
            if claim.is_wanted:
                with suppress(Fenced, OSError):
                    await run_abandonable(self.check_term, self.term)

    async def acquire(self, unwritable: Collection[Tier]) -> bool:
        """Claim the checkpoint directories for a new controller session. Return False if another job owns one."""
        for conflict in self._conflicts.values():
            self._report(conflict)  # this may be a new controller
        # The durable directory comes first, so that a job that loses it does not block the winner's local one.
        for tier, claim in self._claims.items():
            if self._conflicts or not (claim.is_wanted or tier is Tier.LOCAL or self._scans_durable):
                continue
            claim.is_wanted = True
            if tier not in unwritable:  # else `keep` tries until the directory works again
                await self._acquire(tier)
        return not self._conflicts

    async def _acquire(self, tier: Tier) -> None:
        claim = self._claims[tier]
        with trio.move_on_after(ACQUIRE_S if tier is Tier.LOCAL else float("inf")):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._log_wait, claim)
                while error := await self._hold(tier):
                    self._log("error", f"checkpoint daemon: cannot claim {claim.directory}: {error}; retrying")
                    await trio.sleep(RETRY_S)
                nursery.cancel_scope.cancel()

    async def _log_wait(self, claim: DirectoryClaim) -> None:
        await trio.sleep(REFRESH_S + 1.0)  # a live owner has refreshed its claim by then
        if (rival := claim.awaited) is not None:
            what = f"the claim of {rival} on {claim.directory}"
            self._log("info", f"checkpoint daemon: waiting up to {EXPIRY_S:g} s until {what} expires")

    async def keep(self) -> None:
        """Refresh the claims on the checkpoint directories until cancelled. A hung tier does not delay the other."""
        async with trio.open_nursery() as nursery:
            for tier in self._claims:
                nursery.start_soon(self._keep, tier)
            if Tier.DURABLE in self._claims:
                nursery.start_soon(self._watch_fence, self._claims[Tier.DURABLE])

    async def _keep(self, tier: Tier) -> None:
        while tier not in self._conflicts:
            await trio.sleep(REFRESH_S)
            if self._claims[tier].is_wanted:
                await self._hold(tier)  # an IO error is logged by the checkpoint or the order that it breaks

    async def _hold(self, tier: Tier) -> OSError | None:
        try:
            await run_abandonable(self._hold_now, tier)
        except DirectoryInUse as error:
            self._note_conflict(tier, error)
        except OSError as error:
            return error
        return None

    def _hold_now(self, tier: Tier) -> None:
        claim = self._claims[tier]
        secure(str(claim.directory))
        claim.hold()

    def _note_conflict(self, tier: Tier, error: DirectoryInUse) -> None:
        if tier not in self._conflicts:
            self._conflicts[tier] = UnusableDirectory(tier, str(error), in_use=True)
            self._report(self._conflicts[tier])

    async def release(self) -> None:
        """Remove this daemon's claim files from the checkpoint directories. One that is left behind expires."""
        limit_s = max((claim.release_s for claim in self._claims.values()), default=RELEASE_S)
        with trio.move_on_after(limit_s):
            async with trio.open_nursery() as nursery:
                for claim in self._claims.values():
                    if claim.is_wanted:
                        nursery.start_soon(run_abandonable, claim.release)
