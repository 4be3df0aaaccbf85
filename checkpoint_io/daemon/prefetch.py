"""Fetches the shards of ranks that have moved to this node into memory, while their script does its set-up.

Rules:
1. A prefetch only saves time. The ranks verify what they get, and fetch the rest themselves (`fetch/prefetched.py`).
2. It begins after START_S. A rank that restores sooner finds no socket, and nothing is fetched for it.
3. It stays within `memory_budget.py`, and frees everything if the set-up needs the memory.
4. A rank's blocks are freed when it releases them, when the round ends, or after KEEP_S.

Each rank has a thread for its transfer (`prefetch_transfer.py`), and all share one store (`prefetch_store.py`).
"""

import socket
import threading
from contextlib import suppress
from time import monotonic

import msgspec

from ...protocol.checkpoints import Resume
from ...protocol.host.background import start_thread
from ...protocol.host.notes import Note, described
from ...protocol.host.text import size
from ...protocol.messages.agent_daemon import Begin
from ..fetch.connection import POLL_S, FetchError
from ..fetch.prefetched import REPLY, REPLY_S, BlockName, is_released
from ..fetch.rate import FetchRate
from ..format.sidecar import BadFormat
from ..memory_budget import KEEP_S, PREFETCH_LEAST_RESERVE, prefetch_shortage
from ..writer import offers
from .prefetch_store import BlockStore, Unwanted
from .prefetch_transfer import RankTransfer, Sources

START_S = 1.0
"""A shorter set-up gains little from a prefetch, and would share its CPUs with it."""
REQUEST_LIMIT = 256


class Prefetcher:
    """Runs the prefetch that the agent has ordered. Never blocks. `log` is called in other threads."""

    def __init__(self, begin: Begin, log: Note) -> None:
        self._begin = begin
        self._log = log
        self._current: _RoundPrefetch | None = None

    def order(self, resume: Resume | None) -> None:
        if self._current is not None:
            if resume is not None and resume.prefetch == self._current.order:
                return
            self._current.ended.set()
            self._current = None
        if resume is not None:
            self._current = _RoundPrefetch(resume, self._begin, self._log)
            with suppress(RuntimeError):  # no further thread can be started
                start_thread("perdure-prefetch", self._current.run)


class _RoundPrefetch:
    """The prefetch of one round. Setting `ended` ends all its threads, and frees its memory."""

    def __init__(self, resume: Resume, begin: Begin, log: Note) -> None:
        assert resume.prefetch is not None
        self.order = resume.prefetch
        self.ended = threading.Event()
        self._resume = resume
        self._begin = begin
        self._log = log
        self._store = BlockStore(self.order.ranks)
        self._has_logged_failure = False

    def run(self) -> None:
        if self.ended.wait(START_S):
            return
        try:
            # Listen first, so that each rank either finds the socket or sets its mark.
            start_thread("perdure-prefetch", self._serve, offers.listen(self.order.address))
            self._release_marked()
            sources = Sources(self._resume, self._begin)
            for rank in self._store.ranks:
                start_thread("perdure-prefetch", self._transfer, rank, sources)
            self._watch()
        except Exception as error:
            self._log_failure("warning", described(error))
        finally:
            self.ended.set()
            self._store.release(self.order.ranks)
        if self._store.fetched_bytes:
            what = f"{size(self._store.fetched_bytes)} of {self._resume.save}"
            self._log("debug", f"checkpoint daemon: released the prefetched {what}")

    def _watch(self) -> None:
        """Free the blocks that ranks release. Return when the others must be freed too."""
        until = monotonic() + KEEP_S
        while self._store.ranks and monotonic() < until and not self.ended.wait(POLL_S):
            self._release_marked()
            if why := prefetch_shortage(self._store.held_bytes, PREFETCH_LEAST_RESERVE):
                self._log_failure("info", why)
                return

    def _release_marked(self) -> None:
        marked = [rank for rank in self._store.ranks if is_released(self.order.address, rank)]
        if marked:
            self._store.release(marked)

    def _transfer(self, rank: int, sources: Sources) -> None:
        began = monotonic()
        rate = FetchRate()
        try:
            RankTransfer(rank, sources, self._store, self._begin, rate).run()
        except Unwanted:
            pass
        except (FetchError, BadFormat, OSError) as error:
            self._log_failure("info", str(error))
        except Exception as error:
            self._log_failure("warning", described(error))
        else:
            self._log("debug", f"checkpoint daemon: the prefetch for rank {rank} took {monotonic() - began:.1f} s")
        rate.log(f"checkpoint daemon: the prefetch for rank {rank}", self._log)

    def _log_failure(self, level: str, why: str) -> None:
        if not self._has_logged_failure:
            self._has_logged_failure = True
            self._log(level, f"checkpoint daemon: leaving the transfer of {self._resume.save} to the ranks: {why}")

    def _serve(self, listener: socket.socket) -> None:
        """Accept the ranks' requests. After an error, they find no socket and fetch the rest themselves."""
        with listener, suppress(OSError, RuntimeError):
            listener.settimeout(POLL_S)
            while not self.ended.is_set():
                with suppress(TimeoutError):
                    end, _ = listener.accept()
                    start_thread("perdure-prefetch", self._answer, end)

    def _answer(self, end: socket.socket) -> None:
        with end, suppress(OSError, msgspec.DecodeError):
            if not offers.is_same_user(end):
                return
            end.settimeout(REPLY_S)
            block = self._store.hand_over(msgspec.msgpack.decode(end.recv(REQUEST_LIMIT), type=BlockName))
            if block is None:
                end.send(REPLY.pack(0, 0))
            else:
                socket.send_fds(end, [REPLY.pack(block.at, block.nbytes)], [block.memory.fd])
