"""Lets the ranks of a round compare values through its store, before the script has created a process group.

Most ranks have the same value, so each different one is stored once. The ranks poll, because no interrupt can end a
wait inside the store's client.
"""

import base64
import hashlib
import os
import sys
import time
import zlib
from datetime import timedelta
from functools import cached_property
from typing import Any

from ...checkpoint_io.state.signed_store import sign_from_environment
from ...checkpoint_io.state.store_threads import StoreThreads
from ...protocol.host.text import first_few
from ..collectives.hooks import ATTEMPT_S
from ..rank.round import Round, scope_of

FIRST_POLL_S = 0.001
LONGEST_POLL_S = 0.25
POLL_GROWTH = 1.5
LIMIT_S = 3600.0
"""Bounds each wait in a job whose hang timeouts are off."""
RANKS_NAMED = 8


class Exchange:
    """One rank's part in the exchanges about `subject`, which a round may have once."""

    def __init__(self, round: Round, subject: str) -> None:
        self._round = round
        self._subject = subject
        self._prefix = f"perdure/exchange/{round.index}/{subject}"
        self._count = 0

    @cached_property
    def _store(self) -> Any:
        scope_of(self._round).host_store()
        connection = StoreThreads().connect(_connect, until=time.monotonic() + LIMIT_S)
        assert connection is not None, "only the end of the threads cancels a connection"
        store: Any = connection.inner
        store.set_timeout(timedelta(seconds=LIMIT_S))
        return sign_from_environment(store)

    def is_first(self, claim: str) -> bool:
        """Return True on one of the ranks that make this claim. This does not wait."""
        return self._round.world_size == 1 or self._store.add(f"{self._prefix}/claims/{claim}", 1) == 1

    def distinct(self, value: bytes) -> list[bytes]:
        """Return the different values of all ranks, sorted and without an empty one. This is a collective call."""
        if self._round.world_size == 1:
            return [value] if value else []
        self._count += 1
        key = f"{self._prefix}/{self._count}"
        store = self._store
        if self.is_first(f"{self._count}/{hashlib.sha256(value).hexdigest()}"):
            store.append(f"{key}/values", base64.b64encode(zlib.compress(value)) + b"\n")
        store.append(f"{key}/ranks", f"{self._round.rank}\n")
        if store.add(f"{key}/count", 1) == self._round.world_size:
            store.set(f"{key}/complete", "")
        self._await_ranks(key)
        values = (zlib.decompress(base64.b64decode(line)) for line in store.get(f"{key}/values").split())
        return sorted(filter(None, values))

    def _await_ranks(self, key: str) -> None:
        until = time.monotonic() + LIMIT_S
        pause_s = FIRST_POLL_S
        while not self._store.check([f"{key}/complete"]):
            if time.monotonic() > until:
                present = set(map(int, self._store.get(f"{key}/ranks").split()))
                missing = [str(rank) for rank in range(self._round.world_size) if rank not in present]
                ranks = first_few(missing, RANKS_NAMED)
                raise TimeoutError(f"the ranks {ranks} have not sent their {self._subject} within {LIMIT_S:g} s")
            time.sleep(pause_s)
            pause_s = min(POLL_GROWTH * pause_s, LONGEST_POLL_S)


def _connect() -> Any:
    """Make one short attempt to connect to the round's store."""
    address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    return sys.modules["torch.distributed"].TCPStore(*address, is_master=False, timeout=timedelta(seconds=ATTEMPT_S))
