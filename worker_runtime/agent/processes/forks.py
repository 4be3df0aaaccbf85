"""Decides which ranks come from the fork server, and what that server imports."""

import os
from collections.abc import Callable, Mapping, Sequence

import trio

from ....protocol.messages.agent_rank import Imported, Importing
from ....protocol.names import Slot
from .fork_child import target_of
from .fork_server import ForkServer
from .preload import Preload, disagreement, most_alike, with_next

SETTLED_S = 2.0
"""After so long without a further import a plain program has probably begun its work."""


class Forks:
    """One fork server for all slots. It is replaced when it suits the first process of no slot any more."""

    def __init__(self, environ: Mapping[str, str], command: Sequence[str], log: Callable[[str], None]) -> None:
        self._environ = dict(environ)
        self._forkable = target_of(command, os.getcwd()) is not None
        self._log = log
        self._told: dict[Slot, Imported] = {}
        self._wanted: str | None = None
        self._nursery: trio.Nursery | None = None
        self._server: ForkServer | None = None
        self._servers: list[ForkServer] = []
        """Those that run, the oldest first: earlier ones stand in for one that still imports."""
        self._preload: Preload | None = None
        """What the server was told to import."""
        self._scope = trio.CancelScope()
        self._importing: dict[Slot, tuple[int, Imported]] = {}
        """What plain programs have imported so far, with the generation of the process."""
        self._settling = trio.CancelScope()
        self._settled = 0
        """How often they seemed to be through with that."""
        self._complained: set[tuple[Slot, str]] = set()

    def told(self, slot: Slot, imported: Imported) -> None:
        """The first process of `slot` has come to its gate and says what it has imported."""
        self._told[slot] = imported
        server = self._server
        if server is None or all(disagreement(server.preload, each) for each in self._told.values()):
            self._scope.cancel()
            self._begin()

    def importing(self, slot: Slot, generation: int, next: Importing) -> None:
        """A plain program in `slot` imports a library."""
        known, so_far = self._importing.get(slot, (generation, Imported()))
        self._importing[slot] = generation, with_next(so_far if known == generation else Imported(), next)
        self._settling.cancel()
        self._settling = trio.CancelScope()
        if self._nursery is not None:
            self._nursery.start_soon(self._settle, self._settling)

    async def _settle(self, scope: trio.CancelScope) -> None:
        """Take the imports as told when there has been no further one for a while.

        The server does not begin earlier: its imports would slow down those of the ranks. One that began too early is
        replaced, after twice the time.
        """
        with scope:
            await trio.sleep(SETTLED_S * 2**self._settled)
            self._settled += 1
            for slot, (_, imported) in self._importing.items():
                known = self._told.get(slot)
                if known is None or len(imported.steps) >= len(known.steps):  # else it was ended while it imported
                    self._told[slot] = imported
            if most_alike([*self._told.values()], self._wanted) != self._preload:
                former = self._scope
                self._begin()
                assert self._nursery is not None
                self._nursery.start_soon(self._relieve, former, self._server)

    def start(self, nursery: trio.Nursery, wanted: str | None) -> None:
        """Start the server, once the first round runs: before that its imports would slow down those of the ranks.

        wanted: the setting `preload`
        """
        if self._nursery is None and self._forkable:
            self._nursery, self._wanted = nursery, wanted
            self._begin()

    def _begin(self) -> None:
        preload = most_alike([*self._told.values()], self._wanted)
        if preload is None or self._nursery is None:
            return
        if preload.cut:
            self._log(f"fork server: most modules cannot be preloaded: {preload.cut}")
        self._preload = preload
        self._server = ForkServer(self._environ, self._log, preload)
        self._scope = trio.CancelScope()
        self._nursery.start_soon(self._serve, self._server, self._scope)

    async def _relieve(self, former: trio.CancelScope, successor: ForkServer | None) -> None:
        """End a server when the next one has imported everything."""
        while successor is not None and not successor.ready.is_set():
            await successor.ready.wait()
        former.cancel()

    async def _serve(self, server: ForkServer, scope: trio.CancelScope) -> None:
        self._servers.append(server)
        with scope:
            await server.serve()
        self._servers.remove(server)

    def server_for(self, slot: Slot) -> ForkServer | None:
        """The server that may fork a new process of `slot`; None if it has to be started by exec."""
        server = next((each for each in reversed(self._servers) if each.ready.is_set()), self._server)
        if server is None:
            return None
        # A plain program may come into a slot that had none before: it is the same program.
        told = self._told.get(slot) or next((each for _, each in self._importing.values()), None)
        why = disagreement(server.preload, told)
        if why and (slot, why) not in self._complained:
            self._complained.add((slot, why))
            self._log(f"{slot} starts without the fork server, which is slower: {why}")
        return None if why else server
